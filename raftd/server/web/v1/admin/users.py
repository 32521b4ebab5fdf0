"""Endpoints that list users and the audit log, and revoke a token (`/v1/users`, `/v1/audit`).

Other changes to users require `raftd user`, `raftd token` and `raftd grant`.
"""

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from raftd.protocol.schema.commands import ChangeAccess
from raftd.protocol.schema.replies import AccessRefused
from raftd.protocol.schema.users import Change, Grant, RemoveToken, find_operator_methods
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_access_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.native.reads import (
    MAX_RECORDS_LISTED,
    MAX_USERS_LISTED,
    audit,
    count_audit_records,
    users,
)
from raftd.server.listeners.runtime.sockets import is_secure
from raftd.server.web.http.exchange import Exchange
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import QueueApi

_LOCKOUT = (
    "No operator could log in without this token. First give an operator a token that does not "
    "expire, with `raftd token create`."
)


class _Page(s.Input):
    after: Annotated[str, Meta(max_length=250)] = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_USERS_LISTED)] = MAX_USERS_LISTED


class _Before(s.Input):
    before: s.NonNegative = 0
    limit: Annotated[int, Meta(ge=1, le=MAX_RECORDS_LISTED)] = 100


class UserList(Struct):
    """Users, sorted by name. `more`: more results exist; pass the last name as `after`."""

    users: list[s.UserView]
    more: bool


class RecordView(Struct):
    """An audit record: the action, its target, the user ("" without authentication), the node that
    received the request, and the log entry. Records are numbered consecutively. `jobs` is the
    number of jobs that the action has removed."""

    number: int
    entry: int
    time: str
    user: str
    node: int
    what: str
    to: str
    jobs: int


class RecordList(Struct):
    """Records, newest first. `more`: more results exist; pass the last number as `before`."""

    records: list[RecordView]
    more: bool


def grant_view(grant: Grant) -> s.GrantView:
    return s.GrantView(grant.right.value, grant.tubes, grant.is_denied)


def _user_view(user: w.UserInfo) -> s.UserView:
    tokens = [
        s.TokenView(
            token.name,
            token.age_ms / 1000,
            token.left_ms / 1000 if token.left_ms is not None else None,
        )
        for token in user.tokens
    ]
    return s.UserView(
        user.name,
        user.has_password,
        [grant_view(grant) for grant in user.grants],
        tokens,
        s.QuotaView(*msgspec.structs.astuple(user.quota)),
    )


class UsersApi(QueueApi):
    @route("GET", "/v1/users", RequiredPermission.OPERATE)
    async def _list_users(self, request: RoutedRequest, page: _Page) -> UserList:
        """List users and their permissions."""

        def query(machine: StateMachine, now_ms: int) -> UserList:
            found = users(machine, now_ms, "", page.after, page.limit)
            return UserList([_user_view(user) for user in found.users], found.has_more)

        return await self._read(request, query, lambda machine: len(machine.access.users))

    @route(
        "DELETE",
        "/v1/users/{user}/tokens/{token}",
        RequiredPermission.OPERATE,
        problems=("no-such-token", "refused", "outcome-unknown"),
    )
    async def _revoke_token(self, request: RoutedRequest, user: str, token: str) -> None:
        """Revoke a user's token by its name. Clients that use it are logged out."""
        changes: list[Change] = [RemoveToken(user, token)]
        if find_access_problem(changes):
            raise Rejected("no-such-token")
        methods = find_operator_methods(is_secure(request.call.transport))
        with Exchange(self._node, self._clock, request.call) as exchange:
            reply = await exchange.submit(ChangeAccess(exchange.number, changes, methods))
        match reply:
            case AccessRefused(reason="no-operator"):
                raise Rejected("refused", _LOCKOUT)
            case AccessRefused():
                raise Rejected("no-such-token")

    @route("GET", "/v1/audit", RequiredPermission.OPERATE)
    async def _list_records(self, request: RoutedRequest, page: _Before) -> RecordList:
        """List the audit log, newest first."""

        def query(machine: StateMachine, now_ms: int) -> RecordList:
            found = audit(machine, now_ms, page.before, page.limit)
            records = [
                RecordView(
                    record.number,
                    record.index,
                    s.format_time(now_ms - record.ago_ms),
                    record.user,
                    record.node,
                    record.what,
                    record.to,
                    record.jobs,
                )
                for record in found.records
            ]
            return RecordList(records, found.has_more)

        return await self._read(request, query, count_audit_records)
