"""The operations that add a checkpoint to a job (docs/reference/step-behavior.md)."""

from array import array
from hashlib import blake2b

from msgspec.structs import replace

from raftd.common.limits import MAX_JOURNAL_BYTES
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.checkpoint_names import CANCEL, FAILURE, KEEP, MAILBOX, SIGNAL, STEP
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import admission, depths, headroom, sizes
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers.idempotency_keys import KeyUse
from raftd.server.jobs.handlers import puts
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import lineages
from raftd.server.jobs.workflows import handled_failures, mailboxes, suspensions
from raftd.server.jobs.workflows.journals import Journal, StoredCheckpoint, measure_checkpoint
from raftd.server.jobs.workflows.tables import Parent

_EMPTY = Journal()
#: A mailbox accepts no backlog beyond this size of its journal, so that steps still have room.
_MAX_BACKLOG_BYTES = MAX_JOURNAL_BYTES // 2
_FINGERPRINT_BYTES = 16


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
    if not operation.is_imported:
        headroom.job_running(queue, job)
    name, body, cost, child_id = operation.name, operation.body, Cost(), 0
    if (stored := _find_journal(queue, job).checkpoints.get(name)) is not None:
        is_same = operation.child is None and stored.body == body
        return _to_reply(queue, job, is_same)
    if operation.child is not None:
        put, child_id = replace(operation.child, parent=job.id), queue.last_id + 1
        cost.add_put(queue, put, (put.tube,))
        cost.memory_bytes += sizes.PARENT * (job.id not in queue.workflows.parents)
        cost.may_overfill = put.tube == job.tube.name  # its jobs may all be waiting for room
        body = b"%d" % child_id
    prefix, step, _, _ = names.parse(name)
    if prefix == MAILBOX:  # an imported id would name another job
        body = b""
    value = StoredCheckpoint(queue.now_ms, operation.run_ms, body, operation.traits)
    mark = KEEP + step if operation.is_kept and prefix == STEP else ""
    if rejection := _store(queue, session, job, name, value, cost, not operation.is_imported, mark):
        return rejection
    if prefix == STEP:
        queue.observer.step_stored(job.id, step)
    elif prefix == FAILURE:
        handled_failures.failure_stored(queue, job, name)
    if child_id:
        queue.workflows.parents.setdefault(job.id, Parent(False, array("q"), {}))
        depths.record(queue, cost, child_id)
        puts.insert_jobs(queue, session, queue.tube(put.tube), put)
    if operation.resets_attempts and queue.attempts(job):  # the next step has its own attempts
        queue.edit_policy_record(job).ignored_attempts = job.failures
    if operation.is_imported and name == CANCEL:
        queue.workflows.cleanups[job.id] = False
    return _to_reply(queue, job, True, child_id, queue.workflows.journals.count_checkpoints(job.id))


def _to_reply(
    queue: Queue, job: Job, is_stored: bool, child: int = 0, count: int = 0
) -> r.Checkpointed:
    count = count if queue.rules.reports_checkpoints else 0
    is_last = queue.is_last_attempt(job)
    return r.Checkpointed(is_stored, child, is_last, count, headroom.must_pause(queue, job))


def signal(queue: Queue, session: AnySession, operation: o.Signal) -> r.OperationReply:
    """Store a signal and wake its job, unless the job already has the signal or has ended."""
    if operation.replaces:
        return _replace_signal(queue, session, operation)
    job = permissions.find_job(queue, session, operation.id, Right.PUT)
    if not isinstance(job, Job) and not _has_ended(queue, session, operation.id):
        return job
    journal, now_ms = queue.workflows.journals.get(operation.id) or _EMPTY, queue.now_ms
    key, fingerprint = "", b""
    if operation.key:
        key = mailboxes.to_idempotency_key(journal, operation)
        key = queue.access.scope_key(session.login, key, now_ms)
        fingerprint = blake2b(operation.body, digest_size=_FINGERPRINT_BYTES).digest()
        if (used := queue.keys.find(key, now_ms)) is not None:
            return r.Checkpointed(True) if used.fingerprint == fingerprint else r.KeyReused()
    if not isinstance(job, Job):
        return r.Checkpointed(False)
    if type(job) is not Job:  # a result record
        return r.NotFound()
    if key and not queue.keys.can_protect(key, fingerprint, queue.space.limit_bytes):
        return r.OutOfMemory("keys")
    reply = _add_signal(queue, session, job, operation)
    if key and type(reply) is r.Checkpointed and reply.is_stored:
        used = KeyUse(now_ms, fingerprint, job.id, 1, lineages.of_job(queue, job))
        queue.keys.add(key, used, is_protected=True)
    return reply


