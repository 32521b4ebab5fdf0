"""Operations that create jobs. See also `unique_puts.py`, `result_records.py` and `successors.py`.

A put is admitted before it adds any job, so it adds either all its jobs or none.
"""

from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs import placement
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.auth.permissions import Refusal
from raftd.server.jobs.capacity import (
    admission,
    depths,
    framework_results,
    released_clients,
    request_costs,
)
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers.idempotency_keys import KeyUse
from raftd.server.jobs.handlers import parent_closing, result_records, unique_puts
from raftd.server.jobs.levels import old_limits, old_requests
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import AnySession, ConnectionSession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import lineages

_TEMPLATE, _BODY = attrgetter("pri", "delay_ms", "ttr_ms"), attrgetter("body")
#: The fields of a put that `_put_plain` covers, or that the listener has applied.
_PLAIN = ("tube", "jobs", "takes_default_pri", "takes_default_ttr", "is_follow_up", "running_job")
_OPTIONS = attrgetter(*(name for name in o.Put.__struct_fields__ if name not in _PLAIN))


def put_job(queue: Queue, session: ConnectionSession, put: c.Put) -> r.PutReply:
    id = _put_plain(queue, session, put.tube or session.used.name, put)
    return r.Inserted(id) if isinstance(id, int) else id


def _put_plain(
    queue: Queue,
    session: AnySession,
    name: str,
    new: c.Put | o.NewJob,
    claim: bool | None = None,
    running_job: int = 0,
) -> int | Rejection:
    """Put one job without options, and return its id. See `admit_put` for the last arguments."""
    cost = Cost()
    cost.add_bodies(queue, name, (len(new.body),), new.delay_ms)
    if rejection := admission.admit_put(queue, session, cost, claim, running_job):
        return rejection
    if cost.depth:  # saves a call for each put
        depths.record(queue, cost, queue.last_id + 1)
    tube = queue.tubes.get(name) or queue.tube(name)
    return placement.insert(queue, tube, new, (new.body,), (session.key,))


def put_jobs(queue: Queue, session: AnySession, put: o.Put | c.PutMany) -> r.OperationReply:
    if type(put) is o.Put and len(put.jobs) == 1 and not any(_OPTIONS(put)):
        queue.charge_to_batch(queue.costs.job)
        id = _put_plain(queue, session, put.tube, put.jobs[0], put.is_follow_up, put.running_job)
        return r.InsertedMany(id, 1, False) if isinstance(id, int) else id
    now_ms = queue.now_ms
    key = put.key and queue.access.scope_key(session.login, put.key, now_ms)
    if key and (repeated := queue.keys.reply(key, put.fingerprint, now_ms)):
        return repeated
    if isinstance(put, c.PutMany):
        if put.only_topic and put.tube not in queue.declarations:
            return r.NotFound()
        put = o.Put(put.tube, put.jobs, put.key, put.fingerprint)
    is_protected = put.is_key_chosen and bool(key)
    if is_protected and not queue.keys.can_protect(key, put.fingerprint, queue.space.limit_bytes):
        return r.OutOfMemory("keys")
    if put.link_keys is None:
        reply = _put_new(queue, session, put)
    else:
        reply = _put_with_link_keys(queue, session, put, put.link_keys)
    if key and type(reply) is r.InsertedMany:
        lineage = lineages.of_put(queue, put, reply.first) if is_protected else b""
        used = KeyUse(now_ms, put.fingerprint, reply.first, reply.count, lineage)
        queue.keys.add(key, used, is_protected)
        if not queue.rules.enforces_limits:
            old_limits.trim_keys(queue.keys, now_ms)
    return reply


def _put_with_link_keys(
    queue: Queue, session: AnySession, put: o.Put, link_keys: o.LinkKeys
) -> r.OperationReply:
    may_put = queue.access.allows(session.login, Right.PUT, link_keys.tube, queue.now_ms)
    if not queue.rules.has_budgets or not may_put:
        return _put_new(queue, session, replace(put, link_keys=None))
    link_keys = link_keys._replace(owner=permissions.identity(queue, session))
    reply = _put_new(queue, session, replace(put, link_keys=link_keys))
    if type(reply) is r.InsertedMany and not reply.is_repeat:
        for key in link_keys.keys:
            framework_results.delete(queue, link_keys.tube, key)
    return reply


