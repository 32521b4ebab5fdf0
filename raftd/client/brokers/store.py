"""The store for the results of tasks (docs/frameworks.md: Results).

A value is a job that never becomes ready. Its key is the job's unique key, and it expires with the
job's time to live.

To wait for a change, a reader puts a second unique job, the signal, reads the value again, and
waits for the end of the signal. A writer stores the value, and then deletes the signal if there is
one. Either the reader sees the value, or the writer sees the signal. If the writer fails between
its two steps, the signal expires.

The cluster evicts the oldest values and signals when it needs their memory, except for pinned
values, which count as part of the queue. A wait for an evicted value raises ResultGone.

All methods are idempotent. Times are in seconds, and a `ttl` of None means no expiration.
"""

from __future__ import annotations

import asyncio
import queue
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import islice
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from raftd.client.calls import jobs as job_calls
from raftd.client.calls.base import Call
from raftd.client.errors import CONNECTION_ERRORS, NotFound, ResultGone, TimedOut
from raftd.client.results import JobInfo, UniquePutResult
from raftd.limits import MAX_UNIQUE_KEY_LENGTH
from raftd.schema.search import Search
from raftd.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.wire.client import JobFound
from raftd.wire.client import JobInfo as JobMessage
from raftd.wire.line import is_tube_name

if TYPE_CHECKING:
    from raftd.client import AsyncClient, Client

#: The delay of the jobs: a hundred years.
_NEVER_S = 100 * 365 * 86_400
#: The time to live of a signal, after which its readers read the value again.
_SIGNAL_S = 60
#: Minimum time between a reader's signals for an unchanged value. At the memory limit, a signal can
#: be evicted immediately.
_MIN_SIGNAL_INTERVAL_S = 0.1

IsFinal = Callable[[bytes], bool]


def _any_value(value: bytes) -> bool:
    return True


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=20).hexdigest()


def _to_tube(name: str) -> str:
    tube = RESULT_TUBE_PREFIX + name
    return tube if is_tube_name(tube) else RESULT_TUBE_PREFIX + _digest(name)


def to_nested_name(name: str, part: str) -> str:
    """Return the name of a store whose tube matches the grants for `results;NAME;*`."""
    nested = f"{name};{part}"
    return nested if is_tube_name(RESULT_TUBE_PREFIX + nested) else f"{name};{_digest(part)}"


def _unique(key: str, kind: str = "value") -> str:
    unique = f"{kind} {key}"
    return unique if len(unique) <= MAX_UNIQUE_KEY_LENGTH else f"{kind}#{_digest(key)}"


def _signal(key: str) -> str:
    return _unique(key, "signal")


def _put(
    tube: str,
    unique: str,
    value: bytes,
    ttl: float | None,
    *,
    replace: bool = False,
    is_pinned: bool = False,
) -> Call[UniquePutResult]:
    options: dict[str, Any] = {"delay": _NEVER_S, "ttl": ttl, "is_pinned": is_pinned}
    return job_calls.put_unique(tube, value, unique, "deleted", None, replace=replace, **options)


def _get_value(job: JobInfo | JobMessage) -> bytes:
    if job.is_damaged:
        raise ResultGone(f"the result {job.unique!r} is gone: {job.error}")
    return job.body


def _read(tube: str, key: str, raise_if_evicted: bool) -> Call[bytes | None]:
    def convert(reply: JobFound) -> bytes | None:
        if reply.job is not None:
            return _get_value(reply.job)
        if reply.is_evicted and raise_if_evicted:
            raise ResultGone(
                f"the result {key!r} is gone: the cluster has evicted it to free memory; read "
                "results sooner, or raise max_memory_bytes (see `raftd docs operations memory`)"
            )
        return None

    return job_calls.read_unique(tube, _unique(key), convert)


