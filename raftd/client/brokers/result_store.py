"""The store for the results of tasks (docs/frameworks.md: Results).

A value is a job that never becomes ready. Its key is the job's unique key, and it expires with the
job's time to live.

A reader waits for a key's first value at its node, which needs no log entry. To wait for a later
change, or below feature level 9, it puts a second unique job, the signal, reads the value again,
and waits for the end of the signal. A writer stores the value, and then deletes the signal if there
is one. Either the reader sees the value, or the writer sees the signal. If the writer fails between
its two steps, the signal expires.

The cluster evicts the oldest values and signals when it needs their memory, except for pinned
values, which count as part of the queue. A wait for an evicted value raises ResultGone.

A reader also follows the links in `result_links.py`, to learn of a value that will never be stored.

All methods are idempotent. Times are in seconds, and a `ttl` of None means no expiration.
"""

from __future__ import annotations

import asyncio
import queue
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from raftd.client.brokers.batches import BATCH_SIZE, Steps, require, run_steps
from raftd.client.brokers.result_links import Ending, ResultLinks
from raftd.client.brokers.store_names import NEVER_S, to_tube, to_unique
from raftd.client.calls import jobs as job_calls
from raftd.client.calls import puts as put_calls
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.base import Call
from raftd.client.core.pending_requests import ignore
from raftd.client.errors import CONNECTION_ERRORS, NotFound, ResultGone, TimedOut
from raftd.client.results import JobInfo, UniquePutResult
from raftd.schema.search import Search
from raftd.wire.client import JobFound, Waited
from raftd.wire.client import JobInfo as JobMessage

if TYPE_CHECKING:
    from raftd.client import AsyncClient, Client

#: The time to live of a signal, after which its readers read the value again.
_SIGNAL_S = 60
#: Minimum time between a reader's signals for an unchanged value. At the memory limit, a signal can
#: be evicted immediately.
_MIN_SIGNAL_INTERVAL_S = 0.1
#: The first and the longest interval in seconds at which a waiting reader follows links.
_FIRST_SEARCH_S, _MAX_SEARCH_S = 0.05, 2.0
#: Maximum number of links that a waiting reader follows at a time.
_SEARCHED_KEYS = 500
#: A periodic check can read each member of a large chord, which would keep the cluster busy. The
#: pause after a check is therefore a multiple of its duration, up to a limit for outages.
_PAUSE_FACTOR, _MAX_PAUSE_S = 4, 5.0

IsFinal = Callable[[bytes], bool]


def _any_value(value: bytes) -> bool:
    return True


def _plan_check(began_s: float, interval_s: float) -> float:
    """Return the time of the next periodic check, after one that began at `began_s`."""
    now_s = monotonic()
    return now_s + max(interval_s, min(_PAUSE_FACTOR * (now_s - began_s), _MAX_PAUSE_S))


def _signal(key: str) -> str:
    return to_unique(key, "signal")


def _put(
    tube: str,
    unique: str,
    value: bytes,
    ttl: float | None,
    *,
    replace: bool = False,
    is_pinned: bool = False,
) -> Call[UniquePutResult]:
    key = put_calls.check_unique(unique, replace=replace)
    options = put_calls.PutOptions(delay=NEVER_S, ttl=ttl, unique=key, is_pinned=is_pinned)
    return put_calls.put_unique(tube, value, options)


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
                "results sooner, or raise max_memory_bytes (see `raftd docs sizing memory`)"
            )
        return None

    return job_calls.read_unique(tube, to_unique(key), convert)


