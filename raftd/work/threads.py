"""A worker that calls functions in threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

from raftd.client.blocking import Client, Job, Jobs
from raftd.errors import RaftdError
from raftd.work.options import REPORT_TIMEOUT_S, WorkOptions
from raftd.work.outcome import Attempt, check_result
from raftd.work.signals import handle_stop_signals

#: Maximum time in seconds that the main thread blocks, so that it can run signal handlers.
_CHECK_INTERVAL_S = 1.0
#: Seconds allowed for releasing unfinished jobs when the worker exits.
_FORCED_EXIT_TIMEOUT_S = 0.5
#: Seconds allowed for closing the client, which waits for the function's calls with `wait=False`.
_CLOSE_TIMEOUT_S = 3.0
#: Maximum number of outcomes waiting to be logged. Worker threads block at this limit.
_MAX_UNLOGGED = 1_000

#: A signal number, a thread that has ended, the exception that ended a thread, or an attempt and
#: the result of reporting it.
_Event = int | threading.Thread | BaseException | tuple[Attempt, RaftdError | None]


class Threads:
    """A worker that runs jobs in threads until it receives a stop signal.

    On the first signal, the worker stops reserving jobs and the grace period begins. When that
    period expires or a second signal arrives, unfinished jobs are released without recording a
    failed attempt.
    """

    def __init__(self, options: WorkOptions, function: Callable[[Job], Any]) -> None:
        self._options = options
        self._function = function
        self._client = Client(options.url, timeout=REPORT_TIMEOUT_S)
        #: Attempts whose outcome has not been committed and logged yet.
        self._running: set[Attempt] = set()
        self._log_slots = threading.Semaphore(_MAX_UNLOGGED)
        self._events: SimpleQueue[_Event] = SimpleQueue()
        self._threads: set[threading.Thread] = set()

    def run(self) -> int:
        """Run until a stop signal arrives. Return exit status 0 if no job was interrupted.

        Raises RaftdError if a client operation fails.
        """
        handle_stop_signals(self._events.put)
        options = self._options
        options.log_start()
        try:
            jobs = self._client.jobs(
                *options.tubes, prefetch=options.prefetch, concurrency=options.concurrency
            )
            for number in range(options.concurrency):
                thread = threading.Thread(
                    target=self._run_jobs, args=(jobs,), name=f"worker {number + 1}", daemon=True
                )
                self._threads.add(thread)
                thread.start()
            self._wait(float("inf"))
            jobs.stop()
            options.log_stop(len(self._running))
            return self._exit_status(self._wait(time.monotonic() + options.grace_s))
        finally:
            closing = threading.Thread(target=self._client.close, daemon=True)
            closing.start()
            closing.join(_FORCED_EXIT_TIMEOUT_S if self._running else _CLOSE_TIMEOUT_S)

    def _wait(self, until_s: float) -> int:
        """Log outcomes until a signal arrives, all work is done, or the deadline `until_s` passes.

        Return the signal number, or 0. If a thread failed, re-raise its exception.
        """
        while (self._threads or self._running) and (remaining_s := until_s - time.monotonic()) > 0:
            try:
                event = self._events.get(timeout=min(remaining_s, _CHECK_INTERVAL_S))
            except Empty:
                continue
            match event:
                case int():
                    return event
                case BaseException():
                    raise event
                case threading.Thread():
                    self._threads.remove(event)
                case attempt, problem:
                    attempt.log_outcome(problem)
                    self._running.discard(attempt)
                    self._log_slots.release()
        return 0

    def _exit_status(self, signal_number: int) -> int:
        """Log the unfinished jobs that are about to be released, and return the exit status."""
        for attempt in list(self._running):
            attempt.warn("released because the worker is stopping")
        if signal_number:
            return 128 + signal_number
        return 1 if self._running else 0

    def _run_jobs(self, jobs: Jobs) -> None:
        try:
            for job in jobs:
                self._run_job(job)
        except BaseException as error:  # re-raised by `run`: losing a thread is fatal
            self._events.put(error)
        else:
            self._events.put(threading.current_thread())

    def _run_job(self, job: Job) -> None:
        attempt = Attempt(job, self._options)
        self._running.add(attempt)
        error: BaseException | None = None
        try:
            error = check_result(self._function(job))
        except BaseException as exception:
            # sys.exit() in the function must fail the job, not stop the worker.
            error = exception

        def reported(problem: RaftdError | None) -> None:
            # The main thread writes the log, because the client's I/O thread must not block.
            self._events.put((attempt, problem))

        self._log_slots.acquire()
        if is_reserved := job.is_held:
            job.on_finished(reported)
        try:
            attempt.report(error, wait=False)
            if not is_reserved:  # the function has finished the job
                reported(None)
        except RaftdError as problem:
            reported(problem)
