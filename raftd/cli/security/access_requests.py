"""Requests that read and change users, and the check that an operator can still log in."""

from collections.abc import Iterator

from raftd.cli.support.cluster_options import ClusterClient, check_reply
from raftd.common.errors import CommandRefused
from raftd.protocol.schema.replies import AccessChanged, AccessRefused
from raftd.protocol.schema.users import Change, Password, find_operator_methods
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_access_problem
from raftd.server.jobs.auth.users import Access, Token, User, removes_access

#: Error message for each reason in `AccessRefused`.
_ERRORS = {
    "no-user": "user {user} does not exist",
    "user-exists": "user {user} already exists",
    "no-token": "user {user} has no token with this name",
    "token-exists": "user {user} already has a token with this name",
    "no-grant": "user {user} does not have this grant (see `raftd user list`). To revoke a "
    "denial, use --deny",
    "too-many": "the limit on users, grants or tokens has been reached",
    "no-operator": "at least one user must have the right to operate the cluster. To create the "
    "first user, run `raftd init`",
}
_LOCKOUT = (
    "this would leave no operator with a non-expiring token, or with a password and TLS, so the "
    "cluster might no longer be manageable. To continue anyway, use --force"
)


def change_access(cluster: ClusterClient, *changes: Change, force: bool = False) -> None:
    """Apply all changes atomically. Raises CommandRefused if they are rejected."""
    problem = find_access_problem(list(changes))
    if problem:
        raise CommandRefused(problem)
    if not force and any(map(removes_access, changes)):
        _check_changed(_try_on_copy(cluster, list(changes)))
    _check_changed(cluster.request(w.ChangeAccessRequest(1, list(changes), force), object))


def _try_on_copy(cluster: ClusterClient, changes: list[Change]) -> AccessChanged | AccessRefused:
    """Apply the changes to a copy of the users, and return the reply.

    The cluster also checks that an operator can still log in, but counts the certificate of the
    connection. A command requires a token or a password, because a certificate expires.
    """
    access = Access()
    for info in request_users(cluster, ""):
        tokens = {
            token.name: Token(f"{info.name} {token.name}".encode(), 0, token.left_ms is not None)
            for token in info.tokens
        }
        password = Password(b"", b"") if info.has_password else None
        access.replace(info.name, User(info.name, 0, password, info.grants, tokens))
    return access.change(changes, 0, 0, find_operator_methods(cluster.tls is not None))


def _check_changed(reply: object) -> None:
    """Raise CommandRefused if the changes were rejected."""
    if isinstance(reply, AccessRefused):
        messages = _ERRORS | {"no-operator": _LOCKOUT} if reply.user else _ERRORS
        raise CommandRefused(messages[reply.reason].format(user=reply.user))
    check_reply(reply, AccessChanged)


def request_users(cluster: ClusterClient, name: str) -> list[w.UserInfo]:
    """Return the user `name`, or all users if it is empty. Raises CommandRefused."""
    users: list[w.UserInfo] = []
    page = w.UsersFound([], has_more=True)
    while page.has_more:
        page = cluster.request(
            w.UsersRequest(1, name, users[-1].name if users else ""), w.UsersFound
        )
        users += page.users
    if name and not users:
        raise CommandRefused(f"user {name} does not exist")
    return users


def read_audit_log(cluster: ClusterClient) -> Iterator[w.AuditRecord]:
    """Yield the records of the audit log, newest first."""
    before, has_more = 0, True
    while has_more:
        page = cluster.request(w.AuditRequest(1, before, 1_000), w.AuditFound)
        yield from page.records
        has_more = page.has_more
        before = page.records[-1].number if page.records else 0
