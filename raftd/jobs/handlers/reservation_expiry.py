"""The expiry of a reservation whose time to run or time limit has elapsed."""

from __future__ import annotations

from raftd.jobs.model.job import Job
from raftd.jobs.policies import failures
from raftd.jobs.policies.failures import Cause, Report
from raftd.jobs.state import Queue
from raftd.jobs.tracking import attempts


def ttr_expired(queue: Queue, job: Job) -> None:
    """End the attempt of a job that was not touched in time."""
    queue.edit_activity(job).timeouts += 1
    queue.job_timeouts += 1
    holder = queue.holder(job)
    if holder is not None and not holder.holds(job):
        holder = None  # a restarted node has reused the number of the session
    failures.end_attempt(queue, job, holder, Cause.TIME_TO_RUN, Report("the time to run expired"))


def time_limit_expired(queue: Queue, job: Job) -> None:
    """End the attempt of a job that has run for too long, and notify its worker."""
    attempt = queue.tracking.attempts[job.id]
    seconds = f"{(attempt.limit_ms - attempt.started_ms) / 1000:.3f}".rstrip("0").rstrip(".")
    report = Report(f"the time limit of {seconds} s was exceeded")
    attempts.notify_worker(queue, job, "time_limit")
    failures.end_attempt(queue, job, queue.holder(job), Cause.TIME_LIMIT, report)
