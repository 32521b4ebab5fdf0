"""A task's retry, next steps and result, and the verdict on its job if one of them is not stored.

Celery acknowledges a task even if such a put has failed. The pool therefore runs each task as a
`TaskAttempt`, whose puts wait for the cluster and record their errors. The pool never finishes a
job: it returns its verdict with the task's result, and the worker's main process applies it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.app.task import Context
from celery.utils.serialization import get_pickleable_etype, get_pickleable_exception
from kombu.exceptions import EncodeError

from raftd.celery.settlement import Verdict
from raftd.client import Job, RaftdError, internal
from raftd.client.brokers.follow_ups import (
    TaskAttempt,
    current_attempt,
    is_temporary,
    report_unpublished,
)
from raftd.client.brokers.support import to_failure
from raftd.client.calls.puts import is_follow_up, running_job
from raftd.client.errors import NO_ROOM_ERRORS

#: Whether the task has failed, its exception or result, and its running time. A bare exception is
#: one that Celery's tracer, which runs the task and handles its outcome, has not caught.
TraceResult: TypeAlias = tuple[int, Any, float | None] | ExceptionInfo


class AttemptEnd(NamedTuple):
    """The result of a task that has sent its retry as the job `retry_id`, or that has a verdict."""

    result: TraceResult
    retry_id: int
    verdict: Verdict | None


@dataclass
class _PoolAttempt(TaskAttempt):
    #: The first error after which the job must be kept. A task can handle other errors.
    unhandled: BaseException | None = None


#: Unlike `current_attempt`, this is still set while Celery handles an error of its own code.
_attempt: ContextVar[_PoolAttempt | None] = ContextVar("raftd_pool_attempt", default=None)


def run_attempt(
    job_id: int | None, trace: Callable[..., TraceResult], *arguments: Any
) -> AttemptEnd | TraceResult:
    """Run a task in the pool. `job_id` is None if the job is deleted before the task runs."""
    previous = _attempt.set(attempt := _PoolAttempt())
    previous_job = running_job.set(job_id or 0)
    try:
        result = trace(*arguments)
    except MemoryError:  # the worker may have to stop
        raise
    except Exception:  # `prefork` would return the exception without the verdict
        result = ExceptionInfo()
    finally:
        running_job.reset(previous_job)
        _attempt.reset(previous)
    if job_id is None or attempt.unhandled is None:
        return AttemptEnd(result, attempt.retry_id, None) if attempt.retry_id else result
    info = result[1] if isinstance(result, tuple) else result
    if isinstance(info, ExceptionInfo):  # an error in pickling would also lose the verdict
        info.type = get_pickleable_etype(info.type)
        info.exception = get_pickleable_exception(info.exception)
    return AttemptEnd(result, attempt.retry_id, _judge(job_id, attempt, attempt.unhandled))


def _judge(job_id: int, attempt: TaskAttempt, error: BaseException) -> Verdict:
    """Bury the job if the error is permanent or its retry is stored. Otherwise, requeue it."""
    text = report_unpublished(job_id, error)
    if attempt.retry_id or not is_temporary(error):
        return partial(Job.bury, error=text)
    lacks_room = attempt.can_postpone and isinstance(error, NO_ROOM_ERRORS)
    return partial(_requeue, error=text, lacks_room=lacks_room)


def _requeue(job: Job, error: str, lacks_room: bool, wait: bool) -> None:
    internal.apply(job, to_failure(job.key, error, lacks_room), wait=wait)


def _has_next_tasks(request: Context | dict[str, object]) -> bool:
    return any(request.get(name) for name in ("chain", "callbacks", "errbacks", "chord"))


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


def _task_started(sender: Task, **_: object) -> None:
    if sender.request.is_eager:
        return
    is_follow_up.set(True)  # a task from another broker can also store values in raftd
    if (attempt := _attempt.get()) is not None:
        is_in_chord = _completes_chord(sender) or _leads_to_chord(sender.request.chain or ())
        attempt.can_repeat = sender.acks_late and not is_in_chord
        current_attempt.set(attempt)


def _task_ended(sender: Task, state: str | None, retval: object, **_: object) -> None:
    if sender.request.is_eager:
        return
    is_follow_up.set(None)
    if (attempt := _attempt.get()) is None:
        return
    current_attempt.set(None)
    if isinstance(retval, EncodeError) and _has_next_tasks(sender.request):
        attempt.unhandled = retval
    # In other states, the task has handled the error, or its retry has been stored.
    elif attempt.error and (state in (states.FAILURE, states.REJECTED) or _completes_chord(sender)):
        attempt.unhandled = attempt.error


def _internal_error_raised(request: dict[str, object], exception: Exception, **_: object) -> None:
    """Handle an exception outside of a task's body, such as from sending the next task."""
    if (attempt := _attempt.get()) is None or request.get("is_eager"):
        return
    if isinstance(exception, RaftdError) or _has_next_tasks(request):
        attempt.unhandled = attempt.unhandled or exception


def _beat_started(**_: object) -> None:
    is_follow_up.set(False)  # the scheduler is a producer, even if it is embedded in a worker


# A spawned pool process imports this module when it unpickles `run_attempt`.
signals.task_prerun.connect(_task_started)
signals.task_postrun.connect(_task_ended)
signals.task_internal_error.connect(_internal_error_raised)
signals.beat_init.connect(_beat_started)
