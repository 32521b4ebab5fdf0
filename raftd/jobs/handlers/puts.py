"""Operations that create jobs: puts, replacing a job, and finishing a job with its successors."""

from __future__ import annotations

from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from raftd.jobs import placement, reservations
from raftd.jobs.auth import permissions
from raftd.jobs.auth.permissions import Refusal
from raftd.jobs.containers.idempotency_keys import KeyUse
from raftd.jobs.handlers import job_operations, parents
from raftd.jobs.model import AnySession, ConnectionSession, Job, JobEventKind, JobState, Tube
from raftd.jobs.policies import enforcement, records
from raftd.jobs.state import Queue
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.policy import NO_POLICY

_TEMPLATE, _BODY = attrgetter("pri", "delay_ms", "ttr_ms"), attrgetter("body")


def put_job(queue: Queue, session: ConnectionSession, put: c.Put) -> r.PutReply:
    size_bytes = len(put.body)
    if size_bytes > queue.settings.max_job_size:
        return r.JobTooBig()
    if queue.is_disk_space_low or queue.low_memory.is_low:
        return r.OutOfMemory()
    if queue.access.is_enabled and not permissions.admit_put(queue, session, 1, size_bytes):
        return r.OverQuota()
    tube = queue.tube(put.tube) if put.tube else session.used
    if tube.policy is not None and not enforcement.make_room(queue, tube, 1, size_bytes):
        return r.TubeFull()
    if queue.access.is_enabled:
        permissions.jobs_created(queue, session, 1, size_bytes)
    return r.Inserted(placement.insert(queue, tube, put, (put.body,), (session.key,)))


def put_jobs(queue: Queue, session: AnySession, put: o.Put | c.PutMany) -> r.OperationReply:
    now_ms = queue.now_ms
    key = put.key and queue.access.scope_key(session.login, put.key, now_ms)
    if key and (repeated := queue.keys.reply(key, put.fingerprint, now_ms)):
        return repeated
    if isinstance(put, c.PutMany):
        if put.only_topic and put.tube not in queue.declarations:
            return r.NotFound()
        put = o.Put(put.tube, put.jobs, put.key, put.fingerprint)
    reply = _put_new(queue, session, put)
    if key and type(reply) is r.InsertedMany:
        queue.keys.remember(key, KeyUse(now_ms, put.fingerprint, reply.first, reply.count))
    return reply


def _put_new(queue: Queue, session: AnySession, put: o.Put) -> r.OperationReply:
    """Apply a put that does not repeat an idempotency key."""
    names = put.tubes
    if put.only_existing and not (names := tuple(name for name in names if name in queue.tubes)):
        return r.NotFound()
    if put.parent and (refusal := _check_parent(queue, session, put.parent)):
        return refusal
    sizes = list(map(len, map(_BODY, put.jobs)))
    if sizes and max(sizes) > queue.settings.max_job_size:
        return r.JobTooBig()
    if queue.is_disk_space_low or queue.low_memory.is_low:
        return r.OutOfMemory()
    count, size_bytes = len(put.jobs) * len(names), sum(sizes)
    queue.charge_to_batch(count * queue.costs.job)
    if not permissions.admit_put(queue, session, count, size_bytes * len(names)):
        return r.OverQuota()
    if put.unique is not None:
        existing = records.find_unique_job(queue, put.tube, put.unique.key)
        if put.unique.replaces:
            return _put_replacing(queue, session, put, put.unique, existing)
        if existing is not None:
            return r.InsertedMany(existing.id, 1, True)
    if queue.policies.tubes and not enforcement.make_room_in_all(
        queue, dict.fromkeys(names, (len(put.jobs), size_bytes))
    ):
        return r.TubeFull()
    permissions.jobs_created(queue, session, count, size_bytes * len(names))
    first_id = queue.last_id + 1
    for name in names:
        _insert_jobs(queue, session, queue.tube(name), put)
    return r.InsertedMany(first_id, count, False)


def _check_parent(queue: Queue, session: AnySession, id: int) -> Refusal | None:
    """Return an error reply unless the session can add children to the job `id`."""
    job = parents.find_parent(queue, session, id)
    if isinstance(job, Job):
        return None if job.is_waiting else r.NotFound()
    return None if parents.is_abandoned(queue, id) else job


def _insert_jobs(queue: Queue, session: AnySession, tube: Tube, put: o.Put) -> None:
    details = placement.to_details(put)
    runs = [put.jobs]
    if len(put.jobs) != 1:
        runs = [list(run) for _, run in groupby(put.jobs, _TEMPLATE)]
    for run in runs:
        bodies, sessions = list(map(_BODY, run)), [session.key] * len(run)
        placement.insert(queue, tube, run[0], bodies, sessions, put, details, put.open_ms > 0)
    if not put.jobs:
        queue.drop_if_unused(tube)


