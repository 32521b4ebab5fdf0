"""A worker that calls functions in threads."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

from raftd.client.blocking import Client, Job, Jobs
from raftd.errors import RaftdError
from raftd.work.options import REPORT_TIMEOUT_S, Options, log
from raftd.work.outcome import check_result, determine_outcome, format_line
from raftd.work.signals import handle_stop_signals

#: Maximum time in seconds that the main thread blocks, so that it can run signal handlers.
_CHECK_INTERVAL_S = 1.0
#: Seconds allowed for releasing unfinished jobs when the worker exits.
_FORCED_EXIT_TIMEOUT_S = 0.5
#: Seconds allowed for closing the client, which waits for the function's calls with `wait=False`.
_CLOSE_TIMEOUT_S = 3.0


class Threads:
    """A worker that runs jobs in threads until SIGTERM or SIGINT.

    On the first signal, the worker stops reserving jobs and the grace period begins. When that
    period expires or a second signal arrives, unfinished jobs are released without recording a
    failed attempt.
    """

    def __init__(self, options: Options, function: Callable[[Job], Any]) -> None:
        self._options = options
        self._function = function
        self._client = Client(options.url, timeout=REPORT_TIMEOUT_S)
        #: Monotonic start times of the jobs whose outcome is not committed yet.
        self._running: dict[Job, float] = {}
        #: Signal numbers, exceptions raised in threads, or None if the worker may be idle.
        self._events: SimpleQueue[int | BaseException | None] = SimpleQueue()
        self._threads: set[threading.Thread] = set()

    def run(self) -> int:
        """Run until a stop signal arrives. Return exit status 0 if no job was interrupted.

        Raises RaftdError if a client operation fails.
        """
        handle_stop_signals(self._events.put)
        log.info(
            "running jobs from %s, up to %d at a time",
            ", ".join(self._options.tubes),
            self._options.concurrency,
        )
        try:
            options = self._options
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
            if self._running:
                log.warning(
                    "stopping: %d jobs have %g s to finish",
                    len(self._running),
                    self._options.grace_s,
                )
            signal_number = self._wait(time.monotonic() + self._options.grace_s)
            return self._exit_status(signal_number)
        finally:
            closing = threading.Thread(target=self._client.close, daemon=True)
            closing.start()
            closing.join(_FORCED_EXIT_TIMEOUT_S if self._running else _CLOSE_TIMEOUT_S)

    def _wait(self, until_s: float) -> int:
        """Wait until a signal arrives, all work is done, or the deadline `until_s` passes.

        Return the signal number, or 0. If a thread failed, re-raise its exception.
        """
        while (self._threads or self._running) and (remaining_s := until_s - time.monotonic()) > 0:
            try:
                event = self._events.get(timeout=min(remaining_s, _CHECK_INTERVAL_S))
            except Empty:
                continue
            if isinstance(event, int):
                return event
            if event is not None:
                raise event
        return 0

    def _exit_status(self, signal_number: int) -> int:
        """Log the unfinished jobs that are about to be released, and return the exit status."""
        for job, started_s in list(self._running.items()):
            log.warning(format_line(job, started_s, "released because the worker is stopping"))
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
            self._threads.discard(threading.current_thread())
            self._events.put(None)

    def _run_job(self, job: Job) -> None:
        started_s = self._running[job] = time.monotonic()
        error: BaseException | None = None
        try:
            error = check_result(self._function(job))
        except BaseException as exception:
            # sys.exit() in the function must fail the job, not stop the worker.
            error = exception
        outcome = determine_outcome(error, self._options.retry_delay_s)

        def reported(problem: RaftdError | None) -> None:
            if problem is not None:
                outcome.log_unreported(job, started_s, problem)
            self._running.pop(job, None)
            if not self._threads:
                self._events.put(None)

        if job.is_held:
            job.on_finished(reported)
        else:  # the function has finished the job, or the reservation has expired
            reported(None)
        try:
            outcome.report(job, wait=False)
            outcome.log_result(job, started_s, error, self._options.log_tracebacks)
        except RaftdError as problem:
            reported(problem)