class ResultStore:
    """The values in the tube `results;NAME`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._tube = _to_tube(name)

    def set(self, key: str, value: bytes, ttl: float | None, *, is_pinned: bool = False) -> None:
        """Store a value, and wake its readers."""
        self._client._call(
            _put(self._tube, _unique(key), value, ttl, replace=True, is_pinned=is_pinned)
        )
        self._remove(_signal(key))

    def add(self, key: str, value: bytes, ttl: float | None, *, is_pinned: bool = False) -> bool:
        """Store a value unless the key has one, and return whether it did. No reader is woken."""
        call = _put(self._tube, _unique(key), value, ttl, is_pinned=is_pinned)
        return self._client._call(call).is_new

    def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return self._client._call(_read(self._tube, key, raise_if_evicted))

    def delete(self, key: str) -> None:
        self._remove(_unique(key))

    def _remove(self, unique: str) -> None:
        if (job := self._client.peek(tube=self._tube, unique=unique)) is not None:
            self._client.delete_many([job.id])

    def count(self) -> int:
        """Return the number of values in a store that has no waiting readers."""
        stats = self._client.stats(self._tube)
        return 0 if stats is None else stats.delayed

    def values(self, count: int) -> list[bytes]:
        """Return the oldest `count` values of a store that has no waiting readers."""
        first = self._client.peek_next(self._tube, "delayed")
        find = partial(job_calls.find, Search(self._tube))
        # A search scans all tubes, so try to skip the older jobs. If a value has been replaced, the
        # first job to become due may not have the lowest id.
        for after in (first.id - 1 if first else 0, 0):
            values = [_get_value(job) for job in islice(self._client._paginate(find, after), count)]
            if len(values) == count:
                break
        return values

    def clear(self) -> None:
        self._client.clear(self._tube, "delayed")

    def wait(self, key: str, timeout: float | None, is_final: IsFinal = _any_value) -> bytes | None:
        """Return the value as soon as it is final, or None after `timeout`."""
        values = [value for _, value in self.watch([key], timeout, is_final) if is_final(value)]
        return values[0] if values else None

    def watch(
        self,
        keys: Iterable[str],
        timeout: float | None,
        is_final: IsFinal,
        interval: float = _SIGNAL_S,
        on_interval: Callable[[], object] | None = None,
    ) -> Iterator[tuple[str, bytes]]:
        """Yield each key with its value as it changes, until all are final or `timeout` expires.

        A value that is replaced quickly can be skipped. The wait outlasts an outage, and calls
        `on_interval` every `interval` seconds.
        """
        until_s = monotonic() + (inf if timeout is None else timeout)
        interval_s = monotonic() + interval
        # gevent can patch `queue` and `time` after this module is imported.
        changed: queue.SimpleQueue[str] = queue.SimpleQueue()
        waits: dict[str, Callable[[Any], None]] = {}
        seen: dict[str, bytes | None] = dict.fromkeys(keys)
        read_s: dict[str, float] = {}  # the time of the last read that found no change
        for key in seen:
            changed.put(key)
        try:
            while seen:
                if monotonic() >= interval_s:
                    interval_s = monotonic() + interval
                    if on_interval is not None:
                        on_interval()
                try:
                    key = changed.get(timeout=max(0, min(until_s, interval_s) - monotonic()))
                    if (is_repeated := key in waits) and monotonic() >= until_s:
                        return  # each value is read at least once
                    if (
                        pause_s := read_s.pop(key, -inf) + _MIN_SIGNAL_INTERVAL_S - monotonic()
                    ) > 0:
                        time.sleep(pause_s)  # limits the rate of signals for an unchanged value
                    value = self._read_and_wait(key, is_final, changed, waits)
                except queue.Empty:
                    if monotonic() >= until_s:
                        return
                    continue
                except CONNECTION_ERRORS:
                    if self._client.core.is_closed or monotonic() >= until_s:
                        raise
                    changed.put(key)
                    continue
                if is_repeated and value == seen[key]:
                    read_s[key] = monotonic()
                if value is not None and value != seen[key]:
                    seen[key] = value
                    yield key, value
                if value is not None and is_final(value):
                    del seen[key]
        finally:
            for done in waits.values():
                self._client._invoke(self._client.core.cancel_call, done)

    def _read_and_wait(
        self,
        key: str,
        is_final: IsFinal,
        changed: queue.SimpleQueue[str],
        waits: dict[str, Callable[[Any], None]],
    ) -> bytes | None:
        """Return a value. Unless it is final, arrange that its next change is put in `changed`."""
        waits.pop(key, None)
        if (value := self.get(key, raise_if_evicted=True)) is not None and is_final(value):
            return value
        signal = self._client._call(_put(self._tube, _signal(key), b"", _SIGNAL_S))
        if (value := self.get(key, raise_if_evicted=True)) is None or not is_final(value):
            # If the wait fails, the next read reports the cause.
            waits[key] = done = lambda reply: changed.put(key)
            with self._client._lock:
                self._client._start_call(job_calls.wait(signal.id, None), done)
        return value


class AsyncResultStore:
    """The same store for asyncio. See `ResultStore`."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._tube = _to_tube(name)

    async def set(self, key: str, value: bytes, ttl: float | None) -> None:
        await self._client._call(_put(self._tube, _unique(key), value, ttl, replace=True))
        await self._remove(_signal(key))

    async def add(self, key: str, value: bytes, ttl: float | None) -> bool:
        return (await self._client._call(_put(self._tube, _unique(key), value, ttl))).is_new

    async def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return await self._client._call(_read(self._tube, key, raise_if_evicted))

    async def delete(self, key: str) -> None:
        await self._remove(_unique(key))

    async def _remove(self, unique: str) -> None:
        if (job := await self._client.peek(tube=self._tube, unique=unique)) is not None:
            await self._client.delete_many([job.id])

    async def wait(
        self, key: str, timeout: float | None, is_final: IsFinal = _any_value
    ) -> bytes | None:
        until_s = monotonic() + (inf if timeout is None else timeout)
        signal, signal_s = None, -inf
        while (value := await self.get(key, raise_if_evicted=True)) is None or not is_final(value):
            if (left_s := until_s - monotonic()) <= 0:
                return None
            if signal is None:
                await asyncio.sleep(max(0, signal_s + _MIN_SIGNAL_INTERVAL_S - monotonic()))
                signal_s = monotonic()
                signal = await self._client._call(_put(self._tube, _signal(key), b"", _SIGNAL_S))
                continue
            with suppress(TimedOut, NotFound):
                await self._client.wait(signal.id, min(left_s, _SIGNAL_S))
            signal = None
        return value
