"""The audit log of user, membership and tube changes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from raftd.jobs.model.session import NO_NODE, AnySession, ClientSession
from raftd.jobs.state import Queue
from raftd.schema import users as g


def find_user(queue: Queue, session: AnySession) -> str:
    """Return the user's name, or "" if the session is unauthenticated."""
    return queue.access.find_user(session.login, queue.now_ms) or ""


def record(
    queue: Queue,
    session: AnySession,
    action: str,
    target: str,
    user: str | None = None,
    log: deque[g.Record] | None = None,
) -> None:
    """Add a record. `log` defaults to the tube audit log, and `user` to the session's user.

    If the action can remove the acting user, look up the name first and pass it as `user`.
    """
    if not queue.rules.has_access_control:
        return
    node, _ = (
        (session.attached_to or (NO_NODE, 0)) if isinstance(session, ClientSession) else session.key
    )
    access = queue.access
    logs = (access.records, access.tube_audit_records)
    number = 1 + max((records[-1].number for records in logs if records), default=0)
    user = find_user(queue, session) if user is None else user
    (access.tube_audit_records if log is None else log).append(
        g.Record(number, queue.applied_index, queue.now_ms, user, node, action, target)
    )


def was_recorded_last(queue: Queue, session: AnySession, action: str, target: str) -> bool:
    """Return whether the latest tube record is for the same user, action and target."""
    records = queue.access.tube_audit_records
    if not records:
        return False
    last = records[-1]
    return (last.user, last.what, last.to) == (find_user(queue, session), action, target)


def describe_changes(changes: list[g.Change]) -> Iterator[tuple[str, str]]:
    """Yield the action and target of each user or permission change."""
    for change in changes:
        match change:
            case g.AddUser():
                yield "add-user", change.user
            case g.RemoveUser():
                yield "remove-user", change.user
            case g.SetPassword(password=password):
                yield "set-password" if password is not None else "remove-password", change.user
            case g.AddGrant(user, g.Grant(right, tubes, is_denied)):
                yield "deny" if is_denied else "grant", f"{user} {right} {tubes}"
            case g.RemoveGrant(user, g.Grant(right, tubes, is_denied)):
                yield "remove-denial" if is_denied else "revoke", f"{user} {right} {tubes}"
            case g.AddToken(token=token):
                yield "create-token", f"{change.user} {token}"
            case g.RemoveToken(token=token):
                yield "revoke-token", f"{change.user} {token}"
            case g.SetQuota(quota=quota):
                rates = f"{quota.jobs_per_s} jobs/s {quota.bytes_per_s} bytes/s"
                counts = f"{quota.connections} connections {quota.tubes} tubes"
                yield "set-quota", f"{change.user} {rates} {counts}"
