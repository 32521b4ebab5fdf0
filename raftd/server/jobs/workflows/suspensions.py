"""A suspended job is a delayed job whose delay ends early at a signal or with its children.

A needless wake-up is harmless, because the worker suspends the job again. None may be lost (I74).
"""

from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Wakeup
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.policies import records
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts
from raftd.server.jobs.workflows.journals import Race


def suspend(queue: Queue, job: Job, until: Wakeup) -> bool:
    """Mark a reserved job before its release. Return False if its wait has already ended."""
    workflows = queue.workflows
    journal = workflows.journals.record_wait(job, until.name)
    records.exempt_from_tube_ttl(queue, job)
    parent = workflows.parents.get(job.id)
    has_pending = parent is not None and parent.pending > 0
    must_wait = (
        len(journal.checkpoints) <= until.seen
        and (has_pending or not until.children)
        and all(_is_unfinished_child(queue, job, id) for id in until.child_ids)
    )
    workflows.races.discard(job.id)
    child_ids = tuple(dict.fromkeys(until.child_ids)) if must_wait else ()
    if until.others or child_ids:
        workflows.races[job.id] = Race(until.others, child_ids)
    return must_wait


def _is_unfinished_child(queue: Queue, parent: Job, id: int) -> bool:
    """Return whether `id` is a pending child, or one that has been revived after its death."""
    if queue.workflows.former_parent_ids.get(id) == parent.id:
        return not queue.policy_record(queue.jobs[id]).dead_reason
    return queue.workflows.parent_ids.get(id) == parent.id


def signal_stored(queue: Queue, job: Job) -> None:
    """Wake a job that has received a signal, or notify its worker."""
    if job.state is not JobState.RESERVED:
        wake(queue, job)
    elif queue.rules.reports_checkpoints:
        count = queue.workflows.journals.count_checkpoints(job.id)
        attempts.send_notice(queue, job, r.JournalNotice(job.id, job.token, count))


def job_kicked(queue: Queue, job: Job) -> None:
    """Record a kick that ends the backoffs of steps, or the worker would suspend the job again."""
    journals = queue.workflows.journals
    if queue.rules.reports_checkpoints and journals.find_awaited(job):
        awaited = map(names.parse, queue.workflows.list_awaited(job.id))
        if any(name.prefix == names.ERROR for name in awaited):
            journals.append_event(job.id, names.KICK, queue.now_ms)


def wake(queue: Queue, job: Job) -> None:
    """End the delay of `job` if it is suspended. Its timer then makes it ready, or expires it."""
    if queue.workflows.journals.find_awaited(job) and job.due_ms > queue.now_ms:
        job.tube.delayed.remove((job.due_ms, job.id))
        queue.timers.remove((job.due_ms, Kind.DELAY, job.id))
        job.due_ms = queue.now_ms
        job.tube.delayed.add((job.due_ms, job.id))
        queue.timers.add((job.due_ms, Kind.DELAY, job.id))
