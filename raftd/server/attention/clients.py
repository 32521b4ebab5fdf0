"""The rules about credentials: puts that lack a right, and certificates that expire.

Only the node that serves a client sees these, so they are part of its status. As in the list of
workers, only operators see the names of users.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftd.schema.users import Right
from raftd.server.attention.symptoms import Harm, Symptom, format_count, format_seconds, shorten
from raftd.server.auth.read_permissions import Permissions
from raftd.server.auth.refusals import describe_tubes, find_remedy
from raftd.wire.peer import ExpiringCertificate, PeerStatusReply, RefusedPuts

#: The minimum number of refused jobs. Fewer are likely to be a mistake that its author has seen.
MIN_REFUSED_JOBS = 5
#: Seconds after the last refusal for which a client counts as still being refused.
ONGOING_S = 300

_RENEW = "see `raftd docs security renew`"


def check_clients(status: PeerStatusReply, permissions: Permissions) -> Iterator[Symptom]:
    """Examine the clients and the certificates of a member, for a viewer with these permissions."""
    for refused in status.refused_puts:
        if refused.jobs >= MIN_REFUSED_JOBS:
            yield _describe_refusals(refused, permissions)
    for certificate in status.expiring_certificates:
        yield _describe_certificate(certificate, permissions.is_operator)


def _describe_refusals(refused: RefusedPuts, permissions: Permissions) -> Symptom:
    who, advice = "a user", "An operator's list names the user."
    user = permissions.node.machine.access.users.get(refused.user)
    if permissions.is_operator and user is not None:
        who, remedy = f"user {user.name}", find_remedy(user, Right.PUT, refused.tubes)
        advice = f"To allow such puts, run `{remedy}`." if remedy else ""
    text = (
        f"{format_count(refused.jobs, 'put')} of {who} were refused in the last "
        f"{format_seconds(max(1, refused.first_age_s))}."
    )
    detail = f"The user lacks the right put on {describe_tubes(refused.tubes)}."
    harm = Harm.LOSING if refused.last_age_s < ONGOING_S else Harm.SOME_LOST
    return Symptom("refused", harm, text, detail, refused.jobs, None, advice)


def _describe_certificate(certificate: ExpiringCertificate, shows_name: bool) -> Symptom:
    span = format_seconds(max(1, abs(certificate.left_s)))
    when = f"expires in {span}" if certificate.left_s > 0 else f"expired {span} ago"
    if certificate.name is None:
        text = f"A certificate or revocation list of the node {when}."
        return Symptom("certificate", Harm.AT_RISK, text, advice=f"Renew it: {_RENEW}.")
    name = f" “{shorten(certificate.name)}”" if shows_name and certificate.name else ""
    text = f"The certificate{name} of a connected client {when}."
    detail = "With an expired certificate, the client cannot reconnect."
    advice = f"Renew it ({_RENEW}), and restart the client."
    return Symptom("certificate", Harm.AT_RISK, text, detail, advice=advice)
