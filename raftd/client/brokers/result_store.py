"""The store for the results of tasks (docs/reference/framework-behavior.md: Results).

Each value is stored as a *result record*, a job that never becomes ready. Its key is the job's
unique key, and it expires with the job's time to live. A reader waits for a value, or for its next
change, at its node, which needs no log entry.

The cluster evicts the oldest records when it needs their space. A wait for an evicted final value
raises ResultGone. The members of a result set are instead dropped together, which leaves a
*tombstone*.

A reader also follows the links in `result_links.py`, to learn of a value that will never be stored.

All methods are idempotent. Times are in seconds, and a `ttl` of None means no expiration.
"""

import asyncio
import queue
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from time import monotonic
from typing import Unpack
from uuid import uuid4

from raftd.client import internal
from raftd.client.brokers.batches import (
    BATCH_SIZE,
    Steps,
    call_all,
    require,
    run_steps,
    run_steps_async,
)
from raftd.client.brokers.result_links import Ending, ResultLinks
from raftd.client.brokers.store_names import to_tube
from raftd.client.calls import jobs as job_calls
from raftd.client.calls import result_records as record_calls
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.base import Call
from raftd.client.calls.result_records import RecordOptions
from raftd.client.core.pending_requests import Done
from raftd.client.errors import CONNECTION_ERRORS, RaftdError, ResultGone, TimedOut
from raftd.client.results import JobInfo
from raftd.protocol.schema.replies import ResultRecordStored
from raftd.protocol.schema.search import Search
from raftd.protocol.schema.tube_purposes import (
    describe_dropped_set,
    find_store,
    to_tombstone_key,
    to_unique,
)
from raftd.protocol.wire.client import JobFound, Waited
from raftd.protocol.wire.client import JobInfo as JobMessage
lazy from raftd.client import AsyncClient, Client

#: Seconds between the reads of an unchanged value for which the cluster does not hold a wait.
_POLL_S = 0.2
#: The first and the longest interval in seconds at which a waiting reader follows links.
_FIRST_SEARCH_S, _MAX_SEARCH_S = 0.05, 2.0
#: Maximum number of links that a waiting reader follows at a time.
_SEARCHED_KEYS = 500
#: A periodic check can read each member of a large chord, which would keep the cluster busy. The
#: pause after a check is therefore a multiple of its duration, up to a limit for outages.
_PAUSE_FACTOR, _MAX_PAUSE_S = 4, 5.0

#: The replacement for a tombstone that has itself been evicted.
EVICTED_TOMBSTONE = ""

IsFinal = Callable[[bytes], bool]
#: A key with its new value, or with the reason why it will have none.
Change = tuple[str, bytes | Ending]


def _any_value(value: bytes) -> bool:
    return True


def _plan_check(began_s: float, interval_s: float) -> float:
    """Return the time of the next periodic check, after one that began at `began_s`."""
    now_s = monotonic()
    return now_s + max(interval_s, min(_PAUSE_FACTOR * (now_s - began_s), _MAX_PAUSE_S))


def _setting(
    tube: str,
    key: str,
    value: bytes,
    ttl: float | None,
    if_absent: bool = False,
    **options: Unpack[RecordOptions],
) -> Steps[bool]:
    """Store a result record with the given `options`, and return whether the key had none."""
    call = record_calls.store_result_record(
        tube, to_unique(key), value, ttl, if_absent=if_absent, **options
    )
    (reply,) = yield from require(call)
    return reply.is_new if isinstance(reply, ResultRecordStored) else not reply.is_repeat


def _removing(tube: str, *uniques: str) -> Steps[None]:
    jobs = yield from require(*(job_calls.peek_unique(tube, unique) for unique in uniques))
    if ids := [job.id for job in jobs if job is not None]:
        yield from require(*job_calls.delete_many(ids))


def _get_value(job: JobInfo | JobMessage) -> bytes:
    if job.is_damaged:
        raise ResultGone(f"the result {job.unique!r} is gone: {job.error}")
    return job.body


