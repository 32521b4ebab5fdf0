"""Recently used idempotency keys and their replies.

Keys are replicated, so any node recognizes a retried request, even after an election or a restart.
A key expires after an hour of log time, unless it is evicted earlier
(`capacity/eviction.py`).
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.kept_data import Kept
from raftd.schema.replies import InsertedMany, KeyReused

#: Lifetime of an idempotency key in milliseconds of log time (one hour). Producers retry within
#: seconds or minutes.
KEY_WINDOW_MS = 3_600_000


class KeyUse(NamedTuple):
    """The result of the first put that used an idempotency key.

    `jobs` is the number of jobs, whose ids are consecutive from `first`. `time_ms` is in log time.
    """

    time_ms: int
    fingerprint: bytes
    first: int
    jobs: int


class IdempotencyKeys:
    """Keys in order of use, in the form that `Access.scope_key` returns."""

    def __init__(self, kept: Kept) -> None:
        self._kept = kept
        self.used: OrderedDict[str, KeyUse] = OrderedDict()
        self.bytes = 0  # memory that the keys use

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

    def add(self, key: str, used: KeyUse) -> None:
        """Append a key. A reused key moves to the end."""
        if key in self.used:
            self.forget(key)
        self.used[key] = used
        owner, size_bytes = _describe(key, used)
        self.bytes += size_bytes
        self._kept.add(self._kept.keys, owner, "key", (used.time_ms, key), size_bytes)

    def forget(self, key: str) -> None:
        used = self.used.pop(key)
        owner, size_bytes = _describe(key, used)
        self.bytes -= size_bytes
        self._kept.remove(self._kept.keys, owner, "key", (used.time_ms, key), size_bytes)

    @property
    def next_expiry_ms(self) -> int | None:
        """The log time at which the oldest key expires, or None."""
        return next(iter(self.used.values())).time_ms + KEY_WINDOW_MS if self.used else None

    def remove_expired(self, now_ms: int) -> bool:
        """Remove the oldest key if it has expired. Return whether it has."""
        key = next(iter(self.used), None)
        if key is None or self.find(key, now_ms):
            return False
        self.forget(key)
        return True


def _describe(key: str, used: KeyUse) -> tuple[str, int]:
    """Return the owner of a key, and the memory that the key uses."""
    owner, separator, _ = key.partition("\n")
    size_bytes = sizes.IDEMPOTENCY_KEY + sizes.text_bytes(key) + len(used.fingerprint)
    return owner if separator else "", size_bytes
