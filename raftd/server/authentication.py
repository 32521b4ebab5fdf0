"""Authentication of clients by certificate, source address, token or password.

This module creates logins and limits the rate at which clients can guess credentials. The state
machine checks logins and permissions (`jobs/access.py`).
"""

from __future__ import annotations

import hmac
import secrets
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

from raftd.config import find_node, find_user, is_loopback
from raftd.jobs.machine import StateMachine
from raftd.jobs.rights import Login
from raftd.limits import (
    LOGIN_FAILURE_RESET_S,
    LOGIN_MAX_DELAY_S,
    MAX_LOGIN_FAILURES,
    MAX_LOGIN_RECORDS,
    MAX_PASSWORDS_PER_ADDRESS,
    MAX_QUEUED_ADDRESSES,
    MAX_TOKEN_LENGTH,
    PASSWORD_TIMEOUT_S,
    SALT_BYTES,
)
from raftd.node.loop import Node
from raftd.passwords import MAX_PASSWORD_BYTES, hash_password, hash_token
from raftd.server.access import Permissions
from raftd.server.sockets import is_secure, source_key
from raftd.wire.checks import is_user_name

#: Delay in seconds after the first failure above MAX_LOGIN_FAILURES. It doubles with each further
#: failure.
_FIRST_WAIT_S = 0.1
#: Maximum delay in seconds before rejecting a token. Python clients wait two seconds for a reply.
#: After that they would assume that the node has no majority, and retry indefinitely.
_TOKEN_DELAY_S = 1.0
_NO_SALT = bytes(SALT_BYTES)  # for users without a password, and for unknown users

#: Seconds between checks for open connections whose login has expired or was revoked.
LOGIN_CHECK_S = 1.0

LoginCallback = Callable[[Login | None], None]


class Connection(Protocol):
    """A connection whose client has logged in."""

    def login_ended(self) -> None:
        """Abort pending requests when the login expires or is revoked."""


class Failures:
    """Recent failed logins by source address, and by user and source address. Each failure
    increases the delay of the next attempt."""

    def __init__(self, clock: Any) -> None:
        self._clock = clock
        #: The number of failures and the time of the last failure, ordered by that time.
        self._counts: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def _find(self, key: str) -> tuple[int, float]:
        count, last_s = self._counts.get(key, (0, 0.0))
        is_recent = self._clock.seconds() - last_s < LOGIN_FAILURE_RESET_S
        return (count, last_s) if is_recent else (0, 0.0)

    def count(self, *keys: str) -> int:
        """Return the highest recent failure count among `keys`."""
        return max(self._find(key)[0] for key in keys)

    def wait_s(self, *keys: str) -> float:
        """Return the time in seconds until the next attempt is allowed."""
        found = [self._find(key) for key in keys]
        until_s = max(last_s + _delay_s(count) for count, last_s in found)
        return max(0.0, until_s - float(self._clock.seconds()))

    def failed(self, *keys: str) -> float:
        """Count a failure. Return the resulting delay in seconds."""
        for key in keys:
            count, _ = self._find(key)
            self._counts.pop(key, None)
            self._counts[key] = count + 1, self._clock.seconds()
        while len(self._counts) > MAX_LOGIN_RECORDS:
            self._counts.popitem(last=False)
        return _delay_s(self.count(*keys))

    def succeeded(self, source: str, user: str) -> None:
        """Reset a user's failure count at an address. Other users' failures still count."""
        own, _ = self._find(user)
        self._counts.pop(user, None)
        count, last_s = self._find(source)
        if count > own:
            self._counts[source] = count - own, last_s
        else:
            self._counts.pop(source, None)


def _delay_s(failures: int) -> float:
    over = failures - MAX_LOGIN_FAILURES
    return min(LOGIN_MAX_DELAY_S, _FIRST_WAIT_S * 2.0 ** min(over - 1, 16)) if over > 0 else 0.0


class _Attempt(NamedTuple):
    """A password to be checked. `is_connected` returns whether the client is still connected."""

    user: str
    password: str
    salt: bytes
    source: str
    is_connected: Callable[[], bool]
    done: LoginCallback
    since_s: float


