"""Puts with a unique key: duplicates, and replacing and debouncing a job."""

from msgspec.structs import replace

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.capacity import admission, depths
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure
from raftd.server.jobs.workflows import groups


def put_duplicate(
    queue: Queue, session: AnySession, put: o.Put, holder: int, cost: Cost
) -> r.OperationReply:
    """Return the id of the job that has the put's unique key. Only an idempotency key is stored."""
    rejection: Rejection | None = None
    if not queue.rules.charges_only_new_jobs:  # the quota counts a duplicate like any other put
        rejection = admission.admit_put(queue, session, replace(cost, growth={}))
    elif queue.rules.enforces_limits and put.key:
        key_cost = Cost(jobs=1, other_bytes=text_bytes(put.key))
        rejection = admission.admit_put(queue, session, key_cost, claim=False)  # it needs no space
    return rejection or r.InsertedMany(holder, 1, True)


def put_replacing(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, old: Job | None, cost: Cost
) -> r.OperationReply:
    """Put a job in place of `old`, the job with its unique key.

    A job that is reserved or must clean up passes its key to the new job, which waits for its end.
    """
    is_queued = old is not None and old.state is not JobState.RESERVED
    if old is not None and is_queued and not placement.cleans_up_if_replaced(queue, old):
        return _replace(queue, session, put, unique, old, cost)
    if rejection := admission.admit_put(queue, session, cost, put.is_follow_up, put.running_job):
        return rejection
    depths.record(queue, cost, queue.last_id + 1)
    tube, new = queue.tube(put.tube), _limit_delay(put.jobs[0], unique, 0)
    if is_queued:  # the admission can have evicted it
        old = unique_keys.find_unique_job(queue, put.tube, unique.key)
    if old is not None:
        unique_keys.free_unique_key(queue, old)
        queue.workflows.replacements[old.id] = queue.last_id + 1
    id = placement.insert(queue, tube, new, [new.body], [session.key], put, old is not None)
    if old is not None and is_queued:
        placement.cancel(queue, old)
    return r.InsertedMany(id, 1, False)


def _replace(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, old: Job, cost: Cost
) -> r.OperationReply:
    """Replace a queued job with a new one that has the same id and age. No job is evicted.

    The new job is another object, so that a body file never receives the wrong body for it.
    """
    tube, new = old.tube, _limit_delay(put.jobs[0], unique, queue.now_ms - old.created_ms)
    growth_bytes = len(new.body) - len(old.body)
    if growth_bytes > 0 and 0 < (tube.policy or NO_POLICY).max_bytes < tube.bytes + growth_bytes:
        return r.TubeFull()
    cost.remove_job(queue, old)
    cost.growth = {}
    if rejection := admission.admit_put(queue, session, cost, put.is_follow_up, put.running_job):
        return rejection
    is_waiting = old.is_waiting
    job = placement.to_job(old.id, tube, new, new.body, old.created_ms)
    rows = queue.side_tables.to_rows(put)
    reservations.dequeue(queue, [old])
    group = put.group or groups.find_default_name(queue, tube)
    with groups.keep_place(queue, old, group, not new.delay_ms and not put.is_buried):
        placement.remove(queue, [old], Departure.REPLACED)
    depths.record(queue, cost, job.id)
    placement.place(queue, job, JobEventKind.REPLACED, session.key, put, rows, is_waiting)
    return r.InsertedMany(job.id, 1, True)


def _limit_delay(new: o.NewJob, unique: o.Unique, age_ms: int) -> o.NewJob:
    if not unique.max_delay_ms:
        return new
    return replace(new, delay_ms=min(new.delay_ms, max(0, unique.max_delay_ms - age_ms)))
