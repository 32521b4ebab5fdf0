"""Transitions that control a job's attempt: its start, progress, time limit and cancellation."""

from __future__ import annotations

from raftd.jobs import reservations
from raftd.jobs.auth import permissions
from raftd.jobs.auth.permissions import Refusal
from raftd.jobs.model.job import Job, JobState
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.model.session import AnySession
from raftd.jobs.policies import removal, retries
from raftd.jobs.sessions import waits
from raftd.jobs.state import Queue
from raftd.jobs.tracking import attempts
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
        removal.discard_cancelled(queue, job)
    elif job.id not in queue.tracking.cancelled:
        queue.tracking.cancelled.add(job.id)
        attempts.notify_worker(queue, job, "cancelled")


def time_limit_expired(queue: Queue, job: Job) -> None:
    """Fail the attempt of a job that has run for too long, and notify its worker."""
    attempt = queue.tracking.attempts[job.id]
    seconds = f"{(attempt.limit_ms - attempt.started_ms) / 1000:.3f}".rstrip("0").rstrip(".")
    error = f"the time limit of {seconds} s was exceeded"
    attempts.notify_worker(queue, job, "time_limit")
    waits.job_timed_out(queue, job)
    reservations.end_reservation(queue, job)
    queue.store_error(job.id, error)
    attempts.record_failure(queue, job, attempts.find_worker(queue, job), error)
    retries.job_failed(queue, job, 0, JobEventKind.FAILED, None)
