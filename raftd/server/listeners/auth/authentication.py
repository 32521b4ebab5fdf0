"""Authentication of clients by certificate, source address, token or password.

This module converts credentials to `Login` objects, which the state machine verifies
(`jobs/auth/users.py`).
"""

from collections import Counter
from typing import Protocol

from raftd.common.addresses import is_loopback
from raftd.common.clock import DelayedCall, Reactor
from raftd.common.passwords import hash_token
from raftd.protocol.schema.users import Login
from raftd.protocol.wire.validation import is_user_name
from raftd.server.listeners.auth.login_failures import Failures, failure_keys
from raftd.server.listeners.auth.password_queue import PasswordQueue
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.runtime.sockets import SocketTransport, is_secure, source_key
from raftd.server.node.node import Node
from raftd.server.pki.uris import find_node, find_user

#: Maximum length of a token in characters.
MAX_TOKEN_LENGTH = 128

#: Maximum delay in seconds before rejecting a token. Python clients wait two seconds for a reply.
#: After that they would assume that the node cannot reach a quorum, and retry indefinitely.
_TOKEN_DELAY_S = 1.0


#: Seconds between checks for open connections whose login has expired or was revoked.
LOGIN_CHECK_S = 1.0


class LoggedInConnection(Protocol):
    """A connection whose client has logged in."""

    def login_ended(self) -> None:
        """Abort pending requests when the login expires or is revoked."""


class Authentication:
    """Authenticates clients on all listeners.

    `local_user` is the user assigned to local line protocol connections that do not log in.
    """

    def __init__(self, clock: Reactor, cluster: str = "", local_user: str | None = None) -> None:
        self._failures = Failures(clock)
        self._clock = clock
        self._cluster = cluster
        self._local_user = local_user
        self.by_password = PasswordQueue(clock, self._failures).add
        self._logged_in: dict[Permissions, dict[LoggedInConnection, None]] = {}
        self._logins: dict[LoggedInConnection, tuple[Permissions, str]] = {}  # with the user's name
        self._connections: Counter[str] = Counter()  # by user
        self._login_check_timer: DelayedCall | None = None

    def log_in(self, node: Node, login: Login, connection: LoggedInConnection) -> bool:
        """Count the connection against its user's quota. Return False if the quota is exceeded.

        A connection with an unknown login is accepted but not counted, because this node may be
        lagging.
        """
        self.log_out(connection)
        permissions = Permissions(node, login)
        name = permissions.user
        if name is None:
            return True
        user = node.machine.access.users.get(name)
        if user is not None and 0 < user.quota.connections <= self._connections[name]:
            return False
        self._connections[name] += 1
        self._logins[connection] = permissions, name
        self._logged_in.setdefault(permissions, {})[connection] = None
        if self._login_check_timer is None:
            self._login_check_timer = self._clock.callLater(LOGIN_CHECK_S, self._check_logins)
        return True

    def log_out(self, connection: LoggedInConnection) -> None:
        """Release the connection's quota slot on disconnect or reauthentication."""
        permissions, name = self._logins.pop(connection, (None, ""))
        if permissions is None:
            return
        self._connections[name] -= 1
        if not self._connections[name]:
            del self._connections[name]
        del self._logged_in[permissions][connection]
        if not self._logged_in[permissions]:
            del self._logged_in[permissions]
        if not self._logins and self._login_check_timer is not None:
            self._login_check_timer.cancel()
            self._login_check_timer = None

    def _check_logins(self) -> None:
        self._login_check_timer = self._clock.callLater(LOGIN_CHECK_S, self._check_logins)
        for permissions in [item for item in self._logged_in if item.user is None]:
            for connection in list(self._logged_in[permissions]):
                self.log_out(connection)
                connection.login_ended()

    def by_certificate(self, transport: SocketTransport) -> Login | None:
        """Return the login for the client certificate, or None without a certificate.

        The certificate, already verified by the TLS handshake, identifies a node or a user. The
        user name comes from a URI (added by `raftd tls`) or from the common name.
        """
        if not is_secure(transport):
            return None
        from raftd.server.listeners.tls.transport import find_remote_name, find_remote_uris

        uris = find_remote_uris(transport) or frozenset()
        node = find_node(self._cluster, uris)
        if node is not None:
            return Login("node", f"node {node}")
        name = find_user(self._cluster, uris) or find_remote_name(transport)
        return Login("certificate", name) if name else None

    def by_local_address(self, host: str | None) -> Login | None:
        """Return the login for `local_user` if it is set and the client is local, else None.

        `host` is None for the Unix socket.
        """
        if self._local_user is None or (host is not None and not is_loopback(host)):
            return None
        return Login("local", self._local_user)

    def by_token(self, user: str, token: str) -> Login | None:
        """Return the login for a token, or None if the token is malformed. The state machine checks
        the login. `user` can be empty."""
        if len(token) > MAX_TOKEN_LENGTH or (user and not is_user_name(user)):
            return None
        return Login("token", user, hash_token(token))

    def record_result(self, is_valid: bool, host: str | None, login: Login) -> float:
        """Record the result of a login. Return the delay in seconds before the reply is sent.

        The reply to a rejected password is not delayed, because the next attempt is delayed
        instead.
        """
        keys = failure_keys(source_key(host), login.user)
        if is_valid:
            self._failures.succeeded(*keys)
            return 0.0
        delay_s = self._failures.failed(*keys)
        return 0.0 if login.how == "password" else min(delay_s, _TOKEN_DELAY_S)
