"""The handler that runs a job of a task.

From the outside in, a job passes through these layers:

1. `_handle` tracks the running task, applies `retry_on`, and finally puts the collected jobs.
2. The middleware, of which the first is the outermost. It sees the function's own exception, and
   can commit a transaction before any job is put.
3. `_call` converts the arguments, calls the function, and converts the result. If the function
   waits between its steps, the middleware sees a normal end, and `_handle` then suspends the job.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

from raftd.client import AsyncJob, Job, KeyReused, Refused, ResultGone, TooLarge, internal
from raftd.client.calls import jobs
from raftd.client.calls.attempts import current_attempt
from raftd.client.verdicts import VERDICTS
from raftd.tasks.attempt import FailureInfo, RunningTask, find_running_task
from raftd.tasks.clients import SharedClients
from raftd.tasks.codec import CallCodec
from raftd.tasks.context_variables import reset_variable
from raftd.tasks.middleware import Middleware, wrap
from raftd.tasks.workflows.branches import Branches, scope
from raftd.tasks.workflows.errors import Halted
from raftd.tasks.workflows.turns import run_now
from raftd.work import DeadLetter, Snooze
from raftd.work.options import JobFunction, is_async
from raftd.work.outcome import FunctionAttempt
from raftd.work.runners.awaits import finish_background_puts

#: An exception class or several, as in an `except` clause.
RetryOn = type[Exception] | tuple[type[Exception], ...]
#: The exceptions of a function that its steps can have caused.
_ENDINGS = Exception, BaseExceptionGroup, Halted, asyncio.CancelledError


def check_retry_on(subject: str, retry_on: RetryOn) -> tuple[type[Exception], ...]:
    kinds = tuple(retry_on) if isinstance(retry_on, tuple | list) else (retry_on,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise TypeError(f"{subject}: retry_on must be an exception class or a tuple of them")
    return kinds


@dataclass
class AppContext:
    """What the tasks of an application share."""

    clients: SharedClients
    middleware: list[Middleware]
    #: The tubes that receive the dead jobs of other tasks.
    dead_letter_tubes: set[str | None] = field(default_factory=set)


class TaskHandler:
    """The layers around the function of the task of `tube`."""

    def __init__(
        self,
        context: AppContext,
        tube: str,
        function: Callable[..., Any],
        codec: CallCodec[Any],
        retry_on: tuple[type[Exception], ...],
    ) -> None:
        self._context = context
        self._tube = tube
        self._function = function
        self._package = str(getattr(function, "__module__", "")).partition(".")[0]
        self._codec = codec
        #: The exceptions whose effect is left to the worker.
        self._passed_on = (*retry_on, *VERDICTS, ResultGone)
        #: Whether the task can receive dead jobs. Reading the error of each needs a request.
        self._handles_failures = tube in context.dead_letter_tubes

    def to_function(self) -> JobFunction:
        """Raises TypeError for an annotation or a middleware that cannot work."""
        self._codec.prepare()
        has_loop = is_async(self._function)
        call: JobFunction = self._call_async if has_loop else self._call
        for each in reversed(self._context.middleware):
            call = wrap(call, each, self._tube)
        handler = partial(self._handle_async if has_loop else self._handle, call)
        vars(handler)["has_steps"] = True  # see `Attempt.prepare`
        return handler

    def _handle(self, call: JobFunction, job: Job) -> bytes | None:
        failure = None
        if self._handles_failures:
            failure = FailureInfo.from_job(internal.find_client(job).peek(job.id))
        with RunningTask(job, failure, self._may_retry) as task:
            try:
                result: bytes | None = call(job)
            except Exception as error:  # `retry_on` decides whether the job is retried
                self._check_retry(task, error)
                raise
        _check_can_finish(task)
        try:
            if task.puts:
                task.send_sync(task.puts)
            if not task.heirs:
                _report_unread(task)
            if not (task.successors or task.heirs):
                return result
            try:
                job.delete(result or b"", put=task.successors + task.heirs)
            except KeyReused:  # another job has taken the key, and continues instead
                _report_unread(task)
                job.delete(result or b"", put=task.successors)
        except Refused as error:
            _reject_puts(error)
        return None

    async def _handle_async(self, call: JobFunction, job: AsyncJob) -> bytes | None:
        failure = None
        if self._handles_failures:
            failure = FailureInfo.from_job(await internal.call_for_job(job, jobs.peek(job.id)))
        with RunningTask(job, failure, self._may_retry) as task:
            try:
                result: bytes | None = await call(job)
            except Exception as error:  # `retry_on` decides whether the job is retried
                self._check_retry(task, error)
                raise
        await finish_background_puts()  # the delete below would precede the worker's own wait
        _check_can_finish(task)
        try:
            if task.puts:
                await task.send(task.puts)
            if not task.heirs:
                _report_unread(task)
            if not (task.successors or task.heirs):
                return result
            try:
                await job.delete(result or b"", put=task.successors + task.heirs)
            except KeyReused:  # another job has taken the key, and continues instead
                _report_unread(task)
                await job.delete(result or b"", put=task.successors)
        except Refused as error:
            _reject_puts(error)
        return None

    def _call(self, job: Job) -> bytes:
        task = find_running_task()
        assert task is not None
        if _has_begun(job):
            run_now(task.open_workflow().start())
        arguments, value, raised = self._start(task), None, None
        try:
            value = self._function(**arguments)
        except _ENDINGS as error:
            if task.workflow is None:
                raise
            raised = error
        finally:
            _watch_puts(None)
        if task.workflow is not None:
            task.pause = run_now(task.workflow.conclude(raised))
        return self._encode_result(task, value)

    async def _call_async(self, job: AsyncJob) -> bytes:
        task = find_running_task()
        assert task is not None
        task.branches = Branches(self._package)
        if _has_begun(job):
            await (workflow := task.open_workflow()).start()
            task.branches.is_job_cancelled = workflow.is_cancelled
        arguments, value, raised = self._start(task), None, None
        outer = scope.set(task.branches)
        try:
            value = await self._function(**arguments)
        except _ENDINGS as error:
            if task.workflow is None:
                raise
            raised = error
        finally:
            _watch_puts(None)
            reset_variable(outer)
        if task.workflow is not None:
            task.pause = await task.workflow.conclude(raised)
        return self._encode_result(task, value)

    def _start(self, task: RunningTask) -> dict[str, Any]:
        """Return the arguments. The handler of a dead job receives only those that it declares."""
        skips_unknown, reservation = task.failure is not None, internal.find_reservation(task.job)
        arguments = self._codec.decode_arguments(
            task.job.body, reservation.job.traits, skips_unknown
        )
        if reservation.read_signals is None:  # a successor receives the signals that arrive now
            reservation.read_signals = {}
        task.has_started = True
        _watch_puts(task.job_put)
        return arguments

    def _encode_result(self, task: RunningTask, value: object) -> bytes:
        if task.workflow is not None and task.workflow.is_cancelled:
            task.puts, task.successors, task.heirs = [], [], []
        elif task.pause is None:
            return self._codec.encode_result(value)
        return b""

    def _may_retry(self, error: Exception) -> bool:
        if isinstance(error, ExceptionGroup) and error.subgroup(self._passed_on) is not None:
            return True
        return isinstance(error, self._passed_on)

    def _check_retry(self, task: RunningTask, error: Exception) -> None:
        """Raise DeadLetter unless `retry_on` allows a retry, or the function has not run."""
        is_step_retry = internal.find_reservation(task.job).until is not None
        if task.has_started and not (is_step_retry or self._may_retry(error)):
            raise DeadLetter(error) from error


def _has_begun(job: Job | AsyncJob) -> bool:
    delivery = internal.find_reservation(job).job
    return bool(delivery.checkpoints or delivery.needs_cleanup)


def _watch_puts(on_put: Callable[[str], None] | None) -> None:
    if isinstance(attempt := current_attempt.get(), FunctionAttempt):
        attempt.on_put = on_put


def _check_can_finish(task: RunningTask) -> None:
    """Raise Snooze if the task waits, or may have given up halfway. No job may then follow it."""
    if task.pause is not None:
        raise task.pause
    if isinstance(attempt := current_attempt.get(), FunctionAttempt) and not attempt.can_succeed:
        raise Snooze(0)  # the worker reports the time limit or the cancellation instead, if any


def _report_unread(task: RunningTask) -> None:
    if task.workflow is not None and not task.workflow.is_cancelled:
        task.workflow.report_unread()


def _reject_puts(error: Refused) -> NoReturn:
    """Raise `error`, or DeadLetter if the jobs are invalid, so that no attempt could put them."""
    if type(error) in (Refused, TooLarge):
        raise DeadLetter(f"the task has run, but its jobs cannot be put: {error}") from error
    raise error
