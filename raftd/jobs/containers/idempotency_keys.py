"""Recently used idempotency keys and their replies.

Keys are replicated, so any node recognizes a retried request, even after an election or a restart.
Retention is limited by age (in log time) and by count.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from raftd.jobs.containers.text_size import text_bytes
from raftd.limits import MAX_IDEMPOTENCY_KEYS
from raftd.schema.replies import InsertedMany, KeyReused

#: Lifetime of an idempotency key in milliseconds of log time (one hour). Producers retry within
#: seconds or minutes.
KEY_WINDOW_MS = 3_600_000
#: Maximum number of keys evicted per insertion, to bound the work per entry.
MAX_EVICTIONS = 16


class KeyUse(NamedTuple):
    """The result of the first put that used an idempotency key.

    `jobs` is the number of jobs, whose ids are consecutive from `first`. `time_ms` is in log time.
    """

    time_ms: int
    fingerprint: bytes
    first: int
    jobs: int


class IdempotencyKeys:
    """Keys in order of use. `max_keys` must be the same on all nodes."""

    def __init__(self, max_keys: int = MAX_IDEMPOTENCY_KEYS) -> None:
        self._max_keys = max_keys
        self.used: OrderedDict[str, KeyUse] = OrderedDict()
        self.bytes = 0  # total size of the keys and their fingerprints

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

    def remember(self, key: str, used: KeyUse) -> None:
        """Add a key, and evict old keys that have expired or exceed the limit."""
        if key in self.used:
            self._forget(key)  # a reused key moves to the end
        self.add(key, used)
        for _ in range(MAX_EVICTIONS):
            oldest = next(iter(self.used.values()))
            if len(self.used) <= self._max_keys and used.time_ms - oldest.time_ms < KEY_WINDOW_MS:
                return
            self.evict(1)

    def add(self, key: str, used: KeyUse) -> None:
        """Append a new key without evicting older ones."""
        self.used[key] = used
        self.bytes += text_bytes(key) + len(used.fingerprint)

    def evict(self, count: int) -> None:
        """Remove up to `count` of the oldest keys."""
        for _ in range(min(count, len(self.used))):
            self._forget(next(iter(self.used)))

    def _forget(self, key: str) -> None:
        self.bytes -= text_bytes(key) + len(self.used.pop(key).fingerprint)
