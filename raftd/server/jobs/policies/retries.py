"""The retry of a job after a failed attempt: its backoff, and the limit on its attempts."""

from msgspec.structs import replace

from raftd.protocol.schema.policy import THOUSANDTHS, DeadReason, Policy, backoff_ms
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.model.job import Job, SessionKey
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.policies import job_expiry, overflow_and_dead_letters, records
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure
from raftd.server.jobs.workflows import parents_and_replacements

#: The delays that `Fail.default_backoff` selects. From feature level 10 on, only the first applies.
DEFAULT_BACKOFF = Policy(backoff_ms=(100,), backoff_factor=2 * THOUSANDTHS, backoff_max_ms=10_000)
#: The delays of a job whose next step lacks room. Each attempt repeats its work in vain.
NO_ROOM_BACKOFF = replace(DEFAULT_BACKOFF, backoff_ms=(1_000,), backoff_max_ms=60_000)
#: The longest default delay after a short attempt. It exceeds the time that a worker needs to
#: restart, and the time in which it tries thousands of other failing jobs.
_MAX_DEFAULT_DELAY_MS = 3_600_000


def to_default_backoff(run_ms: int) -> Policy:
    """Return the backoff for a job that has failed again, after an attempt of `run_ms`.

    The delays are multiples of the attempt's duration. With shorter delays, one of two slow jobs
    would always be ready when the other fails, and the jobs behind them would never run.
    """
    return replace(
        DEFAULT_BACKOFF,
        backoff_ms=(max(run_ms, *DEFAULT_BACKOFF.backoff_ms),),
        backoff_max_ms=max(2 * run_ms, _MAX_DEFAULT_DELAY_MS),
    )


def job_failed(
    queue: Queue, job: Job, delay_ms: int, event: JobEventKind, session: SessionKey | None
) -> None:
    """Requeue `job` after a failed attempt, or dead-letter it if that was the last attempt.

    `delay_ms` is the delay that the worker requested; 0 selects the policy's backoff. `event` and
    `session` are passed to the job listener.
    """
    if queue.rules.limits_ttl_exemption:
        records.exempt_from_tube_ttl(queue, job)
    elif queue.rules.exempts_retries_from_ttl:
        records.cancel_expiry(queue, job)
    policy = job.tube.policy
    if policy is not None:
        attempts = records.failed_attempts(queue, job)
        if policy.max_attempts and attempts >= policy.max_attempts:
            last_attempt_failed(queue, job, "attempts", event, session)
            return
        delay_ms = delay_ms or backoff_ms(policy, job.id, attempts)
        queue.edit_activity(job).delay_ms = delay_ms
    requeue(queue, job, delay_ms, event, session)


def last_attempt_failed(
    queue: Queue, job: Job, reason: DeadReason, event: JobEventKind, session: SessionKey | None
) -> None:
    """Report a failed attempt, and dead-letter `job`."""
    if placement.remove_if_cancelled(queue, job, event, session):
        return
    placement.report_event(queue, job, event, session)
    queue.work_units += queue.costs.eviction
    overflow_and_dead_letters.dead_letter_job(queue, job, reason)


def requeue(
    queue: Queue, job: Job, delay_ms: int, event: JobEventKind, session: SessionKey | None
) -> None:
    """Return `job` to its tube, or expire it if its time to live elapsed while it was reserved.

    If its replacement is waiting, the job cleans up or is removed, so that the replacement runs.
    """
    if placement.remove_if_cancelled(queue, job, event, session):
        return
    if job_expiry.is_overdue(queue, job):
        job_expiry.ttl_expired(queue, job)
    if queue.policy_record(job).has_expired and records.find_ttl_ms(queue, job):
        placement.report_event(queue, job, event, session)
        job_expiry.expire(queue, job)
    elif queue.workflows.replacements and parents_and_replacements.is_superseded(queue, job):
        placement.report_event(queue, job, event, session)
        if placement.cleans_up_if_replaced(queue, job):
            placement.begin_cleanup(queue, job)
        else:
            placement.discard(queue, job, Departure.SUPERSEDED)
            reservations.reservation_ended(queue, job.tube)
    else:
        placement.enqueue(queue, job, delay_ms, event, session)
