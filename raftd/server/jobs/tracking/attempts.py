"""The attempts of a job: their start, time limit and failure, and stop notices to their worker."""

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import ClientSession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.job_details import AttemptState


def find_time_limit_ms(queue: Queue, job: Job) -> int:
    """Return the job's own time limit, or else its tube's, or 0."""
    details = queue.tracking.details.get(job.id)
    return (details is not None and details.time_limit_ms) or (
        job.tube.policy or NO_POLICY
    ).time_limit_ms


def find_started_ms(queue: Queue, job: Job) -> int:
    """Return the log time at which the current attempt of a reserved job began."""
    attempt = queue.tracking.attempts.get(job.id)
    return attempt.started_ms if attempt is not None else job.deadline_ms - job.ttr_ms


def find_run_ms(queue: Queue, job: Job) -> int:
    """Return the duration of a reserved job's attempt.

    Time after the attempt's deadline does not count, because timers fire late after an outage.
    """
    attempt = queue.tracking.attempts.get(job.id)
    limit_ms = attempt.limit_ms if attempt is not None else 0
    ended_ms = min(queue.now_ms, job.deadline_ms, limit_ms or queue.now_ms)
    return ended_ms - find_started_ms(queue, job)


def get_or_create(queue: Queue, job: Job) -> AttemptState:
    """Return the state of a reserved job's attempt. Call this before its deadline changes."""
    attempt = queue.tracking.attempts.get(job.id)
    if attempt is None:
        attempt = queue.tracking.attempts[job.id] = AttemptState(find_started_ms(queue, job))
    return attempt


def skip_outage(queue: Queue, job: Job) -> None:
    """Exclude the time since the deadline from an attempt that continues, as `find_run_ms` does.

    A time limit already bounds the duration of its attempt.
    """
    if not (attempt := get_or_create(queue, job)).limit_ms:
        attempt.started_ms += queue.now_ms - job.deadline_ms


def start_time_limit(queue: Queue, job: Job) -> None:
    """Start the time limit of a reserved job, if it has one that is not running yet."""
    limit_ms = find_time_limit_ms(queue, job)
    if limit_ms and not (attempt := get_or_create(queue, job)).limit_ms:
        attempt.started_ms, attempt.limit_ms = queue.now_ms, queue.now_ms + limit_ms
        queue.timers.add((attempt.limit_ms, Kind.TIME_LIMIT, job.id))


def grant_stop_time(queue: Queue, job: Job, stop_ms: int) -> None:
    """Keep a job reserved for `stop_ms` after its running time limit. This works only once."""
    attempt = queue.tracking.attempts.get(job.id)
    if stop_ms and attempt is not None and attempt.limit_ms and not attempt.stop_ms:
        queue.timers.remove((attempt.end_ms, Kind.TIME_LIMIT, job.id))
        attempt.stop_ms = stop_ms
        queue.timers.add((attempt.end_ms, Kind.TIME_LIMIT, job.id))


def is_stopping(queue: Queue, job: Job) -> bool:
    """Return whether a job has exceeded its time limit, and its worker has time to stop it."""
    attempt = queue.tracking.attempts.get(job.id)
    return attempt is not None and attempt.stop_ms > 0 and queue.now_ms >= attempt.limit_ms


def describe_time_limit(queue: Queue, job: Job) -> str:
    """Return the error of an attempt that has exceeded its time limit."""
    attempt = queue.tracking.attempts[job.id]
    seconds = f"{(attempt.limit_ms - attempt.started_ms) / 1000:.3f}".rstrip("0").rstrip(".")
    return f"the time limit of {seconds} s was exceeded"


def reservation_ended(queue: Queue, job: Job) -> None:
    """Discard the state of the job's attempt, and stop its time limit."""
    attempt = queue.tracking.attempts.discard(job.id)
    if attempt is not None and attempt.limit_ms:
        queue.timers.remove((attempt.end_ms, Kind.TIME_LIMIT, job.id))


def notify_worker(queue: Queue, job: Job, reason: r.StopReason) -> None:
    send_notice(queue, job, r.StopNotice(job.id, job.token, reason))


def send_notice(queue: Queue, job: Job, notice: r.StopNotice | r.JournalNotice) -> None:
    """Send a notice to the client session that has reserved `job`, if any."""
    holder = queue.holder(job)
    if isinstance(holder, ClientSession) and holder.holds(job):
        queue.send_reply(holder, r.RequestReply(0, notice))


def find_worker(queue: Queue, job: Job) -> str:
    """Return the name of the client that has last reserved `job`, or "" if it is unknown."""
    if (attempt := queue.tracking.attempts.get(job.id)) and attempt.worker_name:
        return attempt.worker_name
    holder = queue.holder(job)
    return holder.name if holder is not None else ""
