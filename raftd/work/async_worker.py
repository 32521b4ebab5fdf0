"""A worker that runs `async def` functions as asyncio tasks."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import Any

from raftd.client.asynchronous import AsyncClient, AsyncJob
from raftd.errors import RaftdError
from raftd.work.failure_log import FailureLog
from raftd.work.heartbeat import Heartbeat
from raftd.work.loop.executor import AttemptExecutor
from raftd.work.loop.own_tasks import start_own_task
from raftd.work.loop.watchdog import watch_loop
from raftd.work.options import REPORT_TIMEOUT_S, JobFunction, WorkOptions, exit_later, exit_now
from raftd.work.outcome import Attempt
from raftd.work.recycling import Recycling
from raftd.work.reserving.source import JobSource
from raftd.work.signals import handle_stop_signals, start_background_thread
from raftd.work.stuck_calls import STUCK_STATUS, AbandonedCalls

#: Seconds to wait for cancelled tasks after the grace period, and after a second signal.
_CANCEL_TIMEOUT_S = 3.0
_FORCED_EXIT_TIMEOUT_S = 0.5
#: Seconds that a task has to end after it was cancelled for the second time.
_ABANDON_DELAY_S = 1.0


class Tasks:
    """A worker that runs jobs as asyncio tasks, with a function for each tube.

    Shutdown works as in `Threads`, except that running tasks are cancelled. A task is also
    cancelled if its job is lost or cancelled. After a cancellation or a time limit, a task that
    outlasts the stop timeout is cancelled again, and then abandoned.
    """

    def __init__(self, options: WorkOptions, heartbeat: Heartbeat) -> None:
        self._options = options
        self._heartbeat = heartbeat
        self._recycling = Recycling(options, heartbeat)
        self._client = AsyncClient(options.url, name=options.name, timeout=REPORT_TIMEOUT_S)
        self._failure_log = FailureLog(self._client)
        self._source: JobSource
        self._abandoned = AbandonedCalls()
        self._executor = AttemptExecutor(options.concurrency)
        self._slots = asyncio.Semaphore(0)
        #: The tasks that wait for functions and report their outcomes.
        self._tasks: set[asyncio.Task[None]] = set()
        #: Whether the grace period is over, and the worker has cancelled its tasks.
        self._has_cancelled = False
        #: Attempts whose function has neither returned nor been abandoned, and their `_tasks`.
        self._calls: dict[Attempt, asyncio.Task[None]] = {}
        #: The attempts of `_calls` whose stop timeout has begun.
        self._stopped: set[Attempt] = set()
        #: Set by the first signal, or when too many calls have been abandoned.
        self._stopping = asyncio.Event()
        self._second_signal = asyncio.Event()
        self._signals: list[int] = []
        #: The delays and statuses of forced exits. With gevent, a signal handler must not start a
        #: timer, which would block.
        self._exits: SimpleQueue[tuple[float, int]] = SimpleQueue()

    @property
    def has_stuck_calls(self) -> bool:
        """Whether an abandoned task, or a thread of a cancelled task, is still running."""
        return self._abandoned.is_any_stuck or self._executor.has_interrupted_calls

    async def run(self, functions: Mapping[str, JobFunction]) -> int:
        """Run until a stop signal arrives, the burst ends or the process is due for recycling.

        Return the exit status. Raises RaftdError.
        """
        loop = asyncio.get_running_loop()
        loop.set_default_executor(self._executor)
        handle_stop_signals(lambda number: self._signal(loop, number))
        thread, timeout_s = threading.main_thread(), self._options.stop_timeout_s
        on_blocked = partial(exit_now, STUCK_STATUS)
        start_background_thread(
            partial(watch_loop, loop, thread, self._calls, timeout_s, on_blocked)
        )
        start_background_thread(self._schedule_exits)
        self._options.log_start()
        async with self._client:
            reserving = start_own_task(loop, self._reserve_jobs(functions))
            stopping = start_own_task(loop, self._stopping.wait())
            await asyncio.wait({reserving, stopping}, return_when=asyncio.FIRST_COMPLETED)
            stopping.cancel()
            reserving.cancel()
            with suppress(asyncio.CancelledError):
                await reserving
            self._options.log_stop(len(self._tasks))
            second_signal = start_own_task(loop, self._second_signal.wait())
            await self._wait_for_tasks(self._options.grace_s, second_signal)
            status, self._has_cancelled = self._exit_status(), True
            for task in self._tasks:
                task.cancel("the worker is stopping")
            await self._wait_for_tasks(
                _FORCED_EXIT_TIMEOUT_S if second_signal.done() else _CANCEL_TIMEOUT_S
            )
            for task in self._tasks:  # kill commands that ignored SIGTERM
                task.cancel("the worker is stopping")
            await self._wait_for_tasks(_FORCED_EXIT_TIMEOUT_S)
            second_signal.cancel()
        return status

    def _exit_status(self) -> int:
        if len(self._signals) > 1:
            return 128 + self._signals[1]
        if self._abandoned.is_full and not self._signals:
            return STUCK_STATUS
        return 1 if self._tasks else 0

    def _signal(self, loop: asyncio.AbstractEventLoop, number: int) -> None:
        """Notify the event loop, and schedule a forced exit in case the loop is blocked."""
        self._signals.append(number)
        if len(self._signals) == 1:
            self._exits.put((self._options.grace_s + 2 * _CANCEL_TIMEOUT_S, 128 + number))
            loop.call_soon_threadsafe(self._stopping.set)
        else:
            self._exits.put((_CANCEL_TIMEOUT_S, 128 + number))
            loop.call_soon_threadsafe(self._second_signal.set)

    def _schedule_exits(self) -> None:
        while True:
            exit_later(*self._exits.get())

    async def _wait_for_tasks(self, seconds: float, *signals: asyncio.Task[Any]) -> None:
        """Wait up to `seconds` for all tasks to finish or for one of `signals` to arrive."""
        deadline_s = time.monotonic() + seconds
        while (
            self._tasks
            and not any(signal.done() for signal in signals)
            and (remaining_s := deadline_s - time.monotonic()) > 0
        ):
            await asyncio.wait(
                {*self._tasks, *signals},
                timeout=min(remaining_s, _ABANDON_DELAY_S),  # an abandoned task never finishes
                return_when=asyncio.FIRST_COMPLETED,
            )

    async def _reserve_jobs(self, functions: Mapping[str, JobFunction]) -> None:
        self._source = JobSource(self._client, self._options, self._heartbeat, self._slots.release)
        self._poll()
        try:
            while await self._slots.acquire() and self._recycling.allow_reserve():
                if (job := await self._source.reserve()) is None:
                    break
                self._start_task(self._run_job(job, functions[job.tube]))
                if self._recycling.check_jobs():
                    self._source.stop()
            await self._wait_for_tasks(inf)  # only a signal limits the time of running functions
        finally:
            self._source.stop()

    def _poll(self) -> None:
        if not self._client.core.is_closed:
            asyncio.get_running_loop().call_later(self._source.adjust(), self._poll)
            # The cluster does not time a job that its function has finished, or that is lost.
            for attempt in self._calls:
                if attempt.is_overdue and attempt.stop_reason:
                    self._stop_call(attempt)

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = start_own_task(asyncio.get_running_loop(), coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run_job(self, job: AsyncJob, function: JobFunction) -> None:
        attempt, task = Attempt(job), asyncio.current_task()
        assert task is not None
        self._calls[attempt] = task
        self._heartbeat.call_started(attempt)
        await attempt.call_async(function, job, self._stop_call)
        if attempt not in self._calls:
            return  # abandoned
        self._call_ended(attempt)
        # The function may have replaced the CancelledError with another exception.
        is_interrupted = attempt.error is not None and (self._has_cancelled or job.lost)
        if is_interrupted and not (job.cancelled or job.timed_out):
            await self._job_interrupted(job, attempt)
        else:
            await self._report(attempt, has_returned=True)

    def _call_ended(self, attempt: Attempt) -> None:
        del self._calls[attempt]
        self._stopped.discard(attempt)
        self._heartbeat.call_ended(attempt)
        self._source.job_ended(attempt)
        if self._recycling.check_memory():
            self._source.stop()
        self._slots.release()  # the next job does not wait for the commit of this outcome

    async def _report(self, attempt: Attempt, has_returned: bool) -> None:
        attempt.conclude(self._options.retry_delay_s, has_returned)
        try:
            problem = await attempt.commit(waits_for_room=True)
        except asyncio.CancelledError:
            attempt.warn("released because the worker is stopping")
            raise
        if attempt.log_outcome(problem, self._options.log_tracebacks):
            await self._failure_log.log_consequences([attempt])

    async def _job_interrupted(self, job: AsyncJob, attempt: Attempt) -> None:
        if job.lost:
            attempt.warn("cancelled because the reservation has expired")
            return
        with suppress(RaftdError):
            await job.release()
        attempt.warn("released because the worker is stopping")

    def _stop_call(self, attempt: Attempt) -> None:
        if attempt in self._stopped or attempt not in self._calls:
            return
        attempt.interrupt()
        if attempt.stop_reason:
            self._stopped.add(attempt)
            loop = asyncio.get_running_loop()
            loop.call_later(self._options.stop_timeout_s, attempt.interrupt)
            loop.call_later(self._options.stop_timeout_s + _ABANDON_DELAY_S, self._abandon, attempt)

    def _abandon(self, attempt: Attempt) -> None:
        """Stop waiting for the task and the threads of an attempt, if they are still running."""
        description = attempt.describe_stuck(self._options.stop_timeout_s)
        self._executor.abandon_threads(attempt, self._abandoned, description)
        if (task := attempt.task) is not None and attempt in self._calls:
            self._tasks.discard(self._calls[attempt])
            self._call_ended(attempt)
            self._abandoned.add(task, description, lambda: not task.done())
            self._start_task(self._report(attempt, has_returned=False))
        if self._abandoned.is_full:
            self._stopping.set()
