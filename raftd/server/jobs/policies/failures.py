"""The rule for attempts that do not finish (docs/reference/rules.md: Failed attempts).

An attempt that starts and does not finish is a failure, counted once with its error, unless its
handler handed the job back, its next step lacked room, or its worker was told to stop. A job that
keeps failing waits longer each time (I62).

Callers state only the cause. `end_attempt` decides whether the attempt has failed and how long the
job waits, and `retries.py` then applies the tube's policy.
"""

from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from raftd.common.limits import (
    MAX_ERROR_LENGTH,
    MAX_FAILED_ATTEMPT_LENGTH,
    MAX_FAILED_ATTEMPTS,
    MAX_TRACEBACK_LENGTH,
)
from raftd.protocol.schema.policy import NO_POLICY, backoff_ms
from raftd.server.jobs import reservations
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import headroom
from raftd.server.jobs.levels import old_limits
from raftd.server.jobs.model.job import Job, SessionKey
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.policies import records, retries
from raftd.server.jobs.sessions import waits
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts
from raftd.server.jobs.workflows import turns


class Cause(Enum):
    """The reason why a reservation ends although its job is neither deleted nor buried."""

    RELEASED = auto()  # the handler handed the job back
    SNOOZED = auto()  # the handler asked for another attempt
    NO_ROOM = auto()  # the handler reported an error, because its next step lacked space or quota
    FAILED = auto()  # the handler reported an error
    STEP_FAILED = auto()  # likewise, but the step counts its own tries, and the job is suspended
    REJECTED = auto()  # the handler declared the job dead
    STOPPED = auto()  # the worker or its node shut down gracefully
    DISCONNECTED = auto()  # the worker's connection closed, or its session expired
    TIME_TO_RUN = auto()
    TIME_LIMIT = auto()


class Report(NamedTuple):
    """The details of an attempt's end, as in `operations.Fail`.

    The session `sender` of the user `owner` has reported them.
    """

    error: str = ""
    traceback: str = ""
    delay_ms: int = 0
    unless_backoff: bool = False
    default_backoff: bool = False
    sender: SessionKey | None = None
    owner: str = ""


#: The job event for each cause, if the attempt has failed and if it has not.
_EVENTS = {
    Cause.DISCONNECTED: (JobEventKind.REQUEUED, JobEventKind.RELEASED),
    Cause.TIME_TO_RUN: (JobEventKind.TIMED_OUT, JobEventKind.TIMED_OUT),
}
_DEFAULT_EVENTS = (JobEventKind.FAILED, JobEventKind.RELEASED)
#: The causes that beanstalkd also detects. It requeues the job immediately.
_BEANSTALKD_CAUSES = (Cause.DISCONNECTED, Cause.TIME_TO_RUN)
_REPORTED_CAUSES = (Cause.FAILED, Cause.STEP_FAILED, Cause.REJECTED)
_POSTPONING_CAUSES = (Cause.SNOOZED, Cause.NO_ROOM)


def end_attempt(
    queue: Queue, job: Job, holder: AnySession | None, cause: Cause, report: Report
) -> None:
    """End the reservation of `job`, and requeue the job or declare it dead.

    `holder` is the session that has the reservation, or None if only the token remains, as with an
    HTTP worker.
    """
    is_failure = _is_failure(queue, job, holder, cause)
    failure_event, other_event = _EVENTS.get(cause, _DEFAULT_EVENTS)
    is_as_in_beanstalkd = (
        cause in _BEANSTALKD_CAUSES
        and job.tube.policy is None
        and holder is not None
        and holder.is_connection
    )
    if cause in _BEANSTALKD_CAUSES and attempts.is_stopping(queue, job):
        report = Report(attempts.describe_time_limit(queue, job))  # it has ended with its process
    run_ms = attempts.find_run_ms(queue, job)
    present_ms = run_ms if cause is Cause.FAILED else _exclude_absence(queue, job, holder, run_ms)
    worker = holder.name if holder is not None else attempts.find_worker(queue, job)
    if cause is Cause.TIME_TO_RUN or cause is Cause.TIME_LIMIT:
        waits.job_timed_out(queue, job)
    reservations.end_reservations(queue, [job])
    if cause is Cause.NO_ROOM:
        turns.give_way(queue, job.tube, run_ms)
    is_retry = (is_failure and not is_as_in_beanstalkd) or cause in _POSTPONING_CAUSES
    if is_retry and queue.rules.takes_turns:
        turns.make_retry(queue, job, run_ms, cause is Cause.NO_ROOM)

    if not is_failure:
        if cause is Cause.NO_ROOM:
            report = _postpone(queue, job, report)
        # beanstalkd's `stats-job` shows no release here, but hiding it takes memory.
        if is_as_in_beanstalkd and not queue.is_memory_low:
            queue.edit_policy_record(job).ignored_attempts += 1
        else:
            queue.edit_activity(job).releases += 1
        retries.requeue(queue, job, report.delay_ms, other_event, report.sender)
        return

    owner = report.owner
    if not owner and holder is not None:
        owner = holder.owner if holder.is_closed else permissions.identity(queue, holder)
    if queue.rules.unifies_failures and cause not in _REPORTED_CAUSES:
        queue.work_units += queue.costs.eviction  # no command has paid for storing this failure
    record_failure(queue, job, worker, report.error, report.traceback)
    has_error = queue.rules.unifies_failures or cause not in _BEANSTALKD_CAUSES
    store_error(queue, job.id, owner, report.error if has_error else "")
    if cause is Cause.REJECTED:
        retries.last_attempt_failed(queue, job, "rejected", failure_event, report.sender)
        return
    if cause is Cause.STEP_FAILED:
        job.activity.releases += 1
        job.activity.delay_ms = report.delay_ms
        retries.requeue(queue, job, report.delay_ms, failure_event, report.sender)
        return
    delay_ms = 0 if is_as_in_beanstalkd else _choose_delay_ms(queue, job, report, present_ms)
    if delay_ms or cause is Cause.FAILED:
        queue.edit_activity(job).delay_ms = delay_ms
    retries.job_failed(queue, job, delay_ms, failure_event, report.sender)


