"""A suspended job is a delayed job whose delay ends early at a signal or with its last child.

A needless wake-up is harmless, because the worker suspends the job again. None may be lost (I74).
"""

from __future__ import annotations

from raftd.protocol.schema.operations import Wakeup
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.policies import records
from raftd.server.jobs.state import Queue


def suspend(queue: Queue, job: Job, until: Wakeup) -> bool:
    """Mark a reserved job before its release. Return False if its wait has already ended."""
    journal = queue.workflows.journals.record_wait(job, until.name)
    records.exempt_from_tube_ttl(queue, job)
    parent = queue.workflows.parents.get(job.id)
    has_pending = parent is not None and parent.pending > 0
    return len(journal.checkpoints) <= until.seen and (has_pending or not until.children)


def wake(queue: Queue, job: Job) -> None:
    """End the delay of `job` if it is suspended. Its timer then makes it ready, or expires it."""
    if queue.workflows.journals.find_awaited(job) and job.due_ms > queue.now_ms:
        job.tube.delayed.remove((job.due_ms, job.id))
        queue.timers.remove((job.due_ms, Kind.DELAY, job.id))
        job.due_ms = queue.now_ms
        job.tube.delayed.add((job.due_ms, job.id))
        queue.timers.add((job.due_ms, Kind.DELAY, job.id))
