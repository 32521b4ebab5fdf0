"""The operations that add a checkpoint to a job (docs/reference/step-behavior.md)."""

from __future__ import annotations

from array import array

from msgspec.structs import replace

from raftd.common.limits import MAX_JOURNAL_BYTES
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.checkpoint_names import SIGNAL
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import admission, depths, sizes
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.handlers import puts
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import suspensions
from raftd.server.jobs.workflows.journals import Journal, StoredCheckpoint, measure_checkpoint
from raftd.server.jobs.workflows.tables import Parent

_EMPTY = Journal()


def checkpoint(queue: Queue, session: AnySession, operation: o.Checkpoint) -> r.OperationReply:
    """Store a value or a new child for a reserved job, unless the job already has the name."""
    if operation.is_imported:
        job = permissions.find_job(queue, session, operation.job[0], Right.MANAGE)
        if isinstance(job, Job) and (operation.child or not _is_imported(job)):
            return r.NotFound()
    else:
        job = permissions.find_reserved_job(queue, session, *operation.job)
    if not isinstance(job, Job):
        return job
    name, body, cost, child_id = operation.name, operation.body, Cost(), 0
    if (stored := _find_journal(queue, job).checkpoints.get(name)) is not None:
        is_same = operation.child is None and stored.body == body
        return r.Checkpointed(is_same, 0, queue.is_last_attempt(job))
    if operation.child is not None:
        put, child_id = replace(operation.child, parent=job.id), queue.last_id + 1
        cost.add_put(queue, put, (put.tube,))
        cost.memory_bytes += sizes.PARENT * (job.id not in queue.workflows.parents)
        cost.may_overfill = put.tube == job.tube.name  # its jobs may all be waiting for room
        body = b"%d" % child_id
    value = StoredCheckpoint(queue.now_ms, operation.run_ms, body)
    if rejection := _store(queue, session, job, name, value, cost, not operation.is_imported):
        return rejection
    if child_id:
        queue.workflows.parents.setdefault(job.id, Parent(False, array("q"), {}))
        depths.record(queue, cost, child_id)
        puts.insert_jobs(queue, session, queue.tube(put.tube), put)
    if operation.resets_attempts and queue.attempts(job):  # the next step has its own attempts
        queue.edit_policy_record(job).ignored_attempts = job.failures
    return r.Checkpointed(True, child_id, queue.is_last_attempt(job))


def signal(queue: Queue, session: AnySession, operation: o.Signal) -> r.OperationReply:
    """Store a signal and wake its job, unless the job already has the signal or has ended."""
    job = permissions.find_job(queue, session, operation.id, Right.PUT)
    if not isinstance(job, Job):
        return r.Checkpointed(False) if _has_ended(queue, session, operation.id) else job
    if type(job) is not Job:  # a result record
        return r.NotFound()
    name, body, journal = SIGNAL + operation.name, operation.body, _find_journal(queue, job)
    if (stored := journal.checkpoints.get(name)) is not None:
        return r.Checkpointed(stored.body == body)
    # An awaited signal lets started work finish. Any other signal is new work, like a put.
    is_awaited = journal.awaits == name
    value, cost = StoredCheckpoint(queue.now_ms, 0, body), Cost(jobs=int(not is_awaited))
    if rejection := _store(queue, session, job, name, value, cost, is_awaited):
        return rejection
    suspensions.wake(queue, job)
    return r.Checkpointed(True)


def _is_imported(job: Job) -> bool:
    return job.state is JobState.BURIED and not job.activity.reserves


def _find_journal(queue: Queue, job: Job) -> Journal:
    return queue.workflows.journals.get(job.id) or _EMPTY


def _has_ended(queue: Queue, session: AnySession, id: int) -> bool:
    """Return whether a job has left a tube into which the session may put jobs."""
    ending = queue.tracking.endings.find_replicated(id)
    if ending is None or id in queue.jobs:
        return False
    return queue.access.allows(session.login, Right.PUT, ending[0], queue.now_ms)


def _store(
    queue: Queue,
    session: AnySession,
    job: Job,
    name: str,
    value: StoredCheckpoint,
    cost: Cost,
    is_started: bool,
) -> Rejection | None:
    """Add a checkpoint unless a limit rejects it. `cost` has what the request adds beside it."""
    journal, size_bytes = _find_journal(queue, job), measure_checkpoint(name, value.body)
    if journal.size_bytes + size_bytes > MAX_JOURNAL_BYTES:
        return r.JobTooBig()
    cost.memory_bytes += size_bytes + sizes.JOURNAL * (journal is _EMPTY)
    cost.largest_bytes = max(cost.largest_bytes, len(value.body))
    # A quota must not reject the value of a step that has run, so values are charged as debt.
    payer = admission.find_payer(queue, session) if cost.jobs else None
    if rejection := admission.admit(queue, payer, cost, is_started, job.id):
        return rejection
    admission.charge_debt(queue, session, len(value.body))
    queue.workflows.journals.add_checkpoint(job.id, name, value)
    return None