class Authentication:
    """Authenticates clients on all listeners.

    `local_user` is the user for local line connections that do not log in.
    """

    _log = Logger("raftd")

    def __init__(self, clock: Any, cluster: str = "", local_user: str | None = None) -> None:
        self._failures = Failures(clock)
        self._clock = clock
        self._cluster = cluster
        self._local_user = local_user
        #: Waiting attempts by source address. The most recently served address comes first; new
        #: addresses are appended.
        self._passwords: OrderedDict[str, deque[_Attempt]] = OrderedDict()
        self._next_check_timer: Any = None  # runs when the next attempt is allowed
        self._is_hashing = False
        #: The `_fast_hash` and the digest of the last password, by user and source address.
        self._digests: OrderedDict[str, tuple[bytes, bytes]] = OrderedDict()
        self._secret = secrets.token_bytes()
        self._logged_in: dict[Permissions, dict[Connection, None]] = {}
        self._logins: dict[Connection, tuple[Permissions, str]] = {}  # with the user's name
        self._connections: Counter[str] = Counter()  # by user
        self._login_check_timer: Any = None
        self._pool: ThreadPool | None = None  # created for the first password

    def log_in(self, node: Node, login: Login, connection: Connection) -> bool:
        """Count the connection against its user's quota. Return False if the quota is exceeded.

        Connections with a login that this node does not know are accepted but not counted, because
        the node may be lagging.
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

    def log_out(self, connection: Connection) -> None:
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

    def by_certificate(self, transport: Any) -> Login | None:
        """Return the login for the client certificate, or None without a certificate.

        The certificate, already verified by the TLS handshake, identifies a node or a user. The
        user name comes from a URI (added by `raftd tls`) or from the common name.
        """
        if not is_secure(transport):
            return None
        from raftd.server.tls import find_remote_name, find_remote_uris

        uris = find_remote_uris(transport) or frozenset()
        node = find_node(self._cluster, uris)
        if node is not None:
            return Login("node", f"node {node}")
        name = find_user(self._cluster, uris) or find_remote_name(transport)
        return Login("certificate", name) if name else None

    def by_local_address(self, host: str | None) -> Login | None:
        """Return the login of a line connection from this machine, or None for other connections.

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

    def by_password(
        self,
        machine: StateMachine,
        user: str,
        password: str,
        host: str | None,
        is_connected: Callable[[], bool],
        done: LoginCallback,
    ) -> None:
        """Hash a password, and call `done` with the login, which the state machine checks.

        `done` receives None if too many attempts are waiting, or if this attempt has waited too
        long. Only one password is hashed at a time, in a thread, because each hash uses 128 MiB,
        even if the user does not exist. The address with the fewest failures is served first, with
        ties going to the newest. Failures delay the next attempt. Repeat logins with the same
        password bypass the queue (`_find_digest`).
        """
        if len(password.encode()) > MAX_PASSWORD_BYTES or not is_user_name(user):
            done(Login("password", "", b""))
            return
        known = machine.access.users.get(user)
        salt = known.password.salt if known is not None and known.password is not None else _NO_SALT
        source = source_key(host)
        attempt = _Attempt(user, password, salt, source, is_connected, done, self._clock.seconds())
        digest = self._find_digest(attempt)
        if digest is not None:
            done(Login("password", user, digest))
        elif self._has_room(source):
            self._passwords.setdefault(source, deque()).append(attempt)
            self._next_password()
        else:
            done(None)

    def _fast_hash(self, attempt: _Attempt) -> bytes:
        """Return a fast hash of the password. Its key exists only in this process."""
        return hmac.digest(self._secret, attempt.salt + attempt.password.encode(), "sha256")

    def _find_digest(self, attempt: _Attempt) -> bytes | None:
        """Return the cached digest if the user last sent the same password from this address.

        A different password removes the stored digest. Otherwise an attacker at the same address
        could guess many passwords without the slow hash.
        """
        key = _keys(attempt.source, attempt.user)[1]
        fast_hash, digest = self._digests.pop(key, (b"", b""))
        if fast_hash != self._fast_hash(attempt) or self._failures.count(key):
            return None
        self._digests[key] = fast_hash, digest
        return digest

    def _store_digest(self, attempt: _Attempt, digest: bytes) -> None:
        self._digests[_keys(attempt.source, attempt.user)[1]] = self._fast_hash(attempt), digest
        if len(self._digests) > MAX_LOGIN_RECORDS:
            self._digests.popitem(last=False)

    def _has_room(self, source: str) -> bool:
        """Return whether an attempt from `source` can be queued. If necessary, reject the attempts
        from the address with the most failures."""
        if source in self._passwords or len(self._passwords) < MAX_QUEUED_ADDRESSES:
            return len(self._passwords.get(source, ())) < MAX_PASSWORDS_PER_ADDRESS
        worst = max(self._passwords, key=self._failures.count)
        if self._failures.count(worst) <= self._failures.count(source):
            return False
        for attempt in self._passwords.pop(worst):
            self._report_login(attempt.done, None)
        return True

    def _next_password(self) -> None:
        """Hash the password of the next allowed attempt, unless a password is being hashed."""
        if self._next_check_timer is not None and self._next_check_timer.active():
            self._next_check_timer.cancel()
        self._next_check_timer = None
        self._drop_stale_attempts()
        if self._is_hashing or not self._passwords:
            return
        waits_s = {
            source: self._failures.wait_s(*_keys(source, queue[0].user))
            for source, queue in self._passwords.items()
        }
        allowed = [source for source, wait_s in waits_s.items() if wait_s <= 0]
        if not allowed:
            self._next_check_timer = self._clock.callLater(
                min(waits_s.values()), self._next_password
            )
            return
        # the newest first, because older attempts are more likely to time out
        source = min(reversed(allowed), key=self._failures.count)
        attempt = self._passwords[source].popleft()
        self._passwords.move_to_end(source, last=False)
        if not self._passwords[source]:
            del self._passwords[source]
        self._is_hashing = True
        self._hash(attempt)

    def _drop_stale_attempts(self) -> None:
        """Drop attempts whose clients have disconnected, and attempts that have waited too long.

        Attempts that have waited too long count as failures. Otherwise an attacker's next attempt
        would have the same priority as a user's first attempt.
        """
        oldest_s = self._clock.seconds() - PASSWORD_TIMEOUT_S
        for source, queue in list(self._passwords.items()):
            expired = [
                attempt
                for attempt in queue
                if attempt.since_s < oldest_s and attempt.is_connected()
            ]
            remaining = [
                attempt
                for attempt in queue
                if attempt.since_s >= oldest_s and attempt.is_connected()
            ]
            if remaining:
                self._passwords[source] = deque(remaining)
            else:
                del self._passwords[source]
            for attempt in expired:
                self._failures.failed(*_keys(source, attempt.user))
                self._report_login(attempt.done, None)

    def _hash(self, attempt: _Attempt) -> None:
        if self._pool is None:
            self._pool = ThreadPool(1, 1, "raftd-passwords")
            self._pool.start()
            self._clock.addSystemEventTrigger("during", "shutdown", self._pool.stop)

        Deferred.fromCoroutine(self._hash_in(self._pool, attempt))

    async def _hash_in(self, pool: ThreadPool, attempt: _Attempt) -> None:
        try:
            digest = await deferToThreadPool(
                self._clock, pool, hash_password, attempt.password, attempt.salt
            )
        except Exception as error:
            self._log.error("cannot check a password: {error}", error=error)
            digest = None
        self._hashed(attempt, digest)

    def _hashed(self, attempt: _Attempt, digest: bytes | None) -> None:
        self._is_hashing = False
        if digest is None:
            self._report_login(attempt.done, None)
        else:
            self._store_digest(attempt, digest)
            self._report_login(attempt.done, Login("password", attempt.user, digest))
        self._next_password()

    def _report_login(self, done: LoginCallback, login: Login | None) -> None:
        try:
            done(login)
        except Exception:  # one client's error must not affect the others
            self._log.failure("internal error: the result of a password check was not delivered")

    def record_result(self, is_valid: bool, host: str | None, login: Login) -> float:
        """Record the result of a login. Return the delay in seconds before the reply is sent.

        The reply to a rejected password is not delayed, because the next attempt is delayed
        instead.
        """
        keys = _keys(source_key(host), login.user)
        if is_valid:
            self._failures.succeeded(*keys)
            return 0.0
        delay_s = self._failures.failed(*keys)
        return 0.0 if login.how == "password" else min(delay_s, _TOKEN_DELAY_S)


def _keys(source: str, user: str) -> tuple[str, str]:
    """Return the failure counter keys for an address and for a user at that address."""
    return source, f"{user} at {source}"
