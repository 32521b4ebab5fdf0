"""Result records: the keyed items in which frameworks such as Celery store their results.

To a client (`raftd/client/brokers/result_store.py`), a record is a unique job that stays delayed
until it expires. It is stored without the activity, policy record and timers of such a job, which
halves its size. The tube's index of delayed jobs is ordered by the time of expiry.

The records of one chord form a result set, and are evicted together (`containers/result_sets.py`).
The result set belongs to a *store*: the tube `results;NAME` and the tubes `results;NAME;…`. Its
eviction leaves a *tombstone* record in the store. While that exists, new records for the result set
are discarded.

Records remain jobs to clients so that the operations for unique jobs can read them, and so that
large results benefit from body files.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import cast

from raftd.protocol.schema.operations import NewJob
from raftd.protocol.schema.policy import NO_POLICY
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S, find_store, to_tombstone_key
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.containers.result_sets import ResultSet, ResultSetKey
from raftd.server.jobs.model.job import (
    NO_ACTIVITY,
    Job,
    JobState,
    Keeping,
    ResultRecord,
    SessionKey,
    share_number,
)
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.policies import overflow_and_dead_letters
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure

#: The lifetime of a record without a time to live. It is less than the delay of the jobs in which
#: older versions stored results, so records sort before those jobs.
MAX_LIFETIME_MS = RECORD_DELAY_S * 1_000 // 2
#: The time to live of a result link.
_LINK_TTL_MS = 86_400_000


def find(queue: Queue, tube: str, key: str, now_ms: int) -> ResultRecord | None:
    """Return the framework's result that is stored under `key` in `tube`.

    Return None if there is none, it has expired by the log time `now_ms`, or it has been evicted.
    """
    record = queue.result_records.find(tube, key.encode())
    return record if record is not None and record.is_readable(now_ms) else None


def store(
    queue: Queue,
    session: SessionKey | None,
    name: str,
    key: bytes,
    new: NewJob,
    ttl_ms: int,
    keeping: Keeping,
) -> int:
    """Store a framework's result under `key` in the tube `name`, and return its id.

    It replaces any record with that key, and no size limit is checked. `new` has the body.
    `keeping` has the owner, and names the chord that needs the result, if any. A job event (put or
    replaced) is emitted in the name of `session`. The record expires after `ttl_ms` or the tube's
    time to live, whichever is shorter. A value of 0 is ignored; if both are 0, it lasts 50 years.

    A replacement normally takes a new id, because eviction uses ids as ages. If `keeping` names a
    chord or has no owner, the record cannot be evicted individually. It then keeps the old id, so
    that a scan by id finds it only once.
    """
    tube, old = queue.tube(name), queue.result_records.find(name, key)
    is_pinned = keeping.owner is None or keeping.set_name != ""
    if old is not None:
        reservations.dequeue(queue, [old])
        departure = Departure.REPLACED
        if not is_pinned and queue.rules.counts_departures:
            departure = Departure.VALUE_OVERWRITTEN
        placement.remove(queue, [old], departure, old.keeper.owner or "")
    if old is not None and is_pinned:
        id, created_ms = old.id, old.created_ms
    else:
        id = queue.last_id = queue.last_id + 1
        created_ms = queue.now_ms
        if old is not None:  # this ends the waits for its id
            queue.on_job_event(JobEventKind.REPLACED, [old], session)
    if old is None:
        queue.total_jobs += 1
        tube.total_jobs += 1
    lifetimes_ms = (ttl_ms, (tube.policy or NO_POLICY).ttl_ms, MAX_LIFETIME_MS)
    job = placement.to_job(id, tube, new, new.body, created_ms)
    record = _to_record(queue, job, queue.now_ms + min(filter(None, lifetimes_ms)), key, keeping)
    placement.add(queue, record)
    _enqueue(queue, record)
    queue.on_job_event(
        JobEventKind.PUT if old is None else JobEventKind.REPLACED, [record], session
    )
    return id


def convert(queue: Queue, job: Job, expires_ms: int, key: bytes, keeping: Keeping) -> None:
    """Replace a delayed job that holds a framework's result with a smaller result record.

    The record has the same id and body, is stored under `key`, and expires at the log time
    `expires_ms`. `keeping` has its owner, and names the chord that needs it, if any.
    """
    record = _to_record(queue, job, expires_ms, key, keeping)
    reservations.dequeue(queue, [job])
    placement.exchange(queue, job, record)
    _enqueue(queue, record)


def _to_record(
    queue: Queue, job: Job, expires_ms: int, key: bytes, keeping: Keeping
) -> ResultRecord:
    pri, ttr_ms = share_number(job.pri), share_number(job.ttr_ms)
    fields = (pri, job.id, job.tube, ttr_ms, job.body, job.created_ms, NO_ACTIVITY)
    keeper: Keeping | ResultSet = _share(keeping)
    if keeping.set_name:
        set_key = find_store(job.tube.name), keeping.set_name
        keeper = queue.result_sets.get_or_create(set_key, keeping.owner or "")
    return ResultRecord(*fields, JobState.DELAYED, expires_ms, key=key, keeper=keeper)


@lru_cache(256)
def _share(keeping: Keeping) -> Keeping:
    """Return a cached object that equals `keeping`, so that records share it and save memory."""
    return keeping


def _enqueue(queue: Queue, record: ResultRecord) -> None:
    expiry = (record.expires_ms, record.id)
    record.tube.delayed.add(expiry)
    queue.counts.delayed += 1
    queue.result_records.add(record, expiry)


def delete(queue: Queue, tube: str, key: str) -> None:
    """Remove the framework's result under `key` in `tube`, unless it is missing or has expired."""
    if (record := find(queue, tube, key, queue.now_ms)) is not None:
        placement.discard_queued(queue, record, Departure.DELETED)


