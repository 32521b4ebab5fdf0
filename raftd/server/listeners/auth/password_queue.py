"""The queue of passwords that are waiting to be hashed."""

import hmac
import secrets
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import islice

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

from raftd.common.clock import DelayedCall, Reactor, cancel_if_active
from raftd.common.limits import MAX_LOGIN_RECORDS, PASSWORD_TIMEOUT_S, SALT_BYTES
from raftd.common.passwords import MAX_PASSWORD_BYTES, hash_password
from raftd.protocol.schema.users import Login
from raftd.protocol.wire.validation import is_user_name
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.auth.login_failures import Failures, failure_keys
from raftd.server.listeners.runtime.sockets import source_key

#: Maximum number of queued passwords per address, and of addresses.
MAX_PASSWORDS_PER_ADDRESS = 4
MAX_QUEUED_ADDRESSES = 256
#: While fewer passwords are queued in total, an address without failures can queue more for the
#: same user. They usually come from one application, and the first hash then answers all of them.
MAX_QUEUED_PASSWORDS = 1_024
#: Maximum number of queued logins that complete in one reactor iteration.
_LOGINS_PER_ITERATION = 16

_NO_SALT = bytes(SALT_BYTES)  # for users without a password, and for unknown users

LoginCallback = Callable[[Login | None], None]


class _Attempt(msgspec.Struct, eq=False):
    """A password to be checked. `is_connected` returns whether the client is still connected."""

    user: str
    password: str
    salt: bytes
    source: str
    is_connected: Callable[[], bool]
    done: LoginCallback
    since_s: float
    #: Whether the password has differed from the one that all addresses share.
    has_missed: bool = False

    @property
    def keys(self) -> tuple[str, str]:
        return failure_keys(self.source, self.user)

    @property
    def digest_keys(self) -> tuple[str, str]:
        """The keys of the user's last password from this address, and from any address.

        The second lets a whole fleet log in with one hash. Guesses from other addresses cannot
        remove the first.
        """
        return self.keys[1], self.user