def _add_signal(queue: Queue, session: AnySession, job: Job, signal: o.Signal) -> r.OperationReply:
    journal, mark, body = _find_journal(queue, job), MAILBOX + signal.name, signal.body
    is_mailbox = signal.repeats or mark in journal.checkpoints
    awaits = queue.workflows.list_awaited(job.id)
    name = mailboxes.find_slot(journal, signal.name, is_mailbox, awaits)
    if (stored := journal.checkpoints.get(name)) is not None:
        return r.Checkpointed(stored.body == body)
    if is_mailbox and not body:
        return r.Checkpointed(False)
    # An awaited signal lets started work finish. Any other signal is new work, like a put.
    is_awaited, value = name in awaits, StoredCheckpoint(queue.now_ms, 0, body, signal.traits)
    if is_mailbox and not is_awaited and journal.size_bytes + value.size_bytes > _MAX_BACKLOG_BYTES:
        return r.JobTooBig()
    cost = Cost(jobs=int(not is_awaited))
    if rejection := _store(queue, session, job, name, value, cost, is_awaited, mark * is_mailbox):
        return rejection
    suspensions.signal_stored(queue, job)
    return r.Checkpointed(True)


def _replace_signal(queue: Queue, session: AnySession, signal: o.Signal) -> r.OperationReply:
    """Replace a signal of a dead or buried job, which no worker can be reading."""
    job = permissions.find_job(queue, session, signal.id, Right.MANAGE)
    if not isinstance(job, Job):
        return job
    journal, name = _find_journal(queue, job), names.join(SIGNAL, signal.name, signal.replaces)
    is_dead = queue.policy_record(job).dead_reason and job.state is not JobState.RESERVED
    stored = journal.checkpoints.get(name)
    if stored is None or not stored.body or not (is_dead or job.state is JobState.BURIED):
        return r.NotFound()
    value = replace(stored, body=signal.body, traits=signal.traits)
    cost = Cost(largest_bytes=len(signal.body), memory_bytes=value.size_bytes - stored.size_bytes)
    if journal.size_bytes + cost.memory_bytes > MAX_JOURNAL_BYTES:
        return r.JobTooBig()
    if rejection := admission.admit(queue, None, cost, is_started=True):
        return rejection
    queue.workflows.journals.replace_value(job.id, name, value)
    return r.Checkpointed(True)


def _is_imported(job: Job) -> bool:
    return job.state is JobState.BURIED and not job.activity.reserves


def _find_journal(queue: Queue, job: Job) -> Journal:
    return queue.workflows.journals.get(job.id) or _EMPTY


def _has_ended(queue: Queue, session: AnySession, id: int) -> bool:
    """Return whether a job has left a tube into which the session may put jobs."""
    ending = queue.tracking.endings.find_replicated(id)
    key = queue.policies.lasting.find(id, queue.now_ms)
    tube = ending[0] if ending else key.tube if key else ""
    if not tube or id in queue.jobs:
        return False
    return queue.access.allows(session.login, Right.PUT, tube, queue.now_ms)


def _store(
    queue: Queue,
    session: AnySession,
    job: Job,
    name: str,
    value: StoredCheckpoint,
    cost: Cost,
    is_started: bool,
    mark: str = "",
) -> Rejection | None:
    """Add a checkpoint unless a limit rejects it. `cost` has what the request adds beside it.

    The empty checkpoint `mark` is added first, unless the job has it.
    """
    journal, size_bytes = _find_journal(queue, job), measure_checkpoint(name, value.size_bytes)
    if lacks_mark := mark and mark not in journal.checkpoints:
        size_bytes += measure_checkpoint(mark, 0)
    if journal.size_bytes + size_bytes > MAX_JOURNAL_BYTES:
        return r.JobTooBig()
    cost.memory_bytes += size_bytes + sizes.JOURNAL * (journal is _EMPTY)
    cost.largest_bytes = max(cost.largest_bytes, len(value.body))
    # A quota must not reject the value of a step that has run, so values are charged as debt.
    payer = admission.find_payer(queue, session) if cost.jobs else None
    if rejection := admission.admit(queue, payer, cost, is_started, job.id):
        return rejection
    admission.charge_debt(queue, session, value.size_bytes)
    if lacks_mark:
        queue.workflows.journals.add_checkpoint(
            job.id, mark, StoredCheckpoint(queue.now_ms, 0, b"")
        )
    queue.workflows.journals.add_checkpoint(job.id, name, value)
    return None
