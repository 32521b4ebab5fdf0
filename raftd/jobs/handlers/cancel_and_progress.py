"""Transitions that control a job's attempt: its start, progress and cancellation."""

from __future__ import annotations

from raftd.jobs import reservations
from raftd.jobs.auth import permissions
from raftd.jobs.auth.permissions import Refusal
from raftd.jobs.model.job import Job, JobState
from raftd.jobs.model.session import AnySession
from raftd.jobs.policies import removal
from raftd.jobs.state import Queue
from raftd.jobs.tracking import attempts
from raftd.jobs.tracking.departures import Departure
from raftd.schema import replies as r
from raftd.schema.users import Right


def start(queue: Queue, session: AnySession, id: int, token: int) -> r.Touched | Refusal:
    """Start the time limit of a job that was prefetched."""
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    attempts.start_time_limit(queue, job)
    return r.Touched()


def report_progress(
    queue: Queue, session: AnySession, id: int, token: int, fraction: float, text: str
) -> r.Touched | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    attempt = attempts.get_or_create(queue, job)
    attempt.progress, attempt.progress_text = fraction, text
    return r.Touched()


def cancel(queue: Queue, session: AnySession, id: int) -> r.Deleted | Refusal:
    job = permissions.find_job(queue, session, id, Right.MANAGE)
    if not isinstance(job, Job):
        return job
    cancel_job(queue, job)
    return r.Deleted()


def cancel_job(queue: Queue, job: Job) -> None:
    """Remove a job. If it is reserved, mark it instead, and notify its worker.

    A marked job is removed when its reservation ends, and counts as done only if it is deleted.
    """
    if job.state is not JobState.RESERVED:
        reservations.dequeue(queue, job)
        removal.discard(queue, job, Departure.CANCELLED)
        reservations.queued_job_removed(queue, job.tube)
        queue.drop_if_unused(job.tube)
    elif job.id not in queue.tracking.cancelled:
        queue.tracking.cancelled.add(job.id)
        attempts.notify_worker(queue, job, "cancelled")
