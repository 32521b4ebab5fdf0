"""The handlers that run the task in a job."""

import asyncio
import json
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import iscoroutinefunction
from random import SystemRandom
from traceback import format_exception

from asgiref.sync import async_to_sync
from django.db import close_old_connections, reset_queries

from raftd.client import Job, JobInfo, NotAuthorized, Retry, internal
from raftd.client.brokers.policy_reader import read_policy
from raftd.client.calls.attempts import TaskAttempt, current_attempt
from raftd.django.api import Task, normalize_json, signals
from raftd.django.task import RaftdTaskContext
from raftd.django.task_results import TaskCall, TaskRecord, decode, encode
from raftd.work import Bury, DeadLetter, Snooze
from raftd.work.bridge import BridgedJob
from raftd.work.options import log as work_log

#: The retries in a tube whose policy does not define them. They are those of typed tasks.
_MAX_ATTEMPTS = 10
_BACKOFF = Retry(initial_s=1.0, factor=3.0, longest_s=3600.0, jitter=0.1)

#: Whether the failure that Django is about to log is only a warning. Django mails errors to ADMINS.
_is_warning: ContextVar[bool] = ContextVar("raftd_is_warning", default=False)


def _lower_level(record: logging.LogRecord) -> bool:
    """Apply `_is_warning` to a record. This is a logging filter."""
    if _is_warning.get() and record.levelno > logging.WARNING:
        record.levelno, record.levelname = logging.WARNING, "WARNING"
    return True


def _pass_on_death(record: logging.LogRecord) -> bool:
    """Move the error for a dead job to Django's logger, which can mail it. This is a filter."""
    is_death = record.levelno == logging.ERROR and hasattr(record, "dead_job")
    if is_passed_on := is_death and not signals.logger.disabled:
        signals.logger.handle(record)
    return not is_passed_on


signals.logger.addFilter(_lower_level)
work_log.addFilter(_pass_on_death)


def run_task_like_request(job: Job) -> bytes:
    """Call `run_task`, and close broken or expired database connections before and after it."""
    reset_queries()
    close_old_connections()
    try:
        return run_task(job)
    finally:
        close_old_connections()


def run_task(job: Job) -> bytes:
    """Run the task in a job, and return the job's result. This is a handler for `raftd work`."""
    with (current_attempt.get() or TaskAttempt(job.id, waits=False)).activate():
        return _run_task(job)


def _run_task(job: Job) -> bytes:
    try:
        record = TaskRecord(decode(job.body, TaskCall))
    except ValueError as error:
        raise Bury(error) from None
    _apply_default_retries(job)
    try:
        task = record.call.load_task()
    except Exception as error:  # it is retried, because another worker may already run newer code
        with _choose_level(job, error):
            signals.logger.exception("could not import the task %r", record.call.task_path)
        raise
    if job.attempts:
        record.add_failures(_peek(job), job.attempts)
    record.attempt_started(internal.find_name(internal.find_client(job)), time.time())
    sender, started = type(task.get_backend()), record.to_result(job.id, task)
    signals.task_started.send_robust(sender, task_result=started)

    def finish(status: str) -> None:
        record.status, record.finished_at = status, time.time()
        # An error in a receiver must not repeat a successful task.
        signals.task_finished.send_robust(sender, task_result=record.to_result(job.id, task))

    context = [RaftdTaskContext(task_result=started, job=job)] if task.takes_context else []
    try:
        record.return_value = _call(task, job, [*context, *started.args], started.kwargs)
    except Snooze:
        raise
    except BaseException as error:  # includes the cancellation of a coroutine
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        record.errors.append((path, "".join(format_exception(error))))
        with _choose_level(job, error):
            finish("FAILED")
        raise
    finish("SUCCESSFUL")
    return encode(record)


def _apply_default_retries(job: Job) -> None:
    """Supply the retry rules that the tube's policy lacks. Raises DeadLetter."""
    reservation = internal.find_reservation(job)
    reservation.default_delay_s = _BACKOFF.wait_s(job.attempts + 1, SystemRandom())
    policy = read_policy(internal.find_client(job), job.tube) if job.attempts else None
    if policy is not None and policy.max_attempts is None:
        reservation.default_max_attempts = _MAX_ATTEMPTS
        job.is_last_attempt = job.attempts + 1 >= _MAX_ATTEMPTS
        if job.attempts >= _MAX_ATTEMPTS:  # the last attempt has crashed or timed out
            raise DeadLetter(f"not started, because {job.attempts} attempts have failed")


@contextmanager
def _choose_level(job: Job, error: BaseException) -> Iterator[None]:
    """Let the block log `error` as an error only if it is final.

    This record has a traceback, so it replaces the error that the worker logs for a dead job.
    """
    is_error = (isinstance(error, Bury) or job.is_last_attempt) and job.is_held
    internal.find_reservation(job).is_death_handled = is_error
    previous = _is_warning.set(not is_error)
    try:
        yield
    finally:
        _is_warning.reset(previous)


def _peek(job: Job) -> JobInfo | None:
    try:
        return internal.find_client(job).peek(job.id)
    except NotAuthorized:  # the task can run without its earlier errors
        return None


def _call(task: Task, job: Job, args: list[object], kwargs: dict[str, object]) -> object:
    """Return the result of a task's function as a JSON value."""

    async def call_until_stopped() -> object:
        runner, bridged = asyncio.current_task(), BridgedJob(job)
        assert runner is not None
        bridged.on_lost(runner.cancel)
        bridged.on_cancelled(runner.cancel)
        return await task.func(*args, **kwargs)

    if iscoroutinefunction(task.func):
        # The queries of the coroutine then run in this thread, and use its connections.
        value = async_to_sync(call_until_stopped)()
    else:
        value = task.func(*args, **kwargs)
    try:
        value = normalize_json(value)
        json.dumps(value)  # rejects more values, such as very large integers
        return value
    except (TypeError, ValueError, RecursionError) as error:
        raise Bury(error) from error  # a retry would repeat the work, and fail again
