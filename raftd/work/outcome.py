"""Report the outcome of a job to the cluster and to the log."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Generator
from typing import Any, Literal

import msgspec

from raftd.client.admin_connection import printable
from raftd.client.errors import LostReservation, describe_error
from raftd.client.results import JobView
from raftd.errors import RaftdError
from raftd.work import Dead, DeadLetter, Retry, Snooze
from raftd.work.options import WorkOptions, log

#: Maximum delay in seconds. The client would reject an infinite delay.
_MAX_DELAY_S = 1e9


class AttemptOutcome(msgspec.Struct, frozen=True):
    """The result of an attempt, its error, and the delay before the next attempt.

    If `unless_backoff` is set, the tube's backoff policy takes precedence over the delay.
    """

    result: Literal["done", "snoozed", "failed", "buried", "dead-lettered"]
    error: BaseException | str = ""
    delay_s: float = 0.0
    unless_backoff: bool = False


class Attempt:
    """A single execution of the worker function."""

    def __init__(self, job: JobView, options: WorkOptions) -> None:
        self._job: Any = job  # a Job or an AsyncJob
        self._options = options
        self._started_s = time.monotonic()
        self._ended_s: float | None = None

    def report(self, error: BaseException | None, wait: bool) -> Any:
        """Report the outcome to the cluster, unless the function has already finished the job.

        `error` is the exception that the function raised, if any. For an AsyncJob, return the
        awaitable request, or None if there is nothing to report. Raises RaftdError.
        """
        self._ended_s, self._error = time.monotonic(), error
        self._outcome = outcome = _determine_outcome(error, self._options.retry_delay_s)
        job = self._job
        if not job.is_held:
            if job.lost:
                raise LostReservation(
                    "the reservation has expired; another worker may have reserved the job"
                )
            return None
        match outcome.result:
            case "done":
                return job.delete(wait=wait)
            case "snoozed":
                return job.snooze(outcome.delay_s, wait=wait)
            case "dead-lettered":
                return job.dead_letter(outcome.error, wait=wait)
            case "buried":
                return job.bury(outcome.error, wait=wait)
        return job.fail(
            outcome.error, outcome.delay_s, unless_backoff=outcome.unless_backoff, wait=wait
        )

    def log_outcome(self, problem: RaftdError | None = None) -> None:
        """Log the committed outcome, or the `problem` that prevented it from being committed."""
        result = self._outcome.result
        level = logging.INFO if result in ("done", "snoozed") else logging.WARNING
        if problem is not None:
            self.warn(
                f"{result}, but not reported to the cluster, so the job may run again", problem
            )
        elif log.isEnabledFor(level):
            traceback = self._error if self._options.log_tracebacks and result == "failed" else None
            log.log(level, self._format(result, self._outcome.error), exc_info=traceback)

    def warn(self, event: str, detail: BaseException | str = "") -> None:
        log.warning(self._format(event, detail))

    def _format(self, event: str, detail: BaseException | str) -> str:
        job = self._job
        attempt = f", attempt {job.attempts + 1}" if job.attempts else ""
        text = describe_error(detail)
        reason = f": {printable(text)}" if text else ""
        elapsed_s = (self._ended_s or time.monotonic()) - self._started_s
        return f"job {job.id} in tube {job.tube}: {event}, {elapsed_s:.3f} s{attempt}{reason}"


def check_result(result: object) -> TypeError | None:
    """Return an error if `result` is an awaitable or generator, which would never run."""
    if isinstance(result, Coroutine | Generator):
        result.close()
    elif not isinstance(result, Awaitable | AsyncGenerator):
        return None
    return TypeError(
        f"the function returned a {type(result).__name__} object that will never be run; "
        "generators and synchronously wrapped `async def` functions are not supported"
    )


def _limit_delay_s(seconds: float) -> float:
    """Clamp a delay to the valid range. NaN becomes 0."""
    is_nan = seconds != seconds
    return 0.0 if is_nan else min(max(seconds, 0.0), _MAX_DELAY_S)


def _determine_outcome(error: BaseException | None, retry_delay_s: float) -> AttemptOutcome:
    """Return a job's outcome. `error` is the exception that its function raised, if any.

    `retry_delay_s` applies if the error does not specify a delay.
    """
    match error:
        case None:
            return AttemptOutcome("done")
        case Snooze(seconds=seconds):
            return AttemptOutcome("snoozed", "", _limit_delay_s(seconds))
        case Retry(seconds=seconds, error=reason):
            return AttemptOutcome("failed", reason, _limit_delay_s(seconds))
        case DeadLetter(error=reason):
            return AttemptOutcome("dead-lettered", reason)
        case Dead(error=reason):
            return AttemptOutcome("buried", reason)
    return AttemptOutcome("failed", error, retry_delay_s, unless_backoff=True)
