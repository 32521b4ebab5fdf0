"""The two deadlines of a reserved job: its time to run and its time limit.

The time to run detects a worker that has died, so a worker can restart it with a touch. The time
limit bounds the whole attempt, and cannot be extended. `reservations.reserve` sets their timers.
When either expires, the attempt ends, and `policies/failures.py` decides when the job runs again.

A worker that stops its handlers itself asks for a *stop time* after the limit. The job stays
reserved during that time, so that its retry does not start beside the handler (I77).
"""

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.auth.permissions import Refusal
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession, ClientSession
from raftd.server.jobs.policies import failures
from raftd.server.jobs.policies.failures import Cause, Report
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts


def touch(queue: Queue, session: AnySession, id: int, token: int) -> r.Touched | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    if id in queue.tracking.cancelled:
        attempts.notify_worker(queue, job, "cancelled")  # a reconnect can have lost the stop notice
    _set_deadline(queue, job, queue.now_ms + job.ttr_ms)
    queue.on_job_event(JobEventKind.TOUCHED, [job], session.key)
    return r.Touched()


def ttr_expired(queue: Queue, job: Job, is_interrupted: bool) -> None:
    """End the attempt of a job that was not touched in time, unless an outage has prevented that.

    The exception applies only to client sessions. An HTTP worker may have crashed without the
    cluster noticing, and the clients of beanstalkd expect its behavior.
    """
    holder = queue.holder(job)
    if (
        is_interrupted
        and queue.rules.waits_for_silent_workers
        and isinstance(holder, ClientSession)
        and permissions.has_right(queue, holder, Right.WORK, job.tube)
    ):
        attempts.skip_outage(queue, job)
        _set_deadline(queue, job, queue.now_ms + job.ttr_ms)
        return
    queue.edit_activity(job).timeouts += 1
    queue.job_timeouts += 1
    failures.end_attempt(queue, job, holder, Cause.TIME_TO_RUN, Report("the time to run expired"))


def expire_if_revoked(queue: Queue, session: AnySession, id: int, token: int) -> None:
    """Let a reservation expire now if its session has lost the right to finish it.

    A client forgets a job after a refusal, so the job would stay reserved for its whole time to
    run, which is a day for the tasks of frameworks.
    """
    job = queue.jobs.get(id)
    if (
        queue.rules.expires_revoked_jobs
        and job is not None
        and job.state is JobState.RESERVED
        and token in (0, job.token)
        and session.holds(job)
        and not permissions.has_right(queue, session, Right.WORK, job.tube)
    ):
        _set_deadline(queue, job, min(queue.now_ms, job.deadline_ms))


def _set_deadline(queue: Queue, job: Job, deadline_ms: int) -> None:
    if queue.rules.tracks_jobs:
        attempts.get_or_create(queue, job)  # until now, the deadline showed when the attempt began
    before_ms, job.deadline_ms = job.deadline_ms, deadline_ms
    if deadline_ms != before_ms:
        queue.timers.remove((before_ms, Kind.TTR, job.id))
        queue.timers.add((deadline_ms, Kind.TTR, job.id))
        holder = queue.holder(job)
        if holder is not None:
            holder.job_touched(job, before_ms)


def start_time_limit(
    queue: Queue, session: AnySession, id: int, token: int, stop_ms: int
) -> r.Touched | Refusal:
    """Start the time limit of a job that was prefetched, and set its stop time."""
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    attempts.start_time_limit(queue, job)
    attempts.grant_stop_time(queue, job, stop_ms)
    return r.Touched()


def time_limit_expired(queue: Queue, job: Job) -> None:
    """End the attempt of a job that has run for too long, and notify its worker."""
    report = Report(attempts.describe_time_limit(queue, job))
    attempts.notify_worker(queue, job, "time_limit")
    failures.end_attempt(queue, job, queue.holder(job), Cause.TIME_LIMIT, report)