def _find_job(key: str, reply: JobFound) -> JobMessage | None:
    if reply.job is None and reply.is_evicted:
        raise ResultGone(
            f"the result {key!r} is gone: the cluster has evicted it to free memory or disk space; "
            "read results sooner, or raise the limits (see `raftd docs sizing limits`)"
        )
    return reply.job


def _read(tube: str, key: str, raise_if_evicted: bool) -> Call[bytes | None]:
    def convert(reply: JobFound) -> bytes | None:
        job = _find_job(key, reply) if raise_if_evicted else reply.job
        return None if job is None else _get_value(job)

    return job_calls.read_unique(tube, to_unique(key), convert)


def _to_tombstone(reply: JobFound) -> str | None:
    if reply.job is None:
        return EVICTED_TOMBSTONE if reply.is_evicted else None
    return reply.job.body.decode(errors="replace")


def describe_tombstone(reader: str, tombstone: str) -> str:
    """Return the error for the `reader` of a result set that has been dropped."""
    return describe_dropped_set(f"the results of {reader}", tombstone)


class ResultStore:
    """The values in the tube `results;NAME`.

    The methods that end in "ing" return steps, and `read` and its relatives return calls, so that
    callers can share round trips with `run` and `call_all`. `timeout_s` replaces the client's
    timeout for each request.
    """

    def __init__(self, client: Client, name: str, timeout_s: float | None = None) -> None:
        self._client = client
        self.timeout_s = timeout_s
        self._tube = to_tube(name)
        #: The tube that has the tombstones of this store's result sets.
        self.tombstone_tube = find_store(self._tube)
        self.links = ResultLinks(client, name, timeout_s)

    def run[T](self, *procedures: Steps[T], until_s: float = inf) -> list[T]:
        return run_steps(self._client, *procedures, until_s=until_s, timeout_s=self.timeout_s)

    def _call[T](self, call: Call[T]) -> T:
        return internal.call(self._client, call, self.timeout_s)

    def set(
        self, key: str, value: bytes, ttl: float | None, **options: Unpack[RecordOptions]
    ) -> None:
        self.run(_setting(self._tube, key, value, ttl, **options))

    def add(
        self, key: str, value: bytes, ttl: float | None, **options: Unpack[RecordOptions]
    ) -> bool:
        """Store a value unless the key has one, and return whether it had none."""
        return self.run(self.adding(key, value, ttl, **options))[0]

    def adding(
        self, key: str, value: bytes, ttl: float | None, **options: Unpack[RecordOptions]
    ) -> Steps[bool]:
        return _setting(self._tube, key, value, ttl, if_absent=True, **options)

    def set_unless(
        self,
        key: str,
        value: bytes,
        ttl: float | None,
        must_stay: Callable[[bytes], bool],
        **options: Unpack[RecordOptions],
    ) -> bool:
        """Store a value unless the key has one that must stay. Return whether it was stored.

        This is a compare-and-set, because each write gives the key a new id.
        """
        while True:
            old = self._call(job_calls.peek_unique(self._tube, to_unique(key)))
            if old is not None and not old.is_damaged and must_stay(old.body):
                return False
            options["replaces_id"] = old.id if old else 0
            if self.add(key, value, ttl, **options):
                return True

    def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return self._call(_read(self._tube, key, raise_if_evicted))

    def get_many(
        self, keys: Iterable[str], *, raise_if_evicted: bool = False
    ) -> list[bytes | None]:
        return self.call_all(*(_read(self._tube, key, raise_if_evicted) for key in keys))

    def call_all[T](self, *calls: Call[T]) -> list[T]:
        return self.run(require(*calls))[0]

    def read(self, key: str) -> Call[bytes | None]:
        return _read(self._tube, key, False)

    def read_tombstone(self, set_name: str) -> Call[str | None]:
        """Read the resource that a dropped result set lacked, or else `EVICTED_TOMBSTONE`."""
        return job_calls.read_unique(self.tombstone_tube, to_tombstone_key(set_name), _to_tombstone)

    def read_count(self) -> Call[int]:
        """Read the number of values in a store that has no links."""
        call = tube_calls.stats(self._tube)
        return Call(
            call.operation,
            call.reply_type,
            lambda reply: getattr(call.convert(reply), "delayed", 0),
        )

    def delete(self, key: str) -> None:
        """Remove a value and its link."""
        self.run(self.deleting(key))

    def deleting(self, *keys: str) -> Steps[None]:
        uniques = (to_unique(key, kind) for key in keys for kind in ("value", "link"))
        return _removing(self._tube, *uniques)

    def deleting_tombstone(self, set_name: str) -> Steps[None]:
        return _removing(self.tombstone_tube, to_tombstone_key(set_name))

    def find_ending(self, key: str) -> Ending | None:
        return self.find_endings([key]).get(key)

    def find_endings(self, keys: list[str], until_s: float = inf) -> dict[str, Ending]:
        return self.run(self.links.searching(keys), until_s=until_s)[0]

    def create_idempotency_key(self) -> str:
        """Return a new key for a put. The cluster evicts it last while this store has a value."""
        return f"{self._tube}/{uuid4().hex}"

    def values(self, count: int) -> list[bytes]:
        """Return the oldest `count` values of a store that has no links."""
        first = self._call(job_calls.peek_next(self._tube, "delayed"))
        # A search scans all tubes, so try to skip the older jobs. If a value has been replaced, the
        # first job to become due may not have the lowest id.
        for after in (first.id - 1 if first else 0, 0):
            jobs = internal.search(self._client, Search(self._tube), after, self.timeout_s)
            values = list(map(_get_value, islice(jobs, count)))
            if len(values) == count:
                break
        return values

    def clearing(self) -> Steps[None]:
        after: int | None = 0
        while after is not None:
            (step,) = yield from require(tube_calls.clear(self._tube, "delayed", after))
            after = step.after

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
        interval: float = inf,
        on_interval: Callable[[], object] | None = None,
    ) -> Iterator[Change]:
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
                    if internal.is_closed(self._client) or monotonic() >= until_s:
                        raise
        finally:
            watch.close()


