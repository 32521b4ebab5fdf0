"""Browser sessions, which are identified by a cookie.

Browsers need a cookie because they cannot send other credentials for event streams. The cookie is a
random value that this process stores for up to twelve hours. Scripts cannot read it, and browsers
do not send it with requests from other sites. They do send it to all ports of a host, so write
requests also require a CSRF token that only the dashboard page knows.
"""

import hmac
import secrets
from collections import OrderedDict
from hashlib import sha256

from raftd.common.clock import Clock
from raftd.protocol.schema.users import Login
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.node.node import Node

#: The maximum duration of a session in seconds.
SESSION_LIFETIME_S = 12 * 3600
#: The maximum number of sessions per user and in total. The least recently used is evicted.
MAX_SESSIONS_PER_USER = 20
MAX_BROWSER_SESSIONS = 1_000
#: The maximum number of characters of a Cookie header that are searched.
MAX_COOKIE_LENGTH = 8 << 10

#: The header that carries the CSRF token. It is empty until the user signs in.
CSRF_HEADER = "Raftd-Page"


class BrowserSession:
    """A session. `identity` distinguishes users who had the same name at different times. A
    read-only session rejects changes."""

    def __init__(self, clock: Clock, login: Login, identity: str, is_read_only: bool) -> None:
        self.id = secrets.token_urlsafe(32)
        self.secret = secrets.token_urlsafe(32)
        self.login = login
        self.identity = identity
        self.is_read_only = is_read_only
        self._clock = clock
        self.began_s: float = clock.seconds()
        self._ends_s = self.began_s + SESSION_LIFETIME_S

    def end(self) -> None:
        self._ends_s = 0.0

    @property
    def has_ended(self) -> bool:
        return bool(self._clock.seconds() >= self._ends_s)

    def is_valid(self, node: Node) -> bool:
        """Return whether the session has not ended and its login still belongs to the same user."""
        permissions = Permissions(node, self.login)
        return (
            not self.has_ended
            and permissions.user is not None
            and permissions.identity == self.identity
        )

    def matches_csrf_token(self, header: str | None) -> bool:
        """Return whether `header`, the value of CSRF_HEADER, matches the session's CSRF token."""
        return header is not None and hmac.compare_digest(header.encode(), self.secret.encode())


class BrowserSessions:
    """The browser sessions of this node."""

    def __init__(self, clock: Clock, cluster: str, node: int) -> None:
        self._clock = clock
        # The cookie name must be unique, because all servers on a host receive the same cookies.
        self._name = f"raftd-{sha256(cluster.encode()).hexdigest()[:8]}-{node}"
        #: Sessions by id, least recently used first.
        self._sessions: OrderedDict[str, BrowserSession] = OrderedDict()

    def _cookie_name(self, is_secure: bool) -> str:
        """Return the name of the cookie. Browsers accept the prefix `__Host-` only over TLS, and
        bind such cookies to the host."""
        return f"__Host-{self._name}" if is_secure else self._name

    def begin(self, login: Login, identity: str, is_read_only: bool) -> BrowserSession:
        """Create a session. If there are too many, end the least recently used session."""
        user_sessions = [
            session for session in self._sessions.values() if session.identity == identity
        ]
        for session in [
            *user_sessions[: max(0, len(user_sessions) + 1 - MAX_SESSIONS_PER_USER)],
            *(session for session in self._sessions.values() if session.has_ended),
        ]:
            self.end(session)
        if len(self._sessions) >= MAX_BROWSER_SESSIONS:
            self.end(next(iter(self._sessions.values())))
        session = BrowserSession(self._clock, login, identity, is_read_only)
        self._sessions[session.id] = session
        return session

    def end(self, session: BrowserSession) -> None:
        session.end()
        self._sessions.pop(session.id, None)

    def user_signed_out(self, identity: str, age_s: float) -> None:
        """End the sessions that a user had when they signed out, `age_s` seconds ago."""
        time_s = self._clock.seconds() - age_s
        for session in list(self._sessions.values()):
            if session.identity == identity and session.began_s <= time_s:
                self.end(session)

    def find(self, cookies: str | None, is_secure: bool) -> BrowserSession | None:
        """Return the session that the Cookie header identifies, or None.

        This does not use Python's cookie parser, which can take a second to parse certain cookies
        that other servers on the host could set.
        """
        name = self._cookie_name(is_secure)
        for part in (cookies or "")[:MAX_COOKIE_LENGTH].split(";"):
            key, _, value = part.strip().partition("=")
            session = self._sessions.get(value) if key == name else None
            if session is not None and not session.has_ended:
                self._sessions.move_to_end(session.id)
                return session
        return None

    def cookie(self, session: BrowserSession, is_secure: bool) -> str:
        """Return the Set-Cookie header, which deletes the cookie if the session has ended."""
        value, age_s = ("", 0) if session.has_ended else (session.id, SESSION_LIFETIME_S)
        secure = "; Secure" if is_secure else ""
        return (
            f"{self._cookie_name(is_secure)}={value}; Path=/; HttpOnly; SameSite=Strict; "
            f"Max-Age={age_s}{secure}"
        )
