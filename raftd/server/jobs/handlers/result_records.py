"""The operation with which a framework stores a *result record*, such as the result of a task.

A record has a key, and is never reserved. `capacity/framework_results.py` stores and expires it.
"""

from msgspec.structs import replace

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.tube_purposes import find_store
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import admission, framework_results, released_clients, request_costs
from raftd.server.jobs.capacity.request_costs import Cost
from raftd.server.jobs.handlers import unique_puts
from raftd.server.jobs.levels import old_requests
from raftd.server.jobs.model.job import Keeping
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.state import Queue


def store_result_record(
    queue: Queue, session: AnySession, record: o.StoreResultRecord
) -> r.OperationReply:
    """Store a record. If a job has its key, such as an unconverted record, reply as to a put."""
    if record.replaces_id:
        old = unique_keys.read_unique_job(queue, record.tube, record.key, queue.now_ms)
        if old is not None and old.id == record.replaces_id:
            overwrite = replace(record, if_absent=False, replaces_id=0)
            reply = store_result_record(queue, session, overwrite)
            is_stored = isinstance(reply, r.ResultRecordStored | r.InsertedMany)
            return r.ResultRecordStored(is_new=True) if is_stored else reply
    put = released_clients.to_put(record)
    assert put.unique is not None
    cost = request_costs.of_put(queue, put, put.tubes)
    queue.charge_to_batch(queue.costs.job)
    if (job := unique_keys.find_unique_job(queue, record.tube, record.key)) is None:
        reply = store_record(queue, session, record, put, cost)
        return r.ResultRecordStored(not reply.is_repeat) if type(reply) is r.InsertedMany else reply
    if record.if_absent:
        return unique_puts.put_duplicate(queue, session, put, job.id, cost)
    return unique_puts.put_replacing(queue, session, put, put.unique, job, cost)


def store_record(
    queue: Queue, session: AnySession, record: o.StoreResultRecord, put: o.Put, cost: Cost
) -> r.OperationReply:
    """Store a record, unless its result set has been dropped. `put` is the equivalent put."""
    tube, key, set_name = record.tube, record.key, record.set_name
    old = framework_results.find(queue, tube, key, queue.now_ms)
    if old is not None and record.if_absent:
        return unique_puts.put_duplicate(queue, session, put, old.id, cost)
    owner, store = permissions.identity(queue, session), find_store(tube)
    cost.store_as_record(tube, old)
    if not queue.rules.has_budgets:
        keeping = Keeping(owner if record.is_final else None)
        rejection = old_requests.admit_record(queue, session, cost, record, put, old)
    elif set_name and not queue.access.allows(session.login, Right.PUT, store, queue.now_ms):
        return r.NotAuthorized()  # the result set and its tombstone belong to the store
    elif set_name and framework_results.is_dropped(queue, (store, set_name)):
        return r.InsertedMany(0, 1, False)
    else:
        keeping = Keeping(owner, set_name, record.is_final and not set_name)
        # A quota counts only the bytes. Otherwise, a workflow's links could always reject its put.
        cost.jobs = 0
        rejection = admission.admit_record(queue, session, cost)
    if rejection:
        return rejection
    id = framework_results.store(
        queue, session.key, tube, key.encode(), put.jobs[0], record.ttl_ms, keeping
    )
    if queue.rules.has_budgets:
        for outdated in released_clients.find_outdated_keys(record):
            framework_results.delete(queue, tube, outdated)
    return r.InsertedMany(id, 1, old is not None)
