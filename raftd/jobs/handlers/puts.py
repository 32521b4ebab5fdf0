"""Operations that create jobs: puts, replacing a job, and finishing a job with its successors."""

from __future__ import annotations

from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from raftd.jobs import placement, reservations
from raftd.jobs.auth import permissions
from raftd.jobs.auth.permissions import Refusal
from raftd.jobs.capacity import admission, framework_results, request_costs
from raftd.jobs.capacity.request_costs import Cost
from raftd.jobs.containers.idempotency_keys import KeyUse
from raftd.jobs.containers.text_size import text_bytes
from raftd.jobs.handlers import job_operations, parent_closing
from raftd.jobs.model.job import Job, JobState
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.model.session import AnySession, ConnectionSession
from raftd.jobs.model.tube import Tube
from raftd.jobs.policies import unique_keys
from raftd.jobs.state import Queue
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.levels import VERSION_0_3_LEVEL, VERSION_0_4_LEVEL
from raftd.schema.policy import NO_POLICY

_TEMPLATE, _BODY = attrgetter("pri", "delay_ms", "ttr_ms"), attrgetter("body")


def put_job(queue: Queue, session: ConnectionSession, put: c.Put) -> r.PutReply:
    cost, name = Cost(), put.tube or session.used.name
    cost.add_bodies(queue, name, (len(put.body),), put.delay_ms)
    if rejection := admit_put(queue, session, cost):
        return rejection
    tube = queue.tube(name) if put.tube else session.used
    return r.Inserted(placement.insert(queue, tube, put, (put.body,), (session.key,)))


def admit_put(
    queue: Queue,
    session: AnySession,
    cost: Cost,
    is_follow_up: bool | None = None,
    run: list[int] | None = None,
) -> admission.Rejection | None:
    """Admit a session's put. See `admission.admit`."""
    # Most puts come from a producer without users, for which both calls can be skipped.
    is_started = (is_follow_up or session.reserved.count > 0) and admission.is_follow_up(
        queue, session, is_follow_up
    )
    payer = admission.find_payer(queue, session) if queue.access.is_enabled else None
    return admission.admit(queue, payer, cost, is_started, run)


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
        queue.keys.add(key, KeyUse(now_ms, put.fingerprint, reply.first, reply.count))
        if queue.level < VERSION_0_4_LEVEL:
            queue.keys.trim(now_ms)
    return reply


def _put_new(queue: Queue, session: AnySession, put: o.Put) -> r.OperationReply:
    """Apply a put that does not repeat an idempotency key."""
    names = put.tubes
    if put.only_existing and not (names := tuple(name for name in names if name in queue.tubes)):
        return r.NotFound()
    if put.parent and (refusal := _check_parent(queue, session, put.parent)):
        return refusal
    cost = request_costs.of_put(queue, put, names)
    count = cost.jobs
    queue.charge_to_batch(count * queue.costs.job)
    if put.unique is not None:
        existing = unique_keys.find_unique_job(queue, put.tube, put.unique.key)
        if (
            existing is None
            and queue.level >= VERSION_0_4_LEVEL
            and framework_results.is_value(put)
        ):
            return _put_value(queue, session, put, put.unique, cost)
        if put.unique.replaces:
            return _put_replacing(queue, session, put, put.unique, existing, cost)
        if existing is not None:
            return _put_duplicate(queue, session, put, existing, cost)
    if rejection := admit_put(queue, session, cost, put.is_follow_up):
        return rejection
    first_id = queue.last_id + 1
    for name in names:
        _insert_jobs(queue, session, queue.tube(name), put)
    return r.InsertedMany(first_id, count, False)


def _check_parent(queue: Queue, session: AnySession, id: int) -> Refusal | None:
    """Return an error reply unless the session can add children to the job `id`."""
    job = parent_closing.find_parent(queue, session, id)
    if isinstance(job, Job):
        return None if job.is_waiting else r.NotFound()
    return None if parent_closing.is_abandoned(queue, id) else job


def _insert_jobs(queue: Queue, session: AnySession, tube: Tube, put: o.Put) -> None:
    is_waiting = put.open_ms > 0
    if len(put.jobs) == 1:  # the common case, for which `groupby` is slow
        new = put.jobs[0]
        placement.insert(queue, tube, new, (new.body,), (session.key,), put, is_waiting)
        return
    for _, jobs in groupby(put.jobs, _TEMPLATE):
        run = list(jobs)
        bodies, sessions = list(map(_BODY, run)), [session.key] * len(run)
        placement.insert(queue, tube, run[0], bodies, sessions, put, is_waiting)
    if not put.jobs:
        queue.drop_if_unused(tube)


def put_back(queue: Queue, session: AnySession, put: c.PutBack) -> r.Reply:
    if put.id in queue.jobs or put.id in queue.workflows.parents or not 0 < put.id <= queue.last_id:
        return r.NotFound()
    queue.policies.finished.forget(put.id)
    placement.restore(queue, put, session.key)
    return r.Inserted(put.id)