def _postpone(queue: Queue, job: Job, report: Report) -> Report:
    """Store the reason why a job is postponed, and return the report with its delay."""
    records.exempt_from_tube_ttl(queue, job)
    store_error(queue, job.id, report.owner, report.error)
    count = job.activity.releases + 1
    backoff = retries.NO_ROOM_BACKOFF
    if max_ms := headroom.find_max_delay_ms(queue, job):
        backoff = replace(backoff, backoff_max_ms=min(max_ms, backoff.backoff_max_ms))
    delay_ms = report.delay_ms or backoff_ms(backoff, job.id, count)
    job.activity.delay_ms = delay_ms
    return report._replace(delay_ms=delay_ms)


def find_reported_cause(queue: Queue, job: Job, lacks_room: bool) -> Cause:
    """Return the cause of an error that the worker reports. `lacks_room` is as in `Fail`."""
    lacks_room |= job.id in queue.tracking.without_room
    # A job with a single attempt must not run twice.
    can_repeat = (job.tube.policy or NO_POLICY).max_attempts != 1
    is_postponed = lacks_room and can_repeat and queue.rules.postpones_steps
    return Cause.NO_ROOM if is_postponed else Cause.FAILED


def _is_failure(queue: Queue, job: Job, holder: AnySession | None, cause: Cause) -> bool:
    if cause is Cause.RELEASED or cause is Cause.STOPPED or cause in _POSTPONING_CAUSES:
        return False
    if cause in _REPORTED_CAUSES:
        return True
    if not queue.rules.unifies_failures:
        return cause is Cause.TIME_LIMIT or not waits.is_prefetched(queue, job)
    if holder is not None and holder.is_undelivered(job):
        return False
    return waits.find_running_since_ms(queue, job) is not None


def _exclude_absence(queue: Queue, job: Job, holder: AnySession | None, run_ms: int) -> int:
    """Return the duration of an attempt without the time spent waiting for its lost worker."""
    if holder is None or not holder.absent_since_ms:
        return run_ms
    return max(0, min(run_ms, holder.absent_since_ms - attempts.find_started_ms(queue, job)))


def _choose_delay_ms(queue: Queue, job: Job, report: Report, run_ms: int) -> int:
    """Return the delay after a failure. 0 selects the policy's backoff, if any."""
    if (job.tube.policy or NO_POLICY).backoff_ms:
        return 0 if report.unless_backoff else report.delay_ms
    if report.delay_ms or (report.unless_backoff and not report.default_backoff):
        return report.delay_ms
    count = records.failed_attempts(queue, job)
    if queue.rules.unifies_failures and count > 1:
        return backoff_ms(retries.to_default_backoff(run_ms), job.id, count)
    if report.default_backoff and queue.rules.has_default_backoff:
        return backoff_ms(retries.DEFAULT_BACKOFF, job.id, count)
    return 0


def store_error(queue: Queue, id: int, owner: str, error: str) -> None:
    """Replace the job's last error, unless `error` is empty.

    The error and the job's failed attempts then count for the user `owner`.
    """
    if error:
        queue.clients.errors[id] = error[:MAX_ERROR_LENGTH]
    if queue.rules.has_budgets:
        queue.kept_errors.recount(id, owner)
    elif error:
        old_limits.limit_errors(queue, id)


def record_failure(queue: Queue, job: Job, worker: str, error: str, traceback: str = "") -> None:
    """Add a failed attempt to the job's history. The caller must then call `store_error`."""
    if not queue.rules.tracks_jobs or (queue.is_memory_low and not queue.rules.has_budgets):
        return
    details = queue.tracking.find_details(job.id)
    failure = (queue.now_ms, worker, error[:MAX_FAILED_ATTEMPT_LENGTH])
    failures = (*details.failures, failure)[-MAX_FAILED_ATTEMPTS:]
    details = replace(details, traceback=traceback[-MAX_TRACEBACK_LENGTH:], failures=failures)
    queue.tracking.details[job.id] = details
