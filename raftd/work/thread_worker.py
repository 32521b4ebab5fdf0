"""A worker that calls functions in threads."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from queue import Empty, SimpleQueue

from raftd.client.blocking import Client, Job
from raftd.errors import RaftdError
from raftd.work.bridge import run_blocking
from raftd.work.failure_log import FailureLog
from raftd.work.heartbeat import Heartbeat
from raftd.work.loop.executor import AttemptExecutor
from raftd.work.loop.own_tasks import call_in_loop, run_loop
from raftd.work.loop.watchdog import watch_loop
from raftd.work.options import REPORT_TIMEOUT_S, JobFunction, WorkOptions, is_async
from raftd.work.outcome import Attempt
from raftd.work.recycling import Recycling
from raftd.work.reserving.source import JobSource
from raftd.work.signals import handle_stop_signals
from raftd.work.stuck_calls import STUCK_STATUS, AbandonedCalls

#: Maximum time in seconds that the main thread blocks, so that it can run signal handlers and find
#: stuck functions.
_CHECK_INTERVAL_S = 0.2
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
    """A worker that runs jobs in threads, with a function for each tube.

    On the first stop signal, the worker stops reserving jobs and the grace period begins. When that
    period expires or a second signal arrives, unfinished jobs are released without recording a
    failed attempt.

    If some of the functions are `async def` functions, they share an event loop, and each of their
    jobs occupies a thread that waits for it.
    """

    def __init__(
        self, options: WorkOptions, functions: Mapping[str, JobFunction], heartbeat: Heartbeat
    ) -> None:
        self._options = options
        self._heartbeat = heartbeat
        self._recycling = Recycling(options, heartbeat)
        self._functions = functions
        self._async_tubes = {tube for tube, function in functions.items() if is_async(function)}
        self._loop = asyncio.new_event_loop() if self._async_tubes else None
        self._executor = AttemptExecutor(options.concurrency)
        self._client = Client(options.url, name=options.name, timeout=REPORT_TIMEOUT_S)
        self._failure_log = FailureLog(self._client)
        self._source: JobSource
        #: Attempts whose outcome has not been committed and logged yet.
        self._running: set[Attempt] = set()
        #: Attempts whose function has not returned. The thread that removes an attempt reports it.
        self._calls: dict[Attempt, threading.Thread] = {}
        #: Attempts whose `async def` function has not ended, even if it was abandoned.
        self._async_calls: set[Attempt] = set()
        self._loop_blocked = threading.Event()
        #: Stopped attempts whose `async def` function has ended, but may have left threads running.
        self._interrupted: set[Attempt] = set()
        #: Times by which the functions that must stop have to return.
        self._deadlines_s: dict[Attempt, float] = {}
        #: Times at which the deletes are repeated for whose results the cluster had no room.
        self._repeats_s: dict[Attempt, float] = {}
        self._abandoned = AbandonedCalls()
        self._log_slots = threading.Semaphore(_MAX_UNLOGGED)
        self._events: SimpleQueue[_Event] = SimpleQueue()
        #: Failed attempts whose consequences have not been logged yet. None marks the end.
        self._failures: SimpleQueue[Attempt | None] = SimpleQueue()
        self._signals: list[int] = []
        self._threads: set[threading.Thread] = set()
        self._thread_numbers = count(1)

    @property
    def has_stuck_calls(self) -> bool:
        """Whether an abandoned function, or a thread of a cancelled task, is still running."""
        return self._abandoned.is_any_stuck or self._executor.has_interrupted_calls

    @property
    def _needs_restart(self) -> bool:
        return self._abandoned.is_full or self._loop_blocked.is_set()

    def run(self) -> int:
        """Run until a stop signal arrives, the burst ends or the process is due for recycling.

        Return the exit status. Raises RaftdError if a client operation fails.
        """
        handle_stop_signals(self._events.put)
        options = self._options
        options.log_start()
        failure_logger = _start_daemon(self._log_consequences)
        if self._loop is not None:
            self._start_loop(self._loop)
        self._source = JobSource(self._client, options, self._heartbeat, self._start_thread)
        try:
            self._source.adjust()
            self._wait(lambda: bool(self._signals) or self._needs_restart)
            self._source.stop()
            options.log_stop(len(self._running))
            deadline_s = time.monotonic() + options.grace_s
            self._wait(lambda: len(self._signals) > 1 or time.monotonic() >= deadline_s)
            return self._exit_status()
        except BaseException as error:  # gevent raises the SystemExit of any greenlet here
            self._fail_calls(error)
            raise
        finally:
            timeout_s = _FORCED_EXIT_TIMEOUT_S if self._running else _CLOSE_TIMEOUT_S
            self._failures.put(None)
            failure_logger.join(timeout_s)
            _start_daemon(self._client.close).join(timeout_s)

    def _start_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.set_default_executor(self._executor)
        thread = _start_daemon(partial(run_loop, loop, asyncio.sleep(inf)))
        timeout_s, on_blocked = self._options.stop_timeout_s, self._loop_blocked.set
        _start_daemon(partial(watch_loop, loop, thread, self._async_calls, timeout_s, on_blocked))

    def _start_thread(self, abandoned: Attempt | None = None) -> None:
        name = f"worker {next(self._thread_numbers)}"
        self._threads.add(_start_daemon(lambda: self._run_jobs(abandoned), name))

    def _wait(self, is_over: Callable[[], bool]) -> None:
        """Log outcomes and replace stuck threads until all work is done or `is_over` returns true.

        If a thread failed, re-raise its exception.
        """
        check_s = adjust_s = 0.0
        while (self._threads or self._running) and not is_over():
            if (now_s := time.monotonic()) >= check_s:
                check_s = now_s + _CHECK_INTERVAL_S
                self._replace_stuck_threads(now_s)
                self._repeat_deletes(now_s)
            if now_s >= adjust_s:
                adjust_s = now_s + self._source.adjust()
            try:
                event = self._events.get(timeout=min(check_s, adjust_s) - now_s)
            except Empty:
                continue
            match event:
                case int():
                    self._signals.append(event)
                case BaseException():
                    raise event
                case threading.Thread():
                    self._threads.remove(event)
                case attempt, problem:
                    self._outcome_reported(attempt, problem)

    def _outcome_reported(self, attempt: Attempt, problem: RaftdError | None) -> None:
        if problem is not None and attempt.needs_room(problem):
            self._repeats_s[attempt] = time.monotonic() + attempt.delete_rejected(problem)
            return
        if attempt.drop_result(problem):
            attempt.job.delete(wait=False)  # its `on_finished` callback runs again
            return
        if attempt.log_outcome(problem, self._options.log_tracebacks):
            self._failures.put(attempt)
        self._source.job_ended(attempt)
        self._running.discard(attempt)
        self._log_slots.release()

    def _repeat_deletes(self, now_s: float) -> None:
        for attempt, due_s in list(self._repeats_s.items()):
            if now_s >= due_s:
                del self._repeats_s[attempt]
                try:
                    attempt.report(wait=False)  # the job's `on_finished` callback runs again
                except RaftdError as problem:
                    self._outcome_reported(attempt, problem)

    def _replace_stuck_threads(self, now_s: float) -> None:
        timeout_s = self._options.stop_timeout_s
        self._deadlines_s = {
            attempt: self._deadlines_s.get(attempt, now_s + timeout_s)
            for attempt in [*self._calls, *self._interrupted]
            if attempt.stop_reason
        }
        for attempt, deadline_s in self._deadlines_s.items():
            if now_s < deadline_s:
                continue
            description = attempt.describe_stuck(timeout_s)
            self._interrupted.discard(attempt)
            self._executor.abandon_threads(attempt, self._abandoned, description)
            if thread := self._calls.pop(attempt, None):
                self._heartbeat.call_ended(attempt)
                self._threads.remove(thread)
                self._abandoned.add(attempt.task or thread, description, thread.is_alive)
                if self._loop is not None:
                    self._loop.call_soon_threadsafe(attempt.interrupt)
                self._start_thread(attempt)

    def _fail_calls(self, error: BaseException) -> None:
        """Fail the running jobs. Closing the client would release them, as after a stop signal."""
        self._source.stop()
        for attempt in list(self._calls):
            with suppress(RaftdError):
                attempt.job.fail(error, default_backoff=True, wait=False)

    def _exit_status(self) -> int:
        """Log the unfinished jobs that are about to be released, and return the exit status."""
        for attempt in list(self._running):
            attempt.warn("released because the worker is stopping")
        if len(self._signals) > 1:
            return 128 + self._signals[1]
        if self._needs_restart and not self._signals:
            return STUCK_STATUS
        return 1 if self._running else 0

    def _log_consequences(self) -> None:
        """Read policies in this thread, because the main thread must not wait for the cluster."""
        while True:
            batch = [self._failures.get() for _ in range(max(1, self._failures.qsize()))]
            run_blocking(self._failure_log.log_consequences(filter(None, batch)))
            if batch[-1] is None:
                return

    def _run_jobs(self, abandoned: Attempt | None) -> None:
        """Run jobs, after reporting the attempt of the thread that this thread replaces."""
        try:
            if abandoned is not None:
                self._report(abandoned, has_returned=False)
            while (job := self._next_job()) is not None:
                if not self._run_job(job):
                    return
        except BaseException as error:  # re-raised by `run`: losing a thread is fatal
            self._events.put(error)
        else:
            self._events.put(threading.current_thread())

    def _next_job(self) -> Job | None:
        if self._needs_restart or not self._recycling.allow_reserve():
            return None
        job: Job | None = self._source.reserve()
        if job is not None and self._recycling.check_jobs():
            self._source.stop()
        return job

    def _run_job(self, job: Job) -> bool:
        """Run a job. Return False if this thread was replaced in the meantime."""
        attempt, function = Attempt(job), self._functions[job.tube]
        self._running.add(attempt)
        self._heartbeat.call_started(attempt)
        self._calls[attempt] = threading.current_thread()
        if self._loop is not None and job.tube in self._async_tubes:
            self._async_calls.add(attempt)
            call_in_loop(self._loop, attempt.call_bridged(function))
            self._async_calls.remove(attempt)
        else:
            attempt.call(function)
        if self._calls.pop(attempt, None) is None:
            return False
        if job.tube in self._async_tubes and attempt.stop_reason:
            self._interrupted.add(attempt)
        self._heartbeat.call_ended(attempt)
        self._report(attempt, has_returned=True)
        return True

    def _report(self, attempt: Attempt, has_returned: bool) -> None:
        def reported(problem: RaftdError | None) -> None:
            # The main thread writes the log, because the client's I/O thread must not block.
            self._events.put((attempt, problem))

        if self._recycling.check_memory():
            self._source.stop()
        attempt.conclude(self._options.retry_delay_s, has_returned)
        self._log_slots.acquire()
        if is_reserved := attempt.job.is_held:
            attempt.job._reservation.repeats_delete = True
            attempt.job.on_finished(reported)
        try:
            attempt.report(wait=False)
            if not is_reserved:  # the function has finished the job
                reported(None)
        except RaftdError as problem:
            reported(problem)


def _start_daemon(target: Callable[[], object], name: str | None = None) -> threading.Thread:
    thread = threading.Thread(target=target, name=name, daemon=True)
    thread.start()
    return thread
