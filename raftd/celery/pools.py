"""Corrections to Celery's pools, so that the worker acknowledges each task that has run."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.concurrency import prefork

log = logging.getLogger("raftd.celery")


def correct_pool(consumer: Any) -> None:
    """Apply the corrections to the consumer of a worker that has not received a task yet."""
    pool = consumer.pool
    if not isinstance(pool, prefork.TaskPool):
        pool.on_apply = partial(_apply, pool.on_apply)
        consumer.shutdown = partial(_shut_down, consumer, consumer.shutdown)
    elif pool.flush is not None:
        pool.flush = partial(_flush, pool.flush)


def _flush(flush: Any) -> None:
    """Discard the tasks that wait for a pool process.

    Celery also forgets a task that it has sent to a process if the process has not accepted it yet.
    The task would run, and its job would be released.
    """
    tasks = flush.__self__._cache
    sent = {id: task for id, task in tasks.items() if task._write_to and not task.accepted()}
    flush()
    tasks.update({id: task for id, task in sent.items() if not task.ready()})


def _apply(apply: Callable[..., Any], trace: Any, *arguments: Any, **options: Any) -> Any:
    return apply(partial(_trace, trace), *arguments, **options)


def _trace(trace: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Run a task, and return an exception from Celery's own code as the task's failure.

    Only `prefork` handles such an exception. `solo` exits, and the other pools keep the message.
    """
    try:
        return trace(*arguments, **options)
    except MemoryError:
        raise
    except Exception:  # result backends and signal handlers can raise any exception
        log.exception("could not process the outcome of a task")
        return 1, ExceptionInfo(), 0.0


def _shut_down(consumer: Any, shut_down: Callable[[], None]) -> None:
    """Send the acknowledgements of the last tasks, which Celery 5.3 omits."""
    consumer.perform_pending_operations()
    shut_down()
