"""The values in which the frameworks store results (`raftd/client/brokers/result_store.py`).

To a client, a value is a unique job that stays delayed until it expires. It is stored without the
activity, policy record and timers of such a job, which halves its size. The tube's index of delayed
jobs is ordered by the time of expiry.
"""

from __future__ import annotations

from hashlib import blake2b

from raftd.jobs import placement, reservations
from raftd.jobs.model.job import NO_ACTIVITY, Job, JobState, SessionKey, Value, share_number
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.policies import removal
from raftd.jobs.state import Queue
from raftd.jobs.tracking.departures import Departure
from raftd.schema.levels import DEPARTURES_LEVEL
from raftd.schema.operations import Put
from raftd.schema.policy import NO_POLICY
from raftd.schema.tube_purposes import RESULT_TUBE_PREFIX, VALUE_DELAY_S, is_needed_by_chord

_DELAY_MS = VALUE_DELAY_S * 1_000
#: The lifetime of a value without a time to live. Values therefore sort before unconverted jobs.
_MAX_LIFETIME_MS = _DELAY_MS // 2


def is_value(put: Put) -> bool:
    """Return whether a put with a unique key stores a value."""
    return put.tube.startswith(RESULT_TUBE_PREFIX) and put.jobs[0].delay_ms >= _DELAY_MS


def is_pinned(put: Put, key: str) -> bool:
    if put.is_pinned is not None:
        return put.is_pinned
    return is_needed_by_chord(put.tube, key, len(put.jobs[0].body))


def find(queue: Queue, tube: str, key: str, now_ms: int) -> Value | None:
    """Return a value unless it has expired."""
    value = queue.values.find(tube, key.encode())
    return value if value is not None and now_ms < value.expires_ms else None


def store(queue: Queue, session: SessionKey, put: Put, key: bytes, owner: str | None) -> int:
    """Store a value in place of any value with its key, and return its id.

    An evictable value takes a new id, which records its age. A pinned value keeps its id, so that a
    search finds each member of a chord once.
    """
    tube, old = queue.tube(put.tube), queue.values.find(put.tube, key)
    if old is not None:
        reservations.dequeue(queue, old)
        departure = Departure.REPLACED
        if owner is not None and queue.level >= DEPARTURES_LEVEL:
            departure = Departure.VALUE_OVERWRITTEN
        placement.remove(queue, old, departure, old.owner or "")
    if old is not None and owner is None:
        id, created_ms = old.id, old.created_ms
    else:
        id = queue.last_id = queue.last_id + 1
        created_ms = queue.now_ms
        if old is not None:  # this ends the waits for its id
            queue.on_job_event(JobEventKind.REPLACED, old, session)
    if old is None:
        queue.total_jobs += 1
        tube.total_jobs += 1
    lifetimes_ms = (put.ttl_ms, (tube.policy or NO_POLICY).ttl_ms, _MAX_LIFETIME_MS)
    job = placement.to_job(id, tube, put.jobs[0], put.jobs[0].body, created_ms)
    value = _to_value(job, queue.now_ms + min(filter(None, lifetimes_ms)), key, owner)
    placement.add(queue, value)
    _enqueue(queue, value)
    queue.on_job_event(JobEventKind.PUT if old is None else JobEventKind.REPLACED, value, session)
    return id


def convert(queue: Queue, job: Job, expires_ms: int, key: bytes, owner: str | None) -> None:
    """Replace a delayed job with a value that has the same id and body."""
    value = _to_value(job, expires_ms, key, owner)
    reservations.dequeue(queue, job)
    placement.exchange(queue, job, value)
    _enqueue(queue, value)


def _to_value(job: Job, expires_ms: int, key: bytes, owner: str | None) -> Value:
    pri, ttr_ms = share_number(job.pri), share_number(job.ttr_ms)
    fields = (pri, job.id, job.tube, ttr_ms, job.body, job.created_ms, NO_ACTIVITY)
    return Value(*fields, JobState.DELAYED, expires_ms, key=key, owner=owner)


def _enqueue(queue: Queue, value: Value) -> None:
    expiry = (value.expires_ms, value.id)
    value.tube.delayed.add(expiry)
    queue.counts.delayed += 1
    queue.values.add(value, expiry)


def expire(queue: Queue, value: Job) -> None:
    queue.policies.expired += 1
    _discard(queue, value, Departure.VALUE_EXPIRED)


def evict(queue: Queue, value: Value) -> None:
    """Remove a value early, and record that, so that its readers need not wait for it."""
    name = value.tube.name
    queue.tracking.endings.add(_to_ending_id(name, value.key), name, "evicted", value.owner or "")
    _discard(queue, value, Departure.VALUE_EVICTED)


def was_evicted(queue: Queue, tube: str, key: str) -> bool:
    return queue.tracking.endings.find(_to_ending_id(tube, key.encode())) is not None


def _to_ending_id(tube: str, key: bytes) -> int:
    """Return a hash that is negative, and therefore differs from all job ids."""
    digest = blake2b(b"%s %s" % (tube.encode(), key), digest_size=8).digest()
    return ~(int.from_bytes(digest) >> 1)


def _discard(queue: Queue, value: Job, departure: Departure) -> None:
    reservations.dequeue(queue, value)
    removal.discard(queue, value, departure)
    queue.drop_if_unused(value.tube)


# -- values from before feature level 9 ---------------------------------------------------------


def start_conversion(queue: Queue) -> None:
    names = (name for name in queue.tubes if name.startswith(RESULT_TUBE_PREFIX))
    queue.values.unconverted = sorted(names)


def convert_next(queue: Queue) -> None:
    """Convert the last delayed job of an unconverted tube, or finish that tube."""
    name = queue.values.unconverted[-1]
    last = queue.tubes[name].delayed.max() if name in queue.tubes else None
    if last is not None:
        job = queue.jobs[last[1]]
        record = queue.policy_record(job)
        key = record.unique.encode()
        is_convertible = job.activity.delay_ms >= _DELAY_MS and not job.is_waiting
        if key and is_convertible and queue.values.find(name, key) is None:
            owner = None if is_needed_by_chord(name, record.unique, len(job.body)) else ""
            convert(queue, job, record.expires_ms or queue.now_ms + _MAX_LIFETIME_MS, key, owner)
            return
    queue.values.unconverted.pop()