# -- unique keys --------------------------------------------------------------------------------


def _put_duplicate(
    queue: Queue, session: AnySession, put: o.Put, existing: Job, cost: Cost
) -> r.OperationReply:
    """Return the id of the job that has the put's unique key. Only an idempotency key is stored."""
    rejection: admission.Rejection | None = None
    if queue.level < VERSION_0_4_LEVEL:
        rejection = _check_old_put(queue, session, cost)
    elif put.key:
        rejection = admit_put(queue, session, Cost(jobs=1, other_bytes=text_bytes(put.key)))
    return rejection or r.InsertedMany(existing.id, 1, True)


def _check_old_put(queue: Queue, session: AnySession, cost: Cost) -> admission.Rejection | None:
    """Check a put that creates no job. Below feature level 9, it is rejected like any other put."""
    payer = admission.find_payer(queue, session)
    cost.growth = {}
    if payer is not None and queue.level >= VERSION_0_3_LEVEL:
        payer = payer.copy()  # the put is free
    return admission.admit(queue, payer, cost, is_started=False)


def _put_value(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, cost: Cost
) -> r.OperationReply:
    """Store a framework's value. Only a pinned value counts as part of the queue."""
    key, old = (
        unique.key.encode(),
        framework_results.find(queue, put.tube, unique.key, queue.now_ms),
    )
    if old is not None and not unique.replaces:
        return _put_duplicate(queue, session, put, old, cost)
    is_pinned = framework_results.is_pinned(put, unique.key)
    cost.store_as_value(queue, put, key, is_pinned, old)
    # A released worker does not mark the bookkeeping of a chord as a follow-up.
    is_started = not is_pinned or admission.is_follow_up(
        queue, session, put.is_follow_up is not False
    )
    if rejection := admission.admit(queue, admission.find_payer(queue, session), cost, is_started):
        return rejection
    owner = None if is_pinned else permissions.identity(queue, session)
    return r.InsertedMany(
        framework_results.store(queue, session.key, put, key, owner), 1, old is not None
    )


def _put_replacing(
    queue: Queue, session: AnySession, put: o.Put, unique: o.Unique, old: Job | None, cost: Cost
) -> r.OperationReply:
    """Put a job in place of `old`, the job with its unique key.

    A reserved job passes its key to the new job, which waits for its end.
    """
    if old is not None and old.state is not JobState.RESERVED:
        return _replace(queue, session, put, unique, old, cost)
    if rejection := admit_put(queue, session, cost, put.is_follow_up):
        return rejection
    tube, new = queue.tube(put.tube), _limit_delay(put.jobs[0], unique, 0)
    if old is not None:
        unique_keys.free_unique_key(queue, old)
        queue.workflows.replacements[old.id] = queue.last_id + 1
    id = placement.insert(queue, tube, new, [new.body], [session.key], put, old is not None)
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
        is_old = queue.level < VERSION_0_4_LEVEL
        return (is_old and _check_old_put(queue, session, cost)) or r.TubeFull()
    cost.remove_job(queue, old)
    cost.growth = {}
    if rejection := admit_put(queue, session, cost, put.is_follow_up):
        return rejection
    is_waiting = old.is_waiting
    reservations.dequeue(queue, old)
    placement.remove(queue, old, None)
    job = placement.to_job(old.id, tube, new, new.body, old.created_ms)
    rows = queue.side_tables.to_rows(put)
    placement.place(queue, job, JobEventKind.REPLACED, session.key, put, rows, is_waiting)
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
    cost = Cost()
    for put in step.puts:
        cost.add_put(queue, put, (put.tube,))
    cost.add_result(queue, job, step.result)
    cost.remove_job(queue, job)
    if queue.level >= VERSION_0_4_LEVEL:
        is_started = all(put.is_follow_up is not False for put in step.puts)
    else:  # only a step that is no larger than its job passes a limit
        is_started = cost.jobs <= 1 and cost.body_bytes <= len(job.body)
    if rejection := admission.admit(queue, admission.find_payer(queue, session), cost, is_started):
        return rejection
    first_id = queue.last_id + 1
    for put in step.puts:
        _insert_jobs(queue, session, queue.tube(put.tube), put)
    job_operations.delete(queue, session, *step.job, step.result)
    return r.InsertedMany(first_id, cost.jobs, False)


def admit_results(
    queue: Queue, session: AnySession, delete: o.Delete
) -> admission.Rejection | None:
    """Admit the results of a delete. After a rejection, all its jobs stay reserved."""
    if not delete.result or queue.level < VERSION_0_4_LEVEL:
        return None
    cost = Cost()
    found = (permissions.find_reserved_job(queue, session, *held) for held in delete.jobs)
    for job in {job.id: job for job in found if isinstance(job, Job)}.values():
        cost.add_result(queue, job, delete.result)
        cost.remove_job(queue, job)
    if not cost.other_bytes:
        return None
    return admission.admit(queue, admission.find_payer(queue, session), cost, is_started=True)