def put_back(queue: Queue, session: AnySession, put: c.PutBack) -> r.Reply:
    if put.id in queue.jobs or put.id in queue.workflows.parents or not 0 < put.id <= queue.last_id:
        return r.NotFound()
    queue.policies.finished.forget(put.id)
    queue.tracking.endings.forget(put.id)
    placement.restore(queue, put, session.key)
    return r.Inserted(put.id)


# -- replacing ----------------------------------------------------------------------------------


def _put_replacing(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, old: Job | None
) -> r.InsertedMany | r.TubeFull:
    """Put a job in place of `old`, the job with its unique key.

    A reserved job passes its key to the new job, which waits for its end.
    """
    if old is not None and old.state is not JobState.RESERVED:
        return _replace(queue, session, put, unique, old)
    tube, new = queue.tube(put.tube), _limit_delay(put.jobs[0], unique, 0)
    if not enforcement.make_room(queue, tube, 1, len(new.body)):
        return r.TubeFull()
    permissions.jobs_created(queue, session, 1, len(new.body))
    if old is not None:
        records.free_unique_key(queue, old)
        queue.workflows.successors[old.id] = queue.last_id + 1
    details = placement.to_details(put)
    id = placement.insert(
        queue, tube, new, [new.body], [session.key], put, details, old is not None
    )
    return r.InsertedMany(id, 1, False)


def _replace(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, old: Job
) -> r.InsertedMany | r.TubeFull:
    """Replace a queued job with a new one that has the same id and age. No job is evicted.

    The new job is another object, so that a body file never receives the wrong body for it.
    """
    tube, new = old.tube, _limit_delay(put.jobs[0], unique, queue.now_ms - old.created_ms)
    growth_bytes = len(new.body) - len(old.body)
    if growth_bytes > 0 and 0 < (tube.policy or NO_POLICY).max_bytes < tube.bytes + growth_bytes:
        return r.TubeFull()
    permissions.jobs_created(queue, session, 1, len(new.body))
    is_waiting = old.is_waiting
    reservations.dequeue(queue, old)
    placement.remove(queue, old, None)
    job = placement.to_job(old.id, tube, new, new.body, old.created_ms)
    details = placement.to_details(put)
    placement.place(queue, job, JobEventKind.REPLACED, session.key, put, details, is_waiting)
    return r.InsertedMany(job.id, 1, True)


def _limit_delay(new: o.NewJob, unique: o.Unique, age_ms: int) -> o.NewJob:
    if not unique.max_delay_ms:
        return new
    return replace(new, delay_ms=min(new.delay_ms, max(0, unique.max_delay_ms - age_ms)))


# -- finishing with successors ------------------------------------------------------------------


def delete_and_put(queue: Queue, session: AnySession, step: o.DeleteAndPut) -> r.OperationReply:
    """Put the successors of a reserved job and delete it, or do neither (I50)."""
    job = permissions.find_reserved_job(queue, session, *step.job)
    if not isinstance(job, Job):
        return r.UnchangedJobs([step.job[0]]) if type(job) is r.NotFound else job
    for put in step.puts:
        if put.parent and (refusal := _check_parent(queue, session, put.parent)):
            return refusal
    sizes = [len(new.body) for put in step.puts for new in put.jobs]
    if max(sizes, default=0) > queue.settings.max_job_size:
        return r.JobTooBig()
    # A step that takes no additional space helps to drain the queue.
    is_growing = len(sizes) > 1 or sum(sizes) > len(job.body)
    if is_growing and (queue.is_disk_space_low or queue.is_memory_low):
        return r.OutOfMemory()
    if not permissions.admit_put(queue, session, len(sizes), sum(sizes)):
        return r.OverQuota()
    if not enforcement.make_room_in_all(queue, _count_growth(job, step.puts)):
        return r.TubeFull()
    permissions.jobs_created(queue, session, len(sizes), sum(sizes))
    first_id = queue.last_id + 1
    for put in step.puts:
        _insert_jobs(queue, session, queue.tube(put.tube), put)
    job_operations.delete(queue, session, *step.job, step.result)
    return r.InsertedMany(first_id, len(sizes), False)


def _count_growth(job: Job, puts: list[o.Put]) -> dict[str, tuple[int, int]]:
    """Return the jobs and bytes that the tubes of `puts` gain if `job` is deleted, if any."""
    growth: dict[str, tuple[int, int]] = {}
    for put in puts:
        start = (-1, -len(job.body)) if put.tube == job.tube.name else (0, 0)
        jobs, size_bytes = growth.get(put.tube, start)
        growth[put.tube] = jobs + len(put.jobs), size_bytes + sum(len(new.body) for new in put.jobs)
    return {name: gain for name, gain in growth.items() if max(gain) > 0}