class _Watch:
    """The keys that a reader waits for. A key is unread, is paused, or has a wait."""

    def __init__(
        self, store: ResultStore, keys: Iterable[str], is_final: IsFinal, until_s: float
    ) -> None:
        self._store, self._client = store, store._client
        self._is_final = is_final
        self._until_s = until_s
        #: The last value of each key that is not final yet.
        self.values: dict[str, bytes | None] = dict.fromkeys(keys)
        self._unread = deque(self.values)
        self._starts_with_wait = len(self.values) == 1
        #: The id of each value when it was last read, or 0 if the key had none.
        self._ids: dict[str, int] = {}
        self._paused: list[str] = []  # the keys whose waits have ended without a change
        self._resume_s = inf
        self._waits: dict[str, Done] = {}
        #: The keys whose waits have ended, with their values.
        self._changed: queue.SimpleQueue[tuple[str, bytes | None]] = internal.create_queue(
            self._client
        )
        self._search_interval_s = _FIRST_SEARCH_S
        self._search_s = monotonic() + _FIRST_SEARCH_S

    @property
    def is_waiting(self) -> bool:
        """Whether a value was not final when it was last read."""
        return bool(self._paused or self._waits)

    def step(self, until_s: float) -> list[Change]:
        """Process one batch of keys, or wait for a change until `until_s`. Return the changes."""
        changes: list[Change] = []
        with suppress(queue.Empty):
            next_s = min(until_s, self._search_s, self._resume_s)
            wait_s = 0 if self._unread else max(0, next_s - monotonic())
            while True:
                key, value = self._changed.get(timeout=wait_s)
                if self._waits.pop(key, None) and not self._accept(key, value, changes):
                    self._unread.append(key)
                wait_s = 0
        if changes:
            return changes
        if self._unread:
            return self._wait_briefly() if self._starts_with_wait else self._read()
        if self._resume_s <= monotonic():
            paused, self._paused, self._resume_s = self._paused, [], inf
            for key in filter(self.values.__contains__, paused):
                self._start_wait(key)
        return self._search() if self._search_s <= monotonic() < self._until_s else []

    def _wait_briefly(self) -> list[Change]:
        """Wait for a lone key before reading it, so that a short task costs only one request."""
        self._starts_with_wait, key = False, self._unread[0]
        until_s = min(self._until_s, self._search_s)
        wait_s = max(0, until_s - monotonic())
        wait = record_calls.wait_for_record(self._store._tube, to_unique(key), wait_s=wait_s)
        changes: list[Change] = []
        with suppress(TimedOut):  # the read reports an outage, within the store's timeout
            (reply,) = call_all(self._client, [wait], until_s)
            if isinstance(reply, Waited) and self._accept(key, reply.result, changes):
                self._unread.clear()
        return changes

    def _read(self) -> list[Change]:
        keys, tube = list(islice(self._unread, BATCH_SIZE)), self._store._tube
        reads = [job_calls.read_unique(tube, to_unique(k), partial(_find_job, k)) for k in keys]
        changes: list[Change] = []
        for key, job in zip(keys, self._store.call_all(*reads), strict=True):
            self._unread.popleft()
            if self._accept(key, _get_value(job) if job else None, changes):
                continue
            last_id, self._ids[key] = self._ids.get(key), job.id if job else 0
            if self._ids[key] != last_id:
                self._start_wait(key)
            else:
                self._paused.append(key)
                self._resume_s = min(self._resume_s, monotonic() + _POLL_S)
        return changes

    def _accept(self, key: str, value: bytes | None, changes: list[Change]) -> bool:
        """Add a value to `changes` if it has changed. Return whether it is final."""
        if value is None:
            return False
        if value != self.values[key]:
            self.values[key] = value
            changes.append((key, value))
        if is_final := self._is_final(value):
            del self.values[key]
        return is_final

    def _start_wait(self, key: str) -> None:
        def done(reply: object) -> None:
            # Without a value, a read follows, which also reports the cause if the wait has failed.
            self._changed.put((key, reply.result if isinstance(reply, Waited) else None))

        self._waits[key] = done
        wait = record_calls.wait_for_record(self._store._tube, to_unique(key), self._ids[key])
        wait = internal.with_timeout(self._client, wait, self._store.timeout_s)
        internal.submit_all(self._client, [(wait, done)])

    def _search(self) -> list[Change]:
        """Follow the links of the keys that have waited longest for this."""
        keys, began_s = list(islice(self.values, _SEARCHED_KEYS)), monotonic()
        endings: dict[str, Ending] = {}
        with suppress(*CONNECTION_ERRORS):
            endings = self._store.find_endings(keys, self._until_s)
        self._search_interval_s = min(2 * self._search_interval_s, _MAX_SEARCH_S)
        self._search_s = _plan_check(began_s, self._search_interval_s)
        for key in keys:
            value = self.values.pop(key)
            if key not in endings:
                self.values[key] = value
            elif key in self._waits:
                internal.cancel(self._client, self._waits.pop(key))
        return list(endings.items())

    def close(self) -> None:
        for done in self._waits.values():
            internal.cancel(self._client, done)


class AsyncResultStore:
    """The part of `ResultStore` that Taskiq needs, for asyncio."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._tube = to_tube(name)
        self.links = ResultLinks(client, name)

    async def find_ending(self, key: str) -> Ending | None:
        return (await run_steps_async(self._client, self.links.searching([key]))).get(key)

    async def set(self, key: str, value: bytes, ttl: float | None) -> None:
        await run_steps_async(self._client, _setting(self._tube, key, value, ttl))

    async def get(self, key: str, *, raise_if_evicted: bool = False) -> bytes | None:
        return await internal.call_async(self._client, _read(self._tube, key, raise_if_evicted))

    async def wait(self, key: str) -> None:
        """Return as soon as the key has a value. Only the caller's own reads report problems."""
        call = record_calls.wait_for_record(self._tube, to_unique(key))
        while True:
            with suppress(RaftdError):
                if (await internal.call_async(self._client, call)).outcome == "done":
                    return
            await asyncio.sleep(_POLL_S)
