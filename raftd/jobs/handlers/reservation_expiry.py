"""The expiry of a reservation whose time to run has elapsed."""

from __future__ import annotations

from raftd.jobs import reservations
from raftd.jobs.model.job import Job
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.policies import retries
from raftd.jobs.sessions import waits
from raftd.jobs.state import Queue
from raftd.jobs.tracking import attempts


def ttr_expired(queue: Queue, job: Job) -> None:
    """End the reservation of `job`. This counts as a failed attempt if the job was in progress."""
    queue.edit_activity(job).timeouts += 1
    queue.job_timeouts += 1
    is_failure = waits.job_timed_out(queue, job)
    reservations.end_reservation(queue, job)
    if is_failure:
        worker = attempts.find_worker(queue, job)
        attempts.record_failure(queue, job, worker, "the time to run expired")
        retries.job_failed(queue, job, 0, JobEventKind.TIMED_OUT, None)
    else:
        queue.edit_activity(job).releases += 1
        retries.requeue(queue, job, 0, JobEventKind.TIMED_OUT, None)
