"""Browser sign-in and sign-out, and the current login (`/v1/session`)."""

from typing import Annotated

from msgspec import Meta, Struct

from raftd.server.config import Dashboard
from raftd.server.listeners.runtime.sockets import is_secure
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import BadRequest, RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.admin.users import grant_view


class NewSession(s.Input):
    is_read_only: Annotated[bool, Meta(description="Make the session read-only.")] = False


class SessionView(Struct):
    """The caller's login.

    `user`: null without a login. `sees_all`: can read every tube, or operate the cluster.
    `operates`: can operate the cluster. `is_read_only`: the session rejects changes. `secret`: the
    CSRF token, which write requests must send in the Raftd-Page header; only the reply to POST
    contains it.
    """

    cluster: str
    node: int
    has_users: bool
    user: str | None
    sees_all: bool
    operates: bool
    grants: list[s.GrantView]
    is_read_only: bool
    takes_passwords: bool
    is_browser: bool
    secret: str


class SessionApi:
    def __init__(self, node: Node, sessions: BrowserSessions, dashboard: Dashboard) -> None:
        self._node = node
        self._sessions = sessions
        self._dashboard = dashboard

    @route("GET", "/v1/session", RequiredPermission.NONE)
    async def _show_session(self, request: RoutedRequest) -> SessionView:
        """Show the caller's login and permissions."""
        return self._view(request)

    def _view(self, request: RoutedRequest, secret: str = "") -> SessionView:
        """Serialize the login. `secret` is only sent in the reply to the sign-in.
        Otherwise other servers on this host, which receive the cookie, could request it."""
        node, call, session = self._node, request.call, request.call.session
        permissions = request.permissions
        name = permissions.user if node.has_users else None
        user = node.machine.access.users.get(name or "")
        is_known = name is not None or not node.has_users
        return SessionView(
            cluster=node.config.cluster,
            node=node.config.node,
            has_users=node.has_users,
            user=name,
            sees_all=is_known and permissions.can_read_all,
            operates=not node.has_users or permissions.is_operator,
            grants=[grant_view(grant) for grant in user.grants] if user is not None else [],
            is_read_only=self._dashboard is Dashboard.READ_ONLY
            or (session is not None and session.is_read_only),
            takes_passwords=is_secure(call.transport),
            is_browser=session is not None,
            secret=secret,
        )

    @route(
        "POST",
        "/v1/session",
        reply_type=SessionView,
        status=201,
        body_is_optional=True,
        changes_only_session=True,
        problems=("no-users",),
    )
    async def _sign_in(self, request: RoutedRequest, body: NewSession) -> None:
        """Start a browser session. The reply sets a cookie for later requests."""
        call = request.call
        if call.login is None or not self._node.has_users:
            raise Rejected("no-users")
        # A session must not extend its own lifetime or gain permissions.
        if call.session is not None:
            raise BadRequest("Authorization: a token or a password is required to sign in")
        previous = self._sessions.find(call.header("Cookie"), is_secure(call.transport))
        if previous is not None:
            self._sessions.end(previous)
        session = call.session = self._sessions.begin(
            call.login, request.permissions.identity, body.is_read_only
        )
        call.reply_json(
            201,
            self._view(request, session.secret),
            {"Set-Cookie": self._sessions.cookie(session, is_secure(call.transport))},
        )

    @route("POST", "/v1/session/read-only", changes_only_session=True)
    async def _restrict_session(self, request: RoutedRequest) -> SessionView:
        """Make the browser session read-only, if there is one."""
        if request.call.session is not None:
            request.call.session.is_read_only = True
        return self._view(request)

    @route("DELETE", "/v1/session", changes_only_session=True)
    async def _sign_out(self, request: RoutedRequest) -> None:
        """End the browser session, and the user's other browser sessions on all nodes."""
        call, session = request.call, request.call.session
        if session is not None:
            self._sessions.end(session)
            self._node.run_guarded(self._node.sign_outs.announce, session.identity)
            cookie = self._sessions.cookie(session, is_secure(call.transport))
            call.reply(204, b"", headers={"Set-Cookie": cookie})
