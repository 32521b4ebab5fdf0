"""The options of a worker, and helpers for all its parts."""

import logging
import os
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from inspect import iscoroutinefunction
from typing import Any, NoReturn

import msgspec

from raftd.work.integrations import tracker

log = logging.getLogger("raftd.work")
LOGGERS = ("raftd.work", "raftd.client")

#: How long a worker keeps trying to report a result while no node is reachable. The timeout is
#: generous because the job runs again if its result is never reported.
REPORT_TIMEOUT_S = 86_400.0
#: Maximum time in seconds for the remaining tasks, threads and exit handlers of a child process.
EXIT_TIMEOUT_S = 10.0
#: Maximum time in seconds to flush the log and the output, whose readers can have stalled.
_FLUSH_TIMEOUT_S = 5.0

#: A function that processes a `Job`, or an `async def` function that processes an `AsyncJob`.
JobFunction = Callable[[Any], Any]
#: The function of each tube.
Functions = Mapping[str, JobFunction]
#: Returns the block around each call of application code in a thread. Its arguments are whether the
#: thread is the only one of its pool, and whether several running jobs share it.
CallHook = Callable[[bool, bool], AbstractContextManager[None]]


def no_hook(is_only_thread: bool, is_shared: bool) -> AbstractContextManager[None]:
    return nullcontext()


class WorkOptions(msgspec.Struct, frozen=True):
    """Options for `raftd work`.

    `retry_delay_s` is the delay before a failed job is retried, or None for the default backoff.
    `grace_s` is the grace period after a stop signal. `concurrency` limits the number of running
    jobs. `prefetch` limits the number of reserved jobs and must be at least `concurrency`. With
    `adapts_prefetch`, the limit rises while jobs are short.
    `stop_timeout_s` is the time that a function has to return after a cancellation or a time limit.
    With `is_burst`, the worker exits when no job is ready. A process is replaced after `max_jobs`
    jobs, or above `max_memory_mib`. The processes of a burst share the file `burst_journal`.
    `lifespan` is the MODULE:NAME of a context manager.
    """

    url: str | None
    tubes: tuple[str, ...]
    retry_delay_s: float | None
    concurrency: int
    prefetch: int
    adapts_prefetch: bool
    grace_s: float
    log_tracebacks: bool
    stop_timeout_s: float
    is_burst: bool
    name: str
    max_jobs: int | None
    max_memory_mib: int | None
    burst_journal: int | None = None
    lifespan: str | None = None
    health_port: int | None = None


def is_async(function: JobFunction) -> bool:
    """Return whether `function` is an `async def` function, or an object with such a `__call__`."""
    return iscoroutinefunction(function) or iscoroutinefunction(type(function).__call__)


def exit_later(delay_s: float, status: int) -> None:
    """Call `exit_now` if the process still runs after `delay_s`."""
    timer = threading.Timer(delay_s, exit_now, (status,))
    timer.daemon = True
    timer.start()


def exit_now(status: int) -> NoReturn:
    """Exit without waiting for running threads and tasks."""
    try:
        with suppress(RuntimeError):  # no thread can start while Python shuts down
            threading.Timer(_FLUSH_TIMEOUT_S, os._exit, (status,)).start()
        if tracker.current is not None:
            tracker.current.flush()
        logging.shutdown()
        sys.stdout.flush()
    finally:  # the output can be a broken pipe, or a file on a full disk
        os._exit(status)


def write_error(text: str) -> None:
    """Write `text` and a line end to standard error, which all processes of a worker share.

    With unbuffered output, `print` writes twice, and another process can write in between.
    """
    with suppress(OSError):  # the workers do not depend on a reader of the log
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()
