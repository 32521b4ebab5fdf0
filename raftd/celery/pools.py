"""Corrections to Celery's pools, so that the request of each task learns how the task has ended.

Without an outcome, the task's job would stay reserved, and occupy a place in the prefetch.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.concurrency import prefork
from celery.concurrency.base import BasePool
from celery.exceptions import WorkerShutdown, WorkerTerminate

from raftd.celery.follow_ups import TraceResult, run_attempt, to_rejection
from raftd.celery.request import JobRequest

log = logging.getLogger("raftd.celery")

_Trace = Callable[..., TraceResult]
_Callback = Callable[[TraceResult], None]


def correct_pool(pool: BasePool) -> None:
    """Apply the corrections, unless the pool already has them."""
    if getattr(pool.on_apply, "func", None) is _apply:
        return
    is_prefork = isinstance(pool, prefork.TaskPool)
    pool.on_apply = partial(_apply, pool.on_apply, is_prefork)
    if is_prefork and pool.flush is not None:
        pool.flush = partial(_flush, pool.flush)


def find_size(pool: BasePool) -> int:
    """Return the number of tasks that a pool can run at the same time."""
    # Before Celery 5.7, `num_processes` of the gevent pool is the number of running tasks.
    return pool._pool.size if pool.is_green else pool.num_processes


def _flush(flush: Any) -> None:
    """Discard the tasks that wait for a pool process, as the worker does when it stops.

    Celery also forgets a task that it has sent to a process if the process has not accepted it yet.
    The task would run, and its job would be released.
    """
    tasks = flush.__self__._cache
    sent = {id: task for id, task in tasks.items() if task._write_to and not task.accepted()}
    flush()
    tasks.update({id: task for id, task in sent.items() if not task.ready()})


def _apply(
    apply: Callable[..., object],
    is_prefork: bool,
    trace: _Trace,
    arguments: tuple[Any, ...] = (),
    *others: Any,
    **options: Any,
) -> object:
    """Pass a task to the pool. Extensions such as celery-batches pass functions of their own."""
    callback = options.get("callback")
    if callback and not is_prefork:
        trace = partial(_trace, trace, callback)
        if accept := options.get("accept_callback"):
            options["accept_callback"] = partial(_accept, accept, callback)
    if not isinstance(request := getattr(callback, "__self__", None), JobRequest):
        return apply(trace, arguments, *others, **options)
    job = request.raftd.job if request.task.acks_late else None
    id, time_limit_s = (job.id, job.time_limit) if job else (0, None)
    return apply(run_attempt, (id, time_limit_s, trace, *arguments), *others, **options)


def _accept(
    accept: Callable[[int, float], None], callback: _Callback, pid: int, time_s: float
) -> None:
    """Announce the start of a task. After an exception, the pool drops the task.

    Celery raises an exception if the task was terminated while it waited in the pool.
    """
    try:
        accept(pid, time_s)
    except BaseException as error:
        callback(to_rejection(error))
        raise


def _trace(trace: _Trace, callback: _Callback, *arguments: Any, **options: Any) -> TraceResult:
    """Run a task, and return an exception from Celery's own code as the task's failure.

    Only `prefork` handles such an exception. `solo` exits, and the other pools keep the message.
    """
    try:
        return trace(*arguments, **options)
    except (MemoryError, WorkerShutdown, WorkerTerminate) as error:
        # The pool reports no outcome for these exceptions, and may stop the worker.
        callback(to_rejection(error))
        raise
    except Exception:  # result backends and signal handlers can raise any exception
        log.exception("could not process the outcome of a task")
        return 1, ExceptionInfo(), 0.0
