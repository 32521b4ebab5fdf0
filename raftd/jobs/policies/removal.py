"""The removal of jobs that have expired, or were evicted, superseded or cancelled."""

from __future__ import annotations

from raftd.jobs import placement, reservations
from raftd.jobs.model.job import Job, JobState, SessionKey
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.state import Queue
from raftd.jobs.tracking import attempts
from raftd.jobs.tracking.departures import Departure


def discard(queue: Queue, job: Job, departure: Departure) -> None:
    """Remove a dequeued job that no session has deleted or replaced, and report its event."""
    placement.remove(queue, job, departure)
    report_event(queue, job, departure.event, None)


def discard_queued(queue: Queue, job: Job, departure: Departure) -> None:
    """Dequeue and discard a job, and drop its tube if that is now unused."""
    reservations.dequeue(queue, job)
    discard(queue, job, departure)
    queue.drop_if_unused(job.tube)


def remove_if_cancelled(
    queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None
) -> bool:
    """Remove a job whose reservation has ended with `event`, if it was cancelled meanwhile."""
    if job.id not in queue.tracking.cancelled:
        return False
    report_event(queue, job, event, session)
    discard(queue, job, Departure.CANCELLED)
    reservations.reservation_ended(queue, job.tube)
    queue.drop_if_unused(job.tube)
    return True


def report_event(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    """Report an event for a dequeued job. The listener must not see it as reserved."""
    job.state = JobState.READY
    queue.on_job_event(event, job, session)


def cancel(queue: Queue, job: Job) -> None:
    """Remove a job. If it is reserved, mark it instead, and notify its worker.

    A marked job is removed when its reservation ends, and counts as done only if it is deleted.
    """
    if job.state is not JobState.RESERVED:
        reservations.dequeue(queue, job)
        discard(queue, job, Departure.CANCELLED)
        reservations.queued_job_removed(queue, job.tube)
        queue.drop_if_unused(job.tube)
    elif job.id not in queue.tracking.cancelled:
        queue.tracking.cancelled.add(job.id)
        attempts.notify_worker(queue, job, "cancelled")
