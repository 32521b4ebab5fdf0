"""Recently used idempotency keys and their replies.

Keys are replicated, so any node recognizes a retried request, even after an election or a restart.
A key expires after an hour of log time, unless it is evicted earlier
(`capacity/eviction.py`). A key that an application has chosen is *protected* from that at first.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Annotated, NamedTuple

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.replies import InsertedMany, KeyReused
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept, Pool

#: Lifetime of an idempotency key in milliseconds of log time (one hour). Producers retry within
#: seconds or minutes.
KEY_WINDOW_MS = 3_600_000
#: The time for which a key is protected. It covers a failover and a restart of the application.
PROTECTION_MS = 300_000

#: Protected keys can use a quarter of the memory limit. One user can hold four times as much as is
#: still free of that, so those who hold the most are rejected first, and leave room for the others.
_LIMIT_DIVISOR, _TIMES_FREE = 4, 4


class KeyUse(NamedTuple):
    """The result of the first put that used an idempotency key.

    `jobs` is the number of jobs, whose ids are consecutive from `first`. `time_ms` is in log time.
    Only a key that an application has chosen has a `lineage`.
    """

    time_ms: int
    fingerprint: bytes
    first: int
    jobs: int
    lineage: Annotated[bytes, Since(13)] = b""


class IdempotencyKeys:
    """Keys in order of use, in the form that `Access.scope_key` returns."""

    def __init__(self, kept: Kept) -> None:
        self._kept = kept
        self.used: OrderedDict[str, KeyUse] = OrderedDict()
        self.protected: OrderedDict[str, None] = OrderedDict()
        self.bytes = 0  # memory that the keys use, without their protection

    def find(self, key: str, now_ms: int) -> KeyUse | None:
        """Return the record for `key` if it has not expired."""
        used = self.used.get(key)
        return used if used is not None and now_ms - used.time_ms < KEY_WINDOW_MS else None

    def reply(self, key: str, fingerprint: bytes, now_ms: int) -> InsertedMany | KeyReused | None:
        """Return the reply to a retried request, or None for a new one."""
        used = self.find(key, now_ms)
        if used is None:
            return None
        return (
            InsertedMany(used.first, used.jobs, True)
            if used.fingerprint == fingerprint
            else KeyReused()
        )

    def can_protect(self, key: str, fingerprint: bytes, limit_bytes: int) -> bool:
        """Return whether the key's user may hold another protected key (I78)."""
        pool = self._kept.protected_keys
        owner, size_bytes = _describe(key, fingerprint)
        size_bytes += sizes.KEY_PROTECTION
        held_bytes = holding.size_bytes if (holding := pool.holdings.get(owner)) else 0
        free_bytes = limit_bytes // _LIMIT_DIVISOR - pool.size_bytes - size_bytes
        return not limit_bytes or held_bytes + size_bytes <= _TIMES_FREE * free_bytes

    def add(self, key: str, used: KeyUse, is_protected: bool = False) -> None:
        """Append a key. A reused key moves to the end."""
        if key in self.used:
            self.forget(key)
        self.used[key] = used
        if is_protected:
            self.protected[key] = None
        self.bytes += self._count(key, self._kept.add)

    def forget(self, key: str) -> None:
        self.bytes -= self._count(key, self._kept.remove)
        del self.used[key]
        self.protected.pop(key, None)

    def set_protected(self, key: str, is_protected: bool) -> None:
        self._count(key, self._kept.remove)
        if is_protected:
            self.protected[key] = None
        else:
            del self.protected[key]
        self._count(key, self._kept.add)

    def _count(
        self, key: str, change: Callable[[Pool, str, str, tuple[int, str], int], None]
    ) -> int:
        """Add a key to its pool or remove it, and return its size without the protection."""
        used = self.used[key]
        owner, size_bytes = _describe(key, used.fingerprint)
        size_bytes += sizes.of_lineage(used.lineage)
        pool, extra_bytes = self._kept.keys, 0
        if key in self.protected:
            pool, extra_bytes = self._kept.protected_keys, sizes.KEY_PROTECTION
        change(pool, owner, "key", (used.time_ms, key), size_bytes + extra_bytes)
        return size_bytes

    @property
    def next_expiry_ms(self) -> int | None:
        """The log time at which a key or its protection expires next, or None."""
        if not self.used:
            return None
        time_ms = next(iter(self.used.values())).time_ms + KEY_WINDOW_MS
        if self.protected:
            return min(time_ms, self.used[next(iter(self.protected))].time_ms + PROTECTION_MS)
        return time_ms

    def remove_expired(self, now_ms: int) -> bool:
        """End the oldest protection or remove the oldest key, if either has expired."""
        key = next(iter(self.protected), None)
        if key is not None and now_ms - self.used[key].time_ms >= PROTECTION_MS:
            self.set_protected(key, False)
            return True
        key = next(iter(self.used), None)
        if key is None or self.find(key, now_ms):
            return False
        self.forget(key)
        return True


def _describe(key: str, fingerprint: bytes) -> tuple[str, int]:
    """Return the owner of a key, and the memory that the key uses."""
    owner, separator, _ = key.partition("\n")
    size_bytes = sizes.IDEMPOTENCY_KEY + sizes.text_bytes(key) + len(fingerprint)
    return owner if separator else "", size_bytes
