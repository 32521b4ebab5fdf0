"""The call of a worker function for a job, and the outcome of that attempt.

`Attempt.conclude` decides whether the job is done, failed, snoozed or buried. `Attempt.report`
sends that decision to the cluster, and `Attempt.log_outcome` logs it after the commit.
"""

import asyncio
import logging
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Coroutine, Generator
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context
from math import inf
from types import NoneType
from typing import Literal

import msgspec

from raftd.client import internal
from raftd.client.asynchronous import AsyncJob
from raftd.client.blocking import Job
from raftd.client.calls import arguments
from raftd.client.calls.attempts import RequestWait, TaskAttempt, current_attempt
from raftd.client.calls.tracing import ProcessSpan
from raftd.client.calls.workflows import SUCCESSORS_REJECTED
from raftd.client.core.reservations import describe_time_limit, lost_reservation
from raftd.client.errors import NO_ROOM_ERRORS, LostReservation, Refused, ResultGone, describe_error
from raftd.client.verdicts import Bury, DeadLetter, Retry, Snooze, Suspended, limit_delay_s
from raftd.common.errors import RaftdError
from raftd.common.json_values import encode_json
from raftd.common.reporting import printable
from raftd.common.sentry_filter import hide_variables_from_sentry
from raftd.work.integrations import tracker
from raftd.work.options import JobFunction, log
from raftd.work.runners.awaits import (
    Unawaited,
    find_missing_await,
    finish_background_puts,
    unawaited,
)
from raftd.work.runners.interruption import InterruptibleCall
from raftd.work.tracebacks import explain_wrong_retry, remove_own_frames

OutcomeName = Literal[
    "done", "snoozed", "suspended", "postponed", "failed", "buried", "dead-lettered", "cancelled"
]

#: The outcomes that have no error.
_HARMLESS = "done", "snoozed", "suspended", "cancelled"

_PLAIN_VALUES = bytes, str, dict, NoneType
_NO_BLOCK = nullcontext()
_HUNG_LOOP = "the function has blocked the event loop for too long"
#: The cluster does not distinguish these causes. A command is another client.
_LOST = "the reservation has expired, or was ended with the job's token"


class CommandFailed(Exception):
    """A command exited with a nonzero status or was terminated by a signal.

    `output` is the end of its standard error, which is stored instead of a traceback.
    """

    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


class AttemptOutcome(msgspec.Struct, frozen=True):
    """The outcome of an attempt, its error, and the delay before the next attempt.

    If `unless_backoff` is set, the tube's backoff policy takes precedence over the delay. A delay
    of None leaves the choice to the cluster.
    """

    name: OutcomeName
    error: BaseException | str = ""
    delay_s: float | None = None
    unless_backoff: bool = False
    #: The verdict of a task that waits between its steps.
    suspension: Suspended | None = None


class FunctionAttempt(TaskAttempt):
    """The value of `current_attempt` in the function for `job`, and in the tasks that it starts.

    Its publishes do not wait: unlike a framework, the worker fails a job whose publish has failed.
    Its result waits for room without a limit, because the function has finished its work.
    """

    def __init__(self, job: Job, tubes: Container[str] = ()) -> None:
        super().__init__(job.id, waits=False, can_repeat=False)
        self.job = job
        #: The tubes whose jobs share the slots of the worker.
        self.tubes = tubes
        #: Whether the worker is stopping, so that the function should end after its current step.
        self.is_stopping = False
        #: Whether the function has outlasted the stop timeout or the grace period.
        self.is_late = False
        self.has_ended = False
        #: The step whose exception has ended the attempt.
        self.failed_step = ""
        #: Why the return value is not stored.
        self.result_problem = ""
        #: Called with the tube of each job that the function puts.
        self.on_put: Callable[[str], None] | None = None
        #: Whether the function is being unwound for a wait, which is no error.
        self.is_waiting: Callable[[], bool] = bool
        #: Whether one of its waits is a step that has snoozed.
        self.is_polling = False

    def job_put(self, tube: str) -> None:
        if self.on_put is not None:
            self.on_put(tube)

    @property
    def can_succeed(self) -> bool:
        """Whether a return still counts. Otherwise, the function may have given up halfway."""
        return not (self.is_late or self.job.timed_out)

    def drop_result(self, cause: internal.UnsentResult, problem: BaseException) -> None:
        """Let the job be done without its result. Its readers learn the `cause`."""
        internal.find_reservation(self.job).unsent = cause
        self.result_problem = describe_error(problem)


