"""The events of a task in its pool, from which its `TaskAttempt` derives the verdict on its job.

Celery acknowledges a task even if its retry, next step or result was not stored, or if its function
has not started because the result backend is down. The pool never finishes a job: it returns the
verdict with the task's result, and the worker's main process applies it.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from mmap import mmap
from time import monotonic
from traceback import walk_tb
from typing import Any, NamedTuple

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.app.task import Context
from celery.app.trace import TraceInfo
from celery.exceptions import Reject
from celery.utils.serialization import get_pickleable_etype, get_pickleable_exception
from kombu.exceptions import EncodeError

from raftd.celery import early_jobs
from raftd.client import Job, RaftdError
from raftd.client.calls.attempts import TaskAttempt, Verdict, current_attempt
from raftd.client.calls.puts import is_broker_follow_up
from raftd.client.errors import describe_error

log = logging.getLogger("raftd.celery")

#: Whether the task has failed, its exception or result, and its running time. A bare exception is
#: one that Celery's tracer, which runs the task and handles its outcome, has not caught.
type TraceResult = tuple[int, Any, float | None] | ExceptionInfo
#: The ids of the jobs whose tasks could not store a message or a result, as a hash table that the
#: pool's processes share with the main process. A process that dies returns no verdict.
_incomplete_jobs = memoryview(mmap(-1, 1 << 15)).cast("Q")
_handle_error_state = TraceInfo.handle_error_state


class AttemptEnd(NamedTuple):
    """The result of a task that has sent its retry as the job `retry_id`, or that has a verdict."""

    result: TraceResult
    retry_id: int
    verdict: Verdict | None


@dataclass(eq=False)
class _PoolAttempt(TaskAttempt):
    """An attempt that `waits` from `task_prerun` to `task_postrun`."""

    started_s: float = field(default_factory=monotonic)
    #: Whether Celery has sent `task_prerun`. An earlier exception is due to an invalid message.
    is_prepared: bool = False
    #: Whether Celery has called the task's `before_start` or its function.
    has_run: bool = False
    #: Whether a step of a chain follows. Older versions of Celery remove it from the request.
    has_next_step: bool = False
    rejection: Verdict | None = None
    #: The first error after which the job must be kept. A task can handle other errors.
    unhandled: BaseException | None = None

    def request_failed(self, error: BaseException) -> None:
        super().request_failed(error)
        _incomplete_jobs[self.job_id % len(_incomplete_jobs)] = self.job_id

    def keep_job(self, error: BaseException) -> None:
        self.request_failed(error)
        self.unhandled = self.unhandled or error

    @property
    def runs_again(self) -> bool:
        """Whether the job is retried if the task fails now, because a request has failed."""
        verdict = replace(self, error=self.unhandled or self.error).judge(rejection=self.rejection)
        return bool(self.job_id) and verdict is not None and verdict.action != "bury"

    def has_next_tasks(self, request: Context | dict[str, object]) -> bool:
        names = "chain", "callbacks", "errbacks", "chord"
        return self.has_next_step or any(request.get(name) for name in names)


class _ForeignAttempt(TaskAttempt):
    """The attempt of a task from another broker, which can put jobs and store values in raftd."""


class _StartError(BaseException):
    """An exit from Celery's tracer, which would fail the task and its workflow."""

    def __init__(self, error: Exception) -> None:
        self.error = error


def run_attempt(
    job_id: int, time_limit_s: float | None, trace: Callable[..., TraceResult], *arguments: Any
) -> AttemptEnd | TraceResult:
    """Run a task in the pool. `job_id` is 0 if the job is deleted before the task runs."""
    attempt = _PoolAttempt(job_id, monotonic() + (time_limit_s or inf), waits=False)
    crash = None
    try:
        with attempt.activate():
            result = trace(*arguments)
    except MemoryError:  # the worker may have to stop
        raise
    except _StartError as stop:
        crash, result = stop.error, to_rejection(stop.error)
        log.error("could not start the task of job %d", job_id, exc_info=crash)
    except Exception as error:  # `prefork` would return the exception without the verdict
        result = ExceptionInfo()
        if not attempt.is_prepared:
            attempt.rejection = Verdict.from_error("bury", error)
    if _incomplete_jobs[slot := job_id % len(_incomplete_jobs)] == job_id:
        _incomplete_jobs[slot] = 0
    attempt.error = attempt.unhandled
    if not job_id or (verdict := attempt.judge(crash=crash, rejection=attempt.rejection)) is None:
        return AttemptEnd(result, attempt.retry_id, None) if attempt.retry_id else result
    info = result[1] if isinstance(result, tuple) else result
    if isinstance(info, ExceptionInfo) and attempt.error and attempt.runs_again:
        result = to_rejection(attempt.error)  # or the main process could store a failure
    elif isinstance(info, ExceptionInfo):  # an error in pickling would also lose the verdict
        info.type = get_pickleable_etype(info.type)
        info.exception = get_pickleable_exception(info.exception)
    return AttemptEnd(result, attempt.retry_id, verdict)