class ResultStore:
    """The values in the tube `results;NAME`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._tube = to_tube(name)
        self.links = ResultLinks(client, name)

    def set(self, key: str, value: bytes, ttl: float | None, *, is_pinned: bool = False) -> None:
        """Store a value, and wake its readers."""
        self._client._call(
            _put(self._tube, to_unique(key), value, ttl, replace=True, is_pinned=is_pinned)
        )
        self._remove(_signal(key))

    def add(self, key: str, value: bytes, ttl: float | None, *, is_pinned: bool = False) -> bool:
        """Store a value unless the key has one, and return whether it did. No reader is woken."""
        return bool(run_steps(self._client, self.adding(key, value, ttl, is_pinned=is_pinned))[0])

    def adding(
        self, key: str, value: bytes, ttl: float | None, *, is_pinned: bool = False
    ) -> Steps[bool]:
        """Return the steps of `add`."""
        call = _put(self._tube, to_unique(key), value, ttl, is_pinned=is_pinned)
        (put,) = yield from require(call)
        return bool(put.is_new)

    def announcing(self, key: str) -> Steps[None]:
        """Wake the readers of a final value that `add` has stored, and remove its link."""
        uniques = _signal(key), to_unique(key, "link")
        signal, link = yield from require(*(job_calls.peek_unique(self._tube, u) for u in uniques))
        if signal is not None:
            ids = [job.id for job in (signal, link) if job is not None]
            yield from require(*job_calls.delete_many(ids))
        elif link is not None:
            with self._client._lock:
                self._client._start_call(job_calls.delete_many([link.id])[0], ignore)

    def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return self._client._call(_read(self._tube, key, raise_if_evicted))

    def get_many(self, keys: Iterable[str], *, raise_if_evicted: bool = False) -> list[Any]:
        return self._call_all([_read(self._tube, key, raise_if_evicted) for key in keys])

    def _call_all(self, calls: list[Call[Any]]) -> list[Any]:
        return list(run_steps(self._client, require(*calls))[0])

    def delete(self, key: str) -> None:
        self._remove(to_unique(key))

    def find_ending(self, key: str) -> Ending | None:
        return self.links.find_endings(self._client, [key]).get(key)

    def delete_link(self, key: str) -> None:
        self._remove(to_unique(key, "link"))

    def _remove(self, unique: str) -> None:
        if (job := self._client.peek(tube=self._tube, unique=unique)) is not None:
            self._client.delete_many([job.id])

    def create_idempotency_key(self) -> str:
        """Return a new key for a put. The cluster evicts it last while this store has a value."""
        return f"{self._tube}/{uuid4().hex}"

    def count(self) -> int:
        """Return the number of values in a store that has no waiting readers."""
        stats = self._client.stats(self._tube)
        return 0 if stats is None else stats.delayed

    def counting(self, other: ResultStore, *keys: str) -> Steps[tuple[int, list[bytes | None]]]:
        """Return `count()` and the values of `keys` in the store `other`, in one step."""
        reads = [_read(other._tube, key, False) for key in keys]
        stats, *values = yield from require(tube_calls.stats(self._tube), *reads)
        return 0 if stats is None else stats.delayed, values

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

    def wait(
        self, key: str, timeout: float | None, is_final: IsFinal = _any_value
    ) -> bytes | Ending | None:
        """Wait for the final value or the ending, and return it. Return None after `timeout`."""
        for _, value in self.watch([key], timeout, is_final):
            if isinstance(value, Ending) or is_final(value):
                return value
        return None

    def watch(
        self,
        keys: Iterable[str],
        timeout: float | None,
        is_final: IsFinal,
        interval: float = _SIGNAL_S,
        on_interval: Callable[[], object] | None = None,
    ) -> Iterator[tuple[str, bytes | Ending]]:
        """Yield each key with its value as it changes, until all are final or `timeout` expires.

        An ending is final. A value that is replaced quickly can be skipped. The wait outlasts an
        outage, and calls `on_interval` every `interval` seconds.
        """
        until_s = monotonic() + (inf if timeout is None else timeout)
        interval_s = monotonic() + interval
        watch = _Watch(self, keys, is_final, until_s)
        try:
            # Values that are already final are returned even after the timeout.
            while watch.values and not (watch.is_waiting and monotonic() >= until_s):
                if monotonic() >= interval_s:
                    began_s = monotonic()
                    if on_interval is not None:
                        on_interval()
                    interval_s = _plan_check(began_s, interval)
                try:
                    yield from watch.step(min(until_s, interval_s))
                except CONNECTION_ERRORS:
                    if self._client.core.is_closed or monotonic() >= until_s:
                        raise
        finally:
            watch.close()


class _Watch:
    """The keys that a reader waits for. A key is unread, needs a signal, or has a wait."""

    def __init__(
        self, store: ResultStore, keys: Iterable[str], is_final: IsFinal, until_s: float
    ) -> None:
        self._store, self._client = store, store._client
        self._is_final = is_final
        self._until_s = until_s
        #: The last value of each key that is not final yet.
        self.values: dict[str, bytes | None] = dict.fromkeys(keys)
        self._unread = deque(self.values)
        self._new = set(self.values)  # the keys that have not been read
        self._unsignalled: deque[str] = deque()
        self._waits: dict[str, Callable[[Any], None]] = {}
        self._changed = self._client._new_queue()  # the keys whose waits have ended, with values
        self._signal_s: dict[str, float] = {}  # the time of the last signal for an unchanged value
        self._search_interval_s = _FIRST_SEARCH_S
        self._search_s = monotonic() + _FIRST_SEARCH_S

    @property
    def is_waiting(self) -> bool:
        """Whether a value was not final when it was last read."""
        return bool(self._unsignalled or self._waits)

    def step(self, until_s: float) -> list[tuple[str, bytes | Ending]]:
        """Process one batch of keys, or wait for a change until `until_s`. Return the changes."""
        is_idle = not (self._unread or self._unsignalled)
        changes: list[tuple[str, bytes | Ending]] = []
        with suppress(queue.Empty):
            wait_s = max(0, min(until_s, self._search_s) - monotonic()) if is_idle else 0
            while True:
                key, value = self._changed.get(timeout=wait_s)
                if self._waits.pop(key, None) and not self._accept(key, value, changes):
                    self._unread.append(key)
                wait_s = 0
        if changes:
            return changes
        if self._unread:
            return self._read(self._unread, needs_signals=False)
        if self._unsignalled:
            return self._read(self._unsignalled, needs_signals=True)
        return self._search() if self._search_s <= monotonic() < self._until_s else []

    def _read(self, source: deque[str], needs_signals: bool) -> list[tuple[str, bytes | Ending]]:
        keys = list(islice(source, BATCH_SIZE))
        signals = self._put_signals(keys) if needs_signals else {}
        changes: list[tuple[str, bytes | Ending]] = []
        for key, value in zip(keys, self._store.get_many(keys, raise_if_evicted=True), strict=True):
            source.popleft()
            is_new = key in self._new
            self._new.discard(key)
            if self._accept(key, value, changes):
                continue
            if needs_signals:
                self._start_wait(key, job_calls.wait(signals[key].id, None))
            elif is_new and value is None:
                self._start_wait(key, job_calls.wait_for_value(self._store._tube, to_unique(key)))
            else:
                self._unsignalled.append(key)
        return changes

    def _accept(
        self, key: str, value: bytes | None, changes: list[tuple[str, bytes | Ending]]
    ) -> bool:
        """Add a value to `changes` if it has changed. Return whether it is final."""
        if value is None:
            return False
        if value != self.values[key]:
            self.values[key] = value
            self._signal_s.pop(key, None)
            changes.append((key, value))
        if is_final := self._is_final(value):
            del self.values[key]
        return is_final

    def _put_signals(self, keys: list[str]) -> dict[str, UniquePutResult]:
        last_s = max(self._signal_s.get(key, -inf) for key in keys)
        if (pause_s := last_s + _MIN_SIGNAL_INTERVAL_S - monotonic()) > 0:
            time.sleep(pause_s)  # limits the rate of signals for an unchanged value
        self._signal_s |= dict.fromkeys(keys, monotonic())
        calls = [_put(self._store._tube, _signal(key), b"", _SIGNAL_S) for key in keys]
        return dict(zip(keys, self._store._call_all(calls), strict=True))

    def _start_wait(self, key: str, wait: Call[Any]) -> None:
        def done(reply: object) -> None:
            # Without a value, a read follows, which also reports the cause if the wait has failed.
            self._changed.put((key, reply.result if isinstance(reply, Waited) else None))

        self._waits[key] = done
        with self._client._lock:
            self._client._start_call(wait, done)

    def _search(self) -> list[tuple[str, bytes | Ending]]:
        """Follow the links of the keys that have waited longest for this."""
        keys, began_s = list(islice(self.values, _SEARCHED_KEYS)), monotonic()
        endings: dict[str, Ending] = {}
        with suppress(*CONNECTION_ERRORS):
            endings = self._store.links.find_endings(self._client, keys, self._until_s)
        self._search_interval_s = min(2 * self._search_interval_s, _MAX_SEARCH_S)
        self._search_s = _plan_check(began_s, self._search_interval_s)
        for key in keys:
            value = self.values.pop(key)
            if key in endings:
                self._cancel(self._waits.pop(key))
            else:
                self.values[key] = value
        return list(endings.items())

    def _cancel(self, done: Callable[[Any], None]) -> None:
        self._client._invoke(self._client.core.cancel_call, done)

    def close(self) -> None:
        for done in self._waits.values():
            self._cancel(done)


class AsyncResultStore:
    """The same store for asyncio. See `ResultStore`."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._tube = to_tube(name)
        self.links = ResultLinks(client, name)

    async def find_ending(self, key: str) -> Ending | None:
        return await self.links.find_ending_async(self._client, key)

    async def set(self, key: str, value: bytes, ttl: float | None) -> None:
        await self._client._call(_put(self._tube, to_unique(key), value, ttl, replace=True))
        await self._remove(_signal(key))

    async def add(self, key: str, value: bytes, ttl: float | None) -> bool:
        return (await self._client._call(_put(self._tube, to_unique(key), value, ttl))).is_new

    async def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return await self._client._call(_read(self._tube, key, raise_if_evicted))

    async def delete(self, key: str) -> None:
        await self._remove(to_unique(key))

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