class Attempt:
    """A single execution of the worker function. `on_limit` runs when its time limit starts.

    Run `call` or `call_async`, then `conclude` or `give_up`, and then `report` and `log_outcome`.
    """

    def __init__(
        self,
        job: Job,
        tubes: Container[str] = (),
        on_limit: Callable[[Attempt], None] = lambda _: None,
    ) -> None:
        self.job = job
        self.reservation = internal.find_reservation(job)
        self._on_limit = on_limit
        #: The function's return value, or its exception.
        self.value: object = None
        self.error: BaseException | None = None
        #: The exception whose traceback `log_outcome` logs.
        self.logged_error: BaseException | None = None
        self.outcome = AttemptOutcome("failed")
        self.traceback = ""
        #: The task of an `async def` function, while that function runs.
        self.task: asyncio.Task[object] | None = None
        #: The variables of a function that has ended, for the filters of the log.
        self.context: Context | None = None
        #: The thread of an ordinary function.
        self.thread: threading.Thread | None = None
        self.thread_call = InterruptibleCall()
        self._began_s: float | None = None
        self._ended_s: float | None = None
        #: The time at which the time limit expires, once the function has begun.
        self.limit_s = inf
        #: Whether the job is released because the worker has interrupted the attempt.
        self.is_given_up = False
        self._result = b""
        #: Whether the function has finished the job, even if it has raised an exception since.
        self.is_job_finished = False
        #: Whether the error tracker has reported the failure of the function.
        self.is_tracked = False
        self.state = FunctionAttempt(job, tubes)
        #: The wait for room for the result, once a delete has been rejected.
        self.room_wait: RequestWait | None = None

    @property
    def duration_s(self) -> float:
        """The time for which the function has run."""
        ended_s = self._ended_s or time.monotonic()
        return ended_s - (self._began_s or ended_s)

    @property
    def is_overdue(self) -> bool:
        """Whether the time limit has passed according to the worker's clock."""
        return time.monotonic() > self.limit_s

    @property
    def stop_reason(self) -> str:
        """Why the function must return, or "". The client times only jobs that are reserved."""
        if self.job.timed_out or (self.is_overdue and not self.job.is_held):
            return "the time limit"
        return "the cancellation" if self.job.cancelled else ""

    def prepare(self, function: JobFunction) -> None:
        """Let a job that was cancelled between its steps run, if `function` can clean up."""
        if self.reservation.job.needs_cleanup:
            self.reservation.is_cleaning_up = getattr(function, "has_steps", False)

    def call(self, function: JobFunction, block: AbstractContextManager[None] = _NO_BLOCK) -> None:
        with self, ProcessSpan(self.job), block:
            self.value = check_value(self.thread_call.run(function, self.job))

    def __enter__(self) -> None:
        """Start the clock for the call of the function.

        The limit must not start earlier, because another function can block the event loop.
        """
        self._began_s = time.monotonic()
        if time_limit_s := self.job.time_limit:
            self.limit_s = self._began_s + time_limit_s
            self._on_limit(self)
            self.job.start()
        hide_variables_from_sentry()  # a lifespan or an earlier job may have imported the SDK
        pending = Unawaited()
        previous, outer = current_attempt.set(self.state), unawaited.set(pending)
        on_end = tracker.current.attempt_started(self.job) if tracker.current else None
        self._call_state = pending, previous, outer, on_end

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        """Record any exception of the function: sys.exit() fails the job, not the worker."""
        pending, previous, outer, on_end = self._call_state
        self.state.has_ended = True
        del self._call_state
        if error is not None:
            self.error = remove_own_frames(explain_wrong_retry(error))
        if pending and (mistake := find_missing_await(pending)) and self.error is None:
            self.error = mistake
        if on_end is not None:  # the outcome is ignored if the worker has already reported one
            self.is_tracked = on_end(self.error if self._ended_s is None else None)
        unawaited.reset(outer)
        current_attempt.reset(previous)
        return True

    async def call_async(
        self, function: JobFunction, job: AsyncJob, on_stop: Callable[[Attempt], None]
    ) -> None:
        """Await `function(job)` in this task. Call `on_stop` if the job is lost or cancelled."""
        running: Attempt | None = self

        def stop() -> None:
            if running is not None:
                on_stop(running)

        self.task = asyncio.current_task()
        # The context cannot be restored if the garbage collector closes an abandoned task.
        with suppress(ValueError), self:
            job.on_lost(stop)
            job.on_cancelled(stop)
            if job.lost or job.cancelled:
                await asyncio.sleep(0)  # receive the cancellation before the function begins
            with ProcessSpan(job):
                value = await function(job)
                is_coroutine = type(value) not in _PLAIN_VALUES and isinstance(value, Coroutine)
                self.value = check_value(value) if is_coroutine else value
                await finish_background_puts()
        running = self.task = None  # the job's callbacks must not keep a reference cycle

    def interrupt(self, message: str | None = None) -> None:
        """Cancel the `async def` function if it is still running. Call this in its event loop."""
        if self.task is not None:
            self.task.cancel(message)

    def give_up(self) -> None:
        """Make the outcome a release, which does not count as a failed attempt."""
        self._ended_s, self.is_given_up = time.monotonic(), True
        self.is_job_finished = not self.job.is_held and not self.job.lost
        self.outcome = AttemptOutcome("snoozed")
        # The release must leave a cleanup to another worker, even if it has not started.
        self.reservation.is_cleaning_up = self.reservation.job.needs_cleanup

    def conclude(self, retry_delay_s: float | None, has_returned: bool = True) -> None:
        """Determine the outcome.

        `retry_delay_s` applies if the error does not specify a delay. None selects the cluster's
        default backoff. A function that has not returned is blocking the event loop.
        """
        self._ended_s, job = time.monotonic(), self.job
        if retry_delay_s is None:
            retry_delay_s = self.reservation.default_delay_s
        is_success = has_returned and self.error is None and not self.state.is_late
        self.is_job_finished = not job.is_held and not job.lost
        if self.error is None and self.is_job_finished:
            self.outcome = AttemptOutcome("done")
        elif job.cancelled and (job.timed_out or not is_success):
            self.outcome = AttemptOutcome("cancelled")
        elif job.timed_out or ((self.state.is_late or not has_returned) and self.is_overdue):
            self._time_limit_exceeded()
        elif not has_returned:
            self.outcome = AttemptOutcome("failed", _HUNG_LOOP, retry_delay_s, unless_backoff=True)
        elif self.error is None and self.reservation.needs_successors and job.is_held:
            self.outcome = AttemptOutcome(
                "failed", SUCCESSORS_REJECTED, retry_delay_s, unless_backoff=True
            )
        else:
            self.outcome = _determine_outcome(self.error, retry_delay_s)
            if self.value is not None and self.error is None:
                self._encode_result()
        if self.reservation.lacks_room and self.outcome.name == "failed" and not job.timed_out:
            self.outcome = msgspec.structs.replace(self.outcome, name="postponed")
        is_last = job.attempts + 1 >= (self.reservation.default_max_attempts or inf)
        is_last = is_last and not (job.timed_out or self.reservation.until)
        if is_last and self.outcome.name == "failed":
            self.outcome = AttemptOutcome("dead-lettered", self.outcome.error)
        if self.outcome.name not in _HARMLESS and self.outcome.suspension is None:
            self.traceback = self._format_traceback()
            error = describe_error(self.outcome.error)
            if step := self.state.failed_step:
                error = internal.checkpoint_names.to_step_error(step, error)
            self.outcome = msgspec.structs.replace(self.outcome, error=error)

    def forget_call(self) -> None:
        """Free the function's value and local variables, which can hold locks or much memory."""
        self.value = self.error = self.state.error = None

    def _time_limit_exceeded(self) -> None:
        self.outcome = AttemptOutcome("failed", describe_time_limit(self.reservation.job))

    def _encode_result(self) -> None:
        try:
            if isinstance(self.value, str):
                self._result = self.value.encode()
            elif isinstance(self.value, bytes | bytearray | memoryview):
                self._result = bytes(self.value)
            else:
                self._result = encode_json(self.value)
        except BaseException as problem:  # encoding can run application code
            self.state.drop_result("unconvertible", problem)

    def report(self, wait: bool) -> None:
        """Report the outcome, unless the function has finished the job. Raises RaftdError."""
        job, outcome = self.job, self.outcome
        if job.lost:
            raise lost_reservation(self.reservation)
        if not job.is_held:
            return
        match outcome.name:
            case _ if outcome.suspension is not None:
                internal.apply(job, outcome.suspension.operation, wait=wait)
            case "done":
                job.delete(self._result, wait=wait)
            case "snoozed" if outcome.delay_s is not None:
                job.snooze(outcome.delay_s, wait=wait)
            case "snoozed" | "cancelled":  # the cluster removes a cancelled job on its release
                job.release(wait=wait)
            case "dead-lettered":
                job.dead_letter(outcome.error, traceback=self.traceback, wait=wait)
            case "buried":
                job.bury(outcome.error, traceback=self.traceback, wait=wait)
            case "failed" | "postponed":  # the cluster knows that the successors lacked room
                job.fail(
                    outcome.error,
                    outcome.delay_s or 0,
                    unless_backoff=outcome.unless_backoff,
                    default_backoff=outcome.delay_s is None,
                    traceback=self.traceback,
                    wait=wait,
                )

    def _format_traceback(self) -> str:
        if isinstance(self.error, CommandFailed):
            return self.error.output
        return arguments.traceback(self.outcome.error) or arguments.traceback(self.error or "")

    def needs_room(self, problem: RaftdError | None) -> bool:
        """Return whether the cluster has no room for the result yet. The job is still reserved."""
        return bool(self._result) and isinstance(problem, NO_ROOM_ERRORS)

    def delete_rejected(self, problem: RaftdError) -> float:
        """Log the first rejection of the result. Return the seconds until the next `report`."""
        if self.room_wait is None:
            self.warn("waiting for room for the result", problem)
            self.room_wait = RequestWait(self.state)
        return self.room_wait.find_delay_s(problem, time.monotonic()) or 0

    def drop_result(self, problem: RaftdError | None) -> bool:
        """Return whether the cluster has rejected the result. If so, delete the job without it."""
        if not (self._result and isinstance(problem, Refused)):
            return False
        self._result = b""
        self.state.drop_result("too-large", problem)
        return True

    def log_outcome(self, problem: RaftdError | None) -> bool:
        """Log the committed outcome, or the `problem` that prevented it from being committed.

        Return whether the cluster has ended the attempt with that outcome.
        """
        job, traceback, self.logged_error = self.job, self.logged_error, None
        if self.is_given_up:
            self.log_interruption(is_released=problem is None)
            return False
        if job.timed_out and not job.cancelled:  # the limit can expire before the commit
            self._time_limit_exceeded()
        name, detail = self.outcome.name, self.outcome.error
        if problem is not None and not job.timed_out:
            event = f"{name}, but not reported to the cluster, so the job may run again"
            if isinstance(problem, LostReservation):
                self.warn(f"{event} unless another client has finished it", _LOST)
            else:
                self.warn(event, problem)
            return False
        if name == "done" and self.reservation.is_cleaning_up:
            name = "cancelled"
        level = logging.INFO if name in _HARMLESS else logging.WARNING
        if self.state.result_problem and name == "done":
            detail = f"the return value was not stored: {self.state.result_problem}"
            level = logging.ERROR
        if log.isEnabledFor(level):
            event = "finished by the function" if self.is_job_finished and name == "done" else name
            _log_quickly(level, self.describe(event, detail), traceback)
        return True

    def log_interruption(self, is_released: bool) -> None:
        """Log an attempt that has no outcome."""
        if self.job.lost:
            reason = "the time limit has expired" if self.job.timed_out else _LOST
            self.warn(f"cancelled because {reason}")
        elif self.is_job_finished:
            self.warn("interrupted after the function had finished the job")
        elif self._began_s is None and self.job.expired:
            self.warn("not started because its time to live has elapsed")
        elif is_released:
            self.warn("released because the worker is stopping")
        else:
            self.warn("interrupted, but not released, so the attempt may count as failed")

    def warn(self, event: str, detail: BaseException | str = "") -> None:
        log.warning(self.describe(event, detail))

    def describe(self, event: str, detail: BaseException | str = "") -> str:
        """Return a log message about the job."""
        job = self.job
        attempt = f", attempt {job.attempts + 1}" if job.attempts else ""
        reason = f": {printable(describe_error(detail))}" if detail != "" else ""
        return f"job {job.id} in tube {job.tube}: {event}, {self.duration_s:.3f} s{attempt}{reason}"