def function_returned() -> None:
    """Handle the return of the running task's function, before its result is stored."""
    if isinstance(attempt := current_attempt.get(), _PoolAttempt) and attempt.job_id:
        early_jobs.announce_end(attempt.job_id, monotonic() - attempt.started_s)


def judge_lost_task(job: Job | None, error: BaseException) -> Verdict | None:
    """Return the verdict on a job whose process has died, if Celery would delete the job."""
    if job is None or _incomplete_jobs[job.id % len(_incomplete_jobs)] != job.id:
        return None
    return Verdict("bury", f"could not publish a message before {describe_error(error)}")


def to_rejection(error: BaseException) -> TraceResult:
    """Return the outcome that requeues a task."""
    return 1, ExceptionInfo((Reject, Reject(repr(error), requeue=True), error.__traceback__)), 0.0


def _completes_chord(task: Task) -> bool:
    """Return whether a task may send the body of a chord. If that fails, Celery fails the chord."""
    return bool(task.request.chord) or task.name == "celery.chord_unlock"


def _leads_to_chord(chain: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a later step is a member of a chord, which fails if this task fails."""
    return any(
        "chord" in step.get("options", ())
        or (step.get("subtask_type") == "chord" and _leads_to_chord([step["kwargs"]["body"] or {}]))
        for step in chain
    )


def _describe_action(error: Exception, has_successors: bool) -> str:
    """Return the action that has failed. Celery sends the next tasks before it stores a result."""
    functions = {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
    if "mark_as_done" in functions and has_successors:
        return "store its result (its next tasks were sent, and a kick sends them again)"
    return "store its state or send its next tasks"


def _task_started(sender: Task, **_: object) -> None:
    if sender.request.is_eager:
        return
    if isinstance(attempt := current_attempt.get(), _PoolAttempt):
        is_in_chord = _completes_chord(sender) or _leads_to_chord(sender.request.chain or ())
        attempt.can_repeat = sender.acks_late and not is_in_chord
        attempt.has_next_step = bool(sender.request.chain)
        attempt.waits = attempt.is_prepared = True
    elif attempt is None:
        current_attempt.set(_ForeignAttempt(waits=False))


def _function_failed(info: TraceInfo, *arguments: Any, **options: Any) -> ExceptionInfo:
    """Record that the function has run, before Celery stores its failure and calls any hook.

    Celery has no signal between the preparation of a task and its function. If a hook such as
    `on_failure` raises an exception, `task_postrun` has no state, as for a task that has not run.

    A task that runs again has not failed, so it is rejected instead: no errback is called.
    """
    if isinstance(attempt := current_attempt.get(), _PoolAttempt):
        attempt.has_run = True
        is_own_failure = info.state == states.FAILURE and not options.get("eager")
        if is_own_failure and attempt.error and attempt.runs_again:
            log.warning("the task of job %d will run again", attempt.job_id, exc_info=info.retval)
            attempt.keep_job(attempt.error)
            info.state = states.REJECTED
            return ExceptionInfo()
    return _handle_error_state(info, *arguments, **options)


def _task_ended(sender: Task, state: str | None, retval: object, **_: object) -> None:
    if sender.request.is_eager:
        return
    if isinstance(attempt := current_attempt.get(), _ForeignAttempt):
        current_attempt.set(None)
    if not isinstance(attempt, _PoolAttempt):
        return
    attempt.waits = False
    attempt.has_run |= state is not None
    if isinstance(retval, EncodeError) and attempt.has_next_tasks(sender.request):
        attempt.keep_job(retval)
    # In other states, the task has handled the error, or its retry has been stored.
    elif attempt.error and (state in (states.FAILURE, states.REJECTED) or _completes_chord(sender)):
        attempt.keep_job(attempt.error)


def _internal_error_raised(request: dict[str, object], exception: Exception, **_: object) -> None:
    """Handle an exception outside of a task's function, such as from storing its state."""
    attempt = current_attempt.get()
    if not isinstance(attempt, _PoolAttempt) or request.get("is_eager"):
        return
    if not attempt.is_prepared:
        attempt.rejection = Verdict.from_error("bury", exception)
    elif isinstance(exception, RaftdError) or (attempt.has_run and attempt.has_next_tasks(request)):
        if not isinstance(exception, RaftdError):
            has_successors = attempt.has_next_step or bool(request.get("callbacks"))
            vars(exception).setdefault("raftd_action", _describe_action(exception, has_successors))
        attempt.keep_job(exception)
    elif attempt.job_id and not attempt.has_run:
        raise _StartError(exception)


def _beat_started(**_: object) -> None:
    is_broker_follow_up.set(False)  # the scheduler is a producer, even within a worker


# A spawned pool process imports this module when it unpickles `run_attempt`.
TraceInfo.handle_error_state = _function_failed
signals.task_prerun.connect(_task_started)
signals.task_postrun.connect(_task_ended)
signals.task_internal_error.connect(_internal_error_raised)
signals.beat_init.connect(_beat_started)