class PasswordQueue:
    """A queue of password checks. `failures` determines their order and delays."""

    _log = Logger("raftd")

    def __init__(self, clock: Reactor, failures: Failures) -> None:
        self._clock = clock
        self._failures = failures
        #: Waiting attempts by source address. New addresses are appended and a served address moves
        #: to the front. Among addresses with equal failure counts, the last is served first.
        self._passwords: OrderedDict[str, deque[_Attempt]] = OrderedDict()
        self._next_check_timer: DelayedCall | None = None  # runs when the next attempt is allowed
        self._is_hashing = False
        #: The `_fast_hash` and the digest of the last password, by `_Attempt.digest_keys`.
        self._digests: OrderedDict[str, tuple[bytes, bytes]] = OrderedDict()
        self._secret = secrets.token_bytes()
        self._pool: ThreadPool | None = None  # created for the first password

    def add(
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
        ties going to the newest. Failures delay the next attempt. A password that was hashed
        before bypasses the queue (`_find_digest`).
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
        elif self._has_room(source) or self._can_join(attempt):
            self._passwords.setdefault(source, deque()).append(attempt)
            self._hash_next()
        else:
            done(None)

    def _fast_hash(self, attempt: _Attempt) -> bytes:
        """Return a fast hash of the password. The HMAC key exists only in this process."""
        return hmac.digest(self._secret, attempt.salt + attempt.password.encode(), "sha256")

    def _find_digest(self, attempt: _Attempt) -> bytes | None:
        """Return the cached digest if the user last sent the same password.

        A different password removes the stored digest. Otherwise an attacker could guess many
        passwords without the slow hash. An attempt can do that to the shared digest only once, or
        it would remove each new digest while it waits, before the attempts behind it see it.
        """
        at_address, shared = keys = attempt.digest_keys
        if self._failures.count(at_address):
            return None
        may_share = not (attempt.has_missed or self._failures.count(attempt.source))
        for key in keys if may_share else (at_address,):
            fast_hash, digest = self._digests.pop(key, (b"", b""))
            if fast_hash == self._fast_hash(attempt):
                self._store_digest(attempt, digest, at_address, key)
                return digest
            attempt.has_missed |= bool(digest) and key == shared
        return None

    def _store_digest(self, attempt: _Attempt, digest: bytes, *keys: str) -> None:
        for key in keys:
            self._digests[key] = self._fast_hash(attempt), digest
            self._digests.move_to_end(key)
        while len(self._digests) > MAX_LOGIN_RECORDS:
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

    def _can_join(self, attempt: _Attempt) -> bool:
        """Return whether an attempt can wait beyond the limit of its address.

        The password must not decide this, or a rejection would reveal that a guess is wrong.
        """
        queue = self._passwords.get(attempt.source)
        if not queue or queue[-1].user != attempt.user or self._failures.count(attempt.source):
            return False
        return sum(map(len, self._passwords.values())) < MAX_QUEUED_PASSWORDS

    def _hash_next(self) -> None:
        """Start hashing the next eligible attempt's password, unless a hash is in progress."""
        cancel_if_active(self._next_check_timer)
        self._drop_stale_attempts()
        if self._is_hashing:
            return
        cached = list(islice(self._remove_cached(), _LOGINS_PER_ITERATION))
        for attempt, digest in cached:
            self._report_login(attempt.done, Login("password", attempt.user, digest))
        if len(cached) == _LOGINS_PER_ITERATION:
            self._next_check_timer = self._clock.callLater(0, self._hash_next)
            return
        if self._is_hashing or not self._passwords:  # a callback can add an attempt
            return
        waits_s = {
            source: self._failures.wait_s(*queue[0].keys)
            for source, queue in self._passwords.items()
        }
        allowed = [source for source, wait_s in waits_s.items() if wait_s <= 0]
        if not allowed:
            self._next_check_timer = self._clock.callLater(min(waits_s.values()), self._hash_next)
            return
        # Prefer the newest address, because older attempts are more likely to time out.
        source = min(reversed(allowed), key=self._failures.count)
        attempt = self._passwords[source].popleft()
        self._passwords.move_to_end(source, last=False)
        if not self._passwords[source]:
            del self._passwords[source]
        self._is_hashing = True
        self._hash(attempt)

    def _remove_cached(self) -> Iterator[tuple[_Attempt, bytes]]:
        """Remove and yield the attempts whose password was hashed while they waited."""
        for source, queue in list(self._passwords.items()):
            while queue and (digest := self._find_digest(queue[0])) is not None:
                attempt = queue.popleft()
                if not queue:
                    del self._passwords[source]
                yield attempt, digest

    def _drop_stale_attempts(self) -> None:
        """Drop attempts whose clients have disconnected, and attempts that have waited too long.

        Attempts that have waited too long count as failures. Otherwise an attacker's next attempt
        would have the same priority as a user's first attempt.
        """
        oldest_s = self._clock.seconds() - PASSWORD_TIMEOUT_S
        for source, queue in list(self._passwords.items()):
            connected = [attempt for attempt in queue if attempt.is_connected()]
            expired = [attempt for attempt in connected if attempt.since_s < oldest_s]
            remaining = connected[len(expired) :]  # the queue is ordered by age
            if remaining:
                self._passwords[source] = deque(remaining)
            else:
                del self._passwords[source]
            for attempt in expired:
                self._failures.failed(*attempt.keys)
                self._report_login(attempt.done, None)

    def _hash(self, attempt: _Attempt) -> None:
        if self._pool is None:
            self._pool = ThreadPool(1, 1, "raftd-passwords")
            self._pool.start()
            self._clock.addSystemEventTrigger("during", "shutdown", self._pool.stop)

        Deferred.fromCoroutine(self._hash_in_thread(self._pool, attempt))

    async def _hash_in_thread(self, pool: ThreadPool, attempt: _Attempt) -> None:
        try:
            digest = await deferToThreadPool(
                self._clock, pool, hash_password, attempt.password, attempt.salt
            )
        except Exception as error:  # an unhandled error would block the queue permanently
            self._log.error("cannot check a password: {error}", error=error)
            digest = None
        self._hashed(attempt, digest)

    def _hashed(self, attempt: _Attempt, digest: bytes | None) -> None:
        self._is_hashing = False
        if digest is None:
            self._report_login(attempt.done, None)
        else:
            at_address, shared = attempt.digest_keys
            self._store_digest(attempt, digest, at_address)
            if shared not in self._digests:  # a wrong password must not displace that of a fleet
                self._store_digest(attempt, digest, shared)
            self._report_login(attempt.done, Login("password", attempt.user, digest))
        self._hash_next()

    def _report_login(self, done: LoginCallback, login: Login | None) -> None:
        try:
            done(login)
        except Exception:  # one client's error must not affect the others
            self._log.failure("internal error: the result of a password check was not delivered")
