"""Authentication of HTTP requests by token, password, certificate or session cookie."""

import base64
from dataclasses import dataclass

from twisted.internet.defer import CancelledError

from raftd.common.clock import Clock
from raftd.common.passwords import TOKEN_PREFIX
from raftd.protocol.schema.users import Login
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.auth.read_permissions import Permissions, is_login_valid
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.sockets import is_secure
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import CSRF_HEADER, BrowserSession, BrowserSessions
from raftd.server.web.dashboard.static import is_page
from raftd.server.web.http.exchange import Exchange
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.site import HttpRequest

#: Paths that do not require a login.
_PUBLIC_PATHS = (["healthz"], ["readyz"], ["v1", "openapi.json"], ["v1", "problems"])
#: Health checks, which are also allowed for unknown host names.
_HEALTH_PATHS = (["healthz"], ["readyz"])
#: Top-level paths that accept the session cookie.
_COOKIE_PATHS = ("v1", "summary", "events")
_CHALLENGES = 'Bearer realm="raftd", Basic realm="raftd", charset="UTF-8"'


@dataclass(eq=False)
class RequestAuthenticator:
    """Authenticates each request before it is routed."""

    node: Node
    clock: Clock
    authentication: Authentication
    sessions: BrowserSessions

    async def authenticate(self, call: HttpRequest) -> None:
        """Set `call.login`. Raises Rejected if required credentials are missing or invalid."""
        authorization = call.header("Authorization")
        if call.has_unknown_host and call.parts not in _HEALTH_PATHS:
            raise Rejected("unknown-name")
        if not self.node.has_users or call.parts in _PUBLIC_PATHS or is_page(call.parts):
            # Keep a token even if no users are known, because this node may be lagging.
            if authorization is not None and authorization[:7].lower() == "bearer ":
                call.login = self.authentication.by_token("", authorization[7:].strip())
            return
        session = self._find_session(call) if authorization is None else None
        if session is not None:
            self._resume(call, session)
        elif authorization is None and _is_session_query(call):
            # The dashboard uses this request to find out whether the user must sign in.
            call.login = self.authentication.by_certificate(call.transport)
        else:
            login = call.channel.known_logins.get(authorization or "")
            if login is None or not Permissions(self.node, login).has_user:
                login = await self._log_in(call, authorization)
            call.login = login

    def _find_session(self, call: HttpRequest) -> BrowserSession | None:
        if call.parts[0] not in _COOKIE_PATHS:
            return None
        return self.sessions.find(call.header("Cookie"), is_secure(call.transport))

    def _resume(self, call: HttpRequest, session: BrowserSession) -> None:
        """Authenticate a request with a session cookie. Raises Rejected."""
        if call.method not in ("GET", "HEAD") and not session.matches_csrf_token(
            call.header(CSRF_HEADER)
        ):
            raise Rejected("cross-site")
        if not session.is_valid(self.node) or not self._has_certificate(call, session):
            self.sessions.end(session)
            if not _is_session_query(call):
                raise _require_login(
                    call, "The credentials have expired or were revoked. Sign in again."
                )
            return
        if session not in call.channel.known_logins:
            _log_in_connection(call, session.login)
        call.channel.known_logins[session] = call.login = session.login
        call.session = session

    def _has_certificate(self, call: HttpRequest, session: BrowserSession) -> bool:
        """Return whether the connection has the certificate that was used to sign in, if any.

        Without this check, the session would remain valid after the certificate is revoked.
        """
        login = session.login
        return (
            session in call.channel.known_logins
            or login.how not in ("certificate", "node")
            or login == self.authentication.by_certificate(call.transport)
        )

    async def _log_in(self, call: HttpRequest, authorization: str | None) -> Login:
        """Log in with the Authorization header, or with the certificate if the header is absent.
        Return the login. Raises Rejected."""
        login = await self._find_login(call, authorization)
        is_valid = bool(login.proof) or login.how not in ("token", "password")
        if is_valid and Permissions(self.node, login).user is None:
            is_valid = await self._confirm(call, login)
        delay_s = (
            self.authentication.record_result(is_valid, call.channel.host, login)
            if login.how in ("token", "password")
            else 0.0
        )
        if not is_valid:
            call.log_refusal(
                "failed-login", f"invalid {login.how} for {login.user or 'an unknown user'}"
            )
            await wait_for(self.clock.callLater, delay_s)
            raise Rejected("not-authenticated", headers=_make_challenge(call))
        if not call.is_open:  # a login on a closed connection would never be removed
            raise CancelledError
        _log_in_connection(call, login)
        call.channel.known_logins[authorization or ""] = login
        return login

    async def _find_login(self, call: HttpRequest, authorization: str | None) -> Login:
        """Return an unverified login for the credentials. Raises Rejected."""
        if authorization is None:
            login = self.authentication.by_certificate(call.transport)
            if login is None:
                raise _require_login(call)
            return login
        kind, _, value = authorization.partition(" ")
        user, colon, password = "", "", value.strip()
        if kind.lower() != "bearer":
            credentials = _decode_base64(value) if kind.lower() == "basic" else ""
            user, colon, password = credentials.partition(":")
            if not colon:
                raise _require_login(
                    call, "Authorization: expected a Bearer token or Basic credentials"
                )
        if not colon or password.startswith(TOKEN_PREFIX):
            return self.authentication.by_token(user, password) or Login("token", user)
        if not is_secure(call.transport):
            raise _require_login(call, "Passwords are only accepted over TLS.")
        login = await wait_for(
            self.authentication.by_password,
            *(self.node.machine, user, password, call.channel.host, lambda: call.is_open),
        )
        if login is None:
            raise Rejected("too-many-passwords", headers=RETRY_SOON)
        return login

    async def _confirm(self, call: HttpRequest, login: Login) -> bool:
        """Return whether the login is valid. This is a linearizable read, because this node may be
        lagging."""
        permissions = Permissions(self.node, login)
        with Exchange(self.node, self.clock, call, no_effect_on_timeout=True) as exchange:
            return bool(await exchange.read(is_login_valid(lambda: permissions)))


def _log_in_connection(call: HttpRequest, login: Login) -> None:
    """Log the connection in. Raises Rejected if the connection quota is exceeded."""
    if not call.channel.log_in(login):
        call.login = login
        call.log_refusal("over-quota", "connection quota exceeded")
        raise Rejected(
            "over-quota", "The user has reached the maximum number of connections to this node."
        )


def _is_session_query(call: HttpRequest) -> bool:
    return call.parts == ["v1", "session"] and call.method in ("GET", "HEAD")


def _require_login(call: HttpRequest, detail: str = "") -> Rejected:
    """Log that the request has no valid credentials. Return the exception to raise."""
    call.log_refusal("not-authenticated")
    return Rejected("not-authenticated", detail, _make_challenge(call))


def _make_challenge(call: HttpRequest) -> dict[str, str]:
    """Return the WWW-Authenticate header.

    The dashboard only receives `Bearer`, because browsers show their own login dialog for `Basic`.
    """
    return {"WWW-Authenticate": "Bearer" if call.header(CSRF_HEADER) is not None else _CHALLENGES}


def _decode_base64(value: str) -> str:
    try:
        return base64.b64decode(value.strip(), validate=True).decode()
    except ValueError:  # invalid base64 or UTF-8
        return ""