def _put_new(queue: Queue, session: AnySession, put: o.Put) -> r.OperationReply:
    """Apply a put that does not repeat an idempotency key."""
    names = put.tubes
    if put.only_existing and not (names := tuple(name for name in names if name in queue.tubes)):
        return r.NotFound()
    if put.parent and (refusal := check_parent(queue, session, put.parent, put.running_job)):
        return refusal
    cost = request_costs.of_put(queue, put, names)
    count = cost.jobs
    queue.charge_to_batch(count * queue.costs.job)
    if put.unique is not None:
        if not queue.rules.enforces_limits and (
            rejection := old_requests.check_unique_put(queue, session, cost)
        ):
            return rejection
        if holder := queue.policies.lasting.find_holder(put.tube, put.unique.key, queue.now_ms):
            if put.unique.replaces:
                return r.KeyReused()
            return unique_puts.put_duplicate(queue, session, put, holder, cost)
        existing = unique_keys.find_unique_job(queue, put.tube, put.unique.key)
        if (
            existing is None
            and queue.rules.has_kept_data
            and released_clients.is_result_record(put)
        ):
            record = released_clients.to_store_operation(put, put.unique)
            return result_records.store_record(queue, session, record, put, cost)
        if put.unique.replaces:
            return unique_puts.put_replacing(queue, session, put, put.unique, existing, cost)
        if existing is not None and not (
            existing.id in queue.tracking.cancelled and queue.rules.replaces_cancelled_jobs
        ):
            return unique_puts.put_duplicate(queue, session, put, existing.id, cost)
        if put.unique.is_lasting and not unique_keys.find_retention_ms(queue, put.tube):
            return r.NotRetained(put.tube)
        if existing is not None:  # it is cancelled, and may never do the work
            return unique_puts.put_replacing(queue, session, put, put.unique, existing, cost)
    if rejection := admission.admit_put(queue, session, cost, put.is_follow_up, put.running_job):
        return rejection
    first_id = queue.last_id + 1
    if cost.depth:  # saves a call for each put
        depths.record(queue, cost, first_id)
    for name in names:
        insert_jobs(queue, session, queue.tube(name), put)
    return r.InsertedMany(first_id, count, False)


def check_parent(queue: Queue, session: AnySession, id: int, sender: int) -> Refusal | None:
    """Return an error reply unless the session can add children to the job `id`.

    `sender` is the running job that adds them, or 0.
    """
    if id in queue.workflows.cleanups and sender in queue.tracking.cancelled:
        return r.NotFound()  # they would escape the cancellation
    job = parent_closing.find_parent(queue, session, id)
    if isinstance(job, Job):
        # A job that has put its children while it ran does not wait like other parents.
        return None if job.is_waiting or queue.workflows.parents[id].pending else r.NotFound()
    return None if parent_closing.is_abandoned(queue, id) else job


def insert_jobs(queue: Queue, session: AnySession, tube: Tube, put: o.Put) -> None:
    """Add the jobs of an admitted put to `tube`."""
    is_waiting = put.open_ms > 0
    if len(put.jobs) == 1:  # the common case, for which `groupby` is slow
        new = put.jobs[0]
        placement.insert(queue, tube, new, (new.body,), (session.key,), put, is_waiting)
        return
    if put.traits:
        for new, traits in zip(put.jobs, put.traits, strict=True):
            insert_jobs(queue, session, tube, replace(put, jobs=[new], traits=(traits,)))
        return
    for _, jobs in groupby(put.jobs, _TEMPLATE):
        bulk = list(jobs)
        bodies, sessions = list(map(_BODY, bulk)), [session.key] * len(bulk)
        placement.insert(queue, tube, bulk[0], bodies, sessions, put, is_waiting)
    if not put.jobs:
        queue.drop_if_unused(tube)


def put_back(queue: Queue, session: AnySession, put: c.PutBack) -> r.Reply:
    if put.id in queue.jobs or put.id in queue.workflows.parents or not 0 < put.id <= queue.last_id:
        return r.NotFound()
    queue.policies.finished.forget(put.id)
    queue.policies.history.forget(put.id)
    unique_keys.job_restored(queue, put.id)
    placement.restore(queue, put, session.key)
    return r.Inserted(put.id)
