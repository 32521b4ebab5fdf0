"""Report the outcome of a job to the cluster and to the log."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Generator
from typing import Any, Literal

import msgspec

from raftd.client.connection import printable
from raftd.client.errors import LostReservation, describe_error
from raftd.client.results import JobView
from raftd.errors import RaftdError
from raftd.work import Dead, DeadLetter, Retry, Snooze
from raftd.work.options import log

#: Maximum delay in seconds. The client would reject an infinite delay.
_MAX_DELAY_S = 1e9


class Outcome(msgspec.Struct, frozen=True):
    """The result of an attempt, its error, and the delay before the next attempt.

    If `unless_backoff` is set, the tube's backoff policy takes precedence over the delay.
    """

    result: Literal["done", "snoozed", "failed", "buried", "dead-lettered"]
    error: BaseException | str = ""
    delay_s: float = 0.0
    unless_backoff: bool = False

    def report(self, job: Any, wait: bool) -> Any:
        """Report the outcome to the cluster, unless the function has already finished the job.

        For an AsyncJob, return the awaitable request, or None if there is nothing to report. Raises
        RaftdError.
        """
        if not job.is_held:
            if job.lost:
                raise LostReservation(
                    "the reservation has expired; another worker may have reserved the job"
                )
            return None
        match self.result:
            case "done":
                return job.delete(wait=wait)
            case "snoozed":
                return job.snooze(self.delay_s, wait=wait)
            case "dead-lettered":
                return job.dead_letter(self.error, wait=wait)
            case "buried":
                return job.bury(self.error, wait=wait)
        return job.fail(self.error, self.delay_s, unless_backoff=self.unless_backoff, wait=wait)

    def log_result(
        self, job: JobView, started_s: float, raised: BaseException | None, log_tracebacks: bool
    ) -> None:
        """Log the outcome, with the traceback of a failed job if `log_tracebacks` is set."""
        level = logging.INFO if self.result in ("done", "snoozed") else logging.WARNING
        traceback = raised if log_tracebacks and self.result == "failed" else None
        if log.isEnabledFor(level):
            log.log(level, format_line(job, started_s, self.result, self.error), exc_info=traceback)

    def log_unreported(self, job: JobView, started_s: float, reason: RaftdError) -> None:
        """Log why the outcome could not be reported to the cluster."""
        log.warning(
            format_line(
                job,
                started_s,
                f"{self.result}, but not reported to the cluster, so the job may run again",
                reason,
            )
        )


def check_result(result: object) -> TypeError | None:
    """Return an error if `result` is a coroutine or generator, which would never run."""
    if isinstance(result, Coroutine | Generator):
        result.close()
    elif not isinstance(result, Awaitable | AsyncGenerator):
        return None
    return TypeError(
        f"the function returned a {type(result).__name__}, which is never run; "
        "generators and synchronously wrapped `async def` functions are not supported"
    )


def _limit_delay_s(seconds: float) -> float:
    """Clamp a delay to the valid range. NaN becomes 0."""
    is_nan = seconds != seconds
    return 0.0 if is_nan else min(max(seconds, 0.0), _MAX_DELAY_S)


def determine_outcome(error: BaseException | None, retry_delay_s: float) -> Outcome:
    """Return a job's outcome. `error` is the exception that its function raised, if any.

    `retry_delay_s` applies if the error does not specify a delay.
    """
    match error:
        case None:
            return Outcome("done")
        case Snooze(seconds=seconds):
            return Outcome("snoozed", "", _limit_delay_s(seconds))
        case Retry(seconds=seconds, error=reason):
            return Outcome("failed", reason, _limit_delay_s(seconds))
        case DeadLetter(error=reason):
            return Outcome("dead-lettered", reason)
        case Dead(error=reason):
            return Outcome("buried", reason)
    return Outcome("failed", error, retry_delay_s, unless_backoff=True)


def format_line(
    job: JobView, started_s: float, result: str, detail: BaseException | str = ""
) -> str:
    """Format a log message for a job that started at monotonic time `started_s`."""
    attempt = f", attempt {job.attempts + 1}" if job.attempts else ""
    text = describe_error(detail)
    reason = f": {printable(text)}" if text else ""
    elapsed_s = time.monotonic() - started_s
    return f"job {job.id} in tube {job.tube}: {result}, {elapsed_s:.3f} s{attempt}{reason}"
