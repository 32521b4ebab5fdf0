"""Corrections to Celery's pools, so that the worker acknowledges each task that has run."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.concurrency import prefork
from celery.exceptions import Reject, WorkerShutdown, WorkerTerminate

log = logging.getLogger("raftd.celery")


def correct_pool(consumer: Any) -> None:
    """Apply the corrections to the consumer of a worker that has not received a task yet."""
    pool = consumer.pool
    if not isinstance(pool, prefork.TaskPool):
        pool.on_apply = partial(_apply, pool.on_apply)
    elif pool.flush is not None:
        pool.flush = partial(_flush, pool.flush)


def find_size(pool: Any) -> int:
    """Return the number of tasks that a pool can run at the same time."""
    # Before Celery 5.7, `num_processes` of the gevent pool is the number of running tasks.
    return pool._pool.size if pool.is_green else pool.num_processes


def _flush(flush: Any) -> None:
    """Discard the tasks that wait for a pool process.

    Celery also forgets a task that it has sent to a process if the process has not accepted it yet.
    The task would run, and its job would be released.
    """
    tasks = flush.__self__._cache
    sent = {id: task for id, task in tasks.items() if task._write_to and not task.accepted()}
    flush()
    tasks.update({id: task for id, task in sent.items() if not task.ready()})


def _apply(
    apply: Callable[..., Any], trace: Any, *arguments: Any, callback: Any, **options: Any
) -> Any:
    on_return = partial(_task_returned, callback)
    if accept := options.get("accept_callback"):
        options["accept_callback"] = partial(_accept, accept, on_return)
    return apply(partial(_trace, trace, on_return), *arguments, callback=on_return, **options)


def _accept(accept: Callable[..., Any], on_return: Callable[..., Any], *arguments: Any) -> None:
    """Announce the start of a task. After an exception, the pool drops the task.

    Celery raises an exception if the task was terminated while it waited in the pool.
    """
    try:
        accept(*arguments)
    except BaseException as error:
        on_return(_to_rejection(error))
        raise


def _to_rejection(error: BaseException) -> ExceptionInfo:
    """Return the outcome that requeues a task."""
    return ExceptionInfo((Reject, Reject(repr(error), requeue=True), error.__traceback__))


def _task_returned(callback: Callable[..., Any], result: Any) -> Any:
    """Pass the outcome of a task to its request.

    After an exception such as SystemExit, the pool passes a bare WorkerLostError, which the request
    cannot unpack.
    """
    return callback((1, result, 0.0) if isinstance(result, ExceptionInfo) else result)


def _trace(
    trace: Callable[..., Any], on_return: Callable[..., Any], *arguments: Any, **options: Any
) -> Any:
    """Run a task, and return an exception from Celery's own code as the task's failure.

    Only `prefork` handles such an exception. `solo` exits, and the other pools keep the message.
    """
    try:
        return trace(*arguments, **options)
    except (MemoryError, WorkerShutdown, WorkerTerminate) as error:
        # The pool reports no outcome for these exceptions, and may stop the worker.
        on_return(_to_rejection(error))
        raise
    except Exception:  # result backends and signal handlers can raise any exception
        log.exception("could not process the outcome of a task")
        return 1, ExceptionInfo(), 0.0