def expire_next(queue: Queue) -> bool:
    """Remove the framework's result that expired first. Return whether any had expired."""
    first = queue.result_records.expiring.min()
    if first is None or queue.now_ms < first[0]:
        return False
    queue.policies.expired += 1
    placement.discard_queued(queue, queue.jobs[first[1]], Departure.VALUE_EXPIRED)
    return True


def evict(queue: Queue, record: ResultRecord) -> None:
    """Remove a framework's stored result to free space.

    If it is a final result, remember the eviction (`was_evicted`), so that its readers learn that
    it is gone instead of waiting for it. The eviction of an intermediate state, which a later
    record would replace, is not remembered.
    """
    name = record.tube.name
    if record.keeping.is_final:
        id = _to_ending_id(name, record.key)
        queue.tracking.endings.add([id], name, "evicted", record.keeper.owner or "")
    placement.discard_queued(queue, record, Departure.VALUE_EVICTED)


def was_evicted(queue: Queue, tube: str, key: str) -> bool:
    return queue.tracking.endings.find(_to_ending_id(tube, key.encode())) is not None


def _to_ending_id(tube: str, key: bytes) -> int:
    """Return the id under which the table of ended jobs remembers the eviction of a stored result.

    It is a hash of the result's tube and key. It is negative, so that it cannot equal a job's id.
    """
    digest = blake2b(b"%s %s" % (tube.encode(), key), digest_size=8).digest()
    return ~(int.from_bytes(digest) >> 1)


def store_result_links(queue: Queue) -> None:
    """Store a record with the id of each job that has stopped without success in this log entry.

    This applies to jobs that have died, or were buried or removed, and whose put named keys in a
    result tube (`Put.link_keys`). A record with the job's id is stored under each of these keys for
    up to a day. A client that waits for the result can then look up what happened to the job. A key
    is skipped if its tube is full. Afterwards, the list of such jobs is empty.
    """
    due = queue.tracking.link_keys.due
    for id, link_keys in sorted(due.items()):
        new, keeping = NewJob(0, 0, 0, b"%d" % id), Keeping(link_keys.owner, "", False)
        for key in link_keys.all_keys:
            if overflow_and_dead_letters.has_room_in_all(
                queue, {link_keys.tube: (1, len(new.body))}
            ):
                store(queue, None, link_keys.tube, key.encode(), new, _LINK_TTL_MS, keeping)
    due.clear()


# -- dropped result sets ------------------------------------------------------------------------


def store_tombstone(queue: Queue, dropped: ResultSet, resource: str) -> None:
    """Store a record that says that a chord's results were evicted for lack of `resource`.

    This tombstone expires when the newest of those results would have. If it is evicted too, that
    eviction is remembered, so the chord's workers still learn of the loss.
    """
    (tube, name), newest = dropped.key, cast(ResultRecord, queue.jobs[dropped.ids.max() or 0])
    tombstone = NewJob(newest.pri, 0, newest.ttr_ms, resource.encode())
    ttl_ms, keeping = max(1, newest.expires_ms - queue.now_ms), Keeping(dropped.owner)
    store(queue, None, tube, to_tombstone_key(name).encode(), tombstone, ttl_ms, keeping)


def is_dropped(queue: Queue, key: ResultSetKey) -> bool:
    """Return whether a Celery chord's results have been evicted, so that new ones are discarded.

    `key` is the chord's result tube and name. Return True while the evicted results are still being
    removed, or the record of their eviction (the tombstone) exists. Once that has expired or been
    evicted too, return False again.
    """
    tombstone = find(queue, key[0], to_tombstone_key(key[1]), queue.now_ms)
    return tombstone is not None or key in queue.result_sets.dropped