def _log_quickly(level: int, text: str, error: BaseException | None) -> None:
    """Log a record without searching the stack for its caller."""
    details = None if error is None else (type(error), error, error.__traceback__)
    log.handle(log.makeRecord(log.name, level, __file__, 0, text, (), details, "log_outcome"))


def check_value(value: object) -> object:
    """Return `value`. Raises TypeError for an awaitable or generator, which would never run."""
    if type(value) in _PLAIN_VALUES:  # the abstract classes are slow to check
        return value
    if isinstance(value, Coroutine | Generator):
        value.close()
    elif not isinstance(value, Awaitable | AsyncGenerator):
        return value
    raise TypeError(
        f"the function returned a {type(value).__name__} object that will never be run; "
        "generators and synchronously wrapped `async def` functions are not supported, "
        "and coroutines must be awaited"
    )


def _determine_outcome(error: BaseException | None, retry_delay_s: float | None) -> AttemptOutcome:
    """Return a job's outcome. `error` is the exception that its function raised, if any."""
    match error:
        case None:
            return AttemptOutcome("done")
        case Suspended():
            name: OutcomeName = "postponed" if error.is_postponed else "suspended"
            return AttemptOutcome(name, str(error), suspension=error.with_traceback(None))
        case Snooze(seconds=seconds):
            return AttemptOutcome("snoozed", "", float(limit_delay_s(seconds)))
        case Retry(seconds=seconds, error=reason):
            return AttemptOutcome("failed", reason, float(limit_delay_s(seconds)))
        case DeadLetter(error=reason):
            return AttemptOutcome("dead-lettered", reason)
        case Bury(error=reason):
            return AttemptOutcome("buried", reason)
        case ResultGone():  # no later attempt would find the result
            return AttemptOutcome("buried", error)
    return AttemptOutcome("failed", error, retry_delay_s, unless_backoff=True)
