"""A worker that runs `async def` functions as asyncio tasks."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from raftd.client.asynchronous import AsyncClient, AsyncJob
from raftd.errors import RaftdError
from raftd.work.options import REPORT_TIMEOUT_S, WorkOptions, exit_now
from raftd.work.outcome import Attempt
from raftd.work.signals import handle_stop_signals

#: Seconds to wait for cancelled tasks after the grace period, and after a second signal.
_CANCEL_TIMEOUT_S = 3.0
_FORCED_EXIT_TIMEOUT_S = 0.5


class Tasks:
    """A worker that runs jobs as asyncio tasks until it receives a stop signal.

    Shutdown works as in `Threads`, except that running tasks are cancelled. A task is also
    cancelled if its job's reservation expires.
    """

    def __init__(
        self, options: WorkOptions, function: Callable[[AsyncJob], Awaitable[Any]]
    ) -> None:
        self._options = options
        self._function = function
        self._tasks: set[asyncio.Task[None]] = set()
        self._signals: asyncio.Queue[int] = asyncio.Queue()
        self._signal_count = 0

    async def run(self) -> int:
        """Run until a stop signal arrives. Return exit status 0 if no job was interrupted.

        Raises RaftdError.
        """
        loop = asyncio.get_running_loop()
        handle_stop_signals(lambda number: self._signal(loop, number))
        self._options.log_start()
        async with AsyncClient(self._options.url, timeout=REPORT_TIMEOUT_S) as client:
            reserving = loop.create_task(self._reserve_jobs(client))
            first_signal = loop.create_task(self._signals.get())
            await asyncio.wait({reserving, first_signal}, return_when=asyncio.FIRST_COMPLETED)
            reserving.cancel()
            with suppress(asyncio.CancelledError):
                await reserving
            self._options.log_stop(len(self._tasks))
            second_signal = loop.create_task(self._signals.get())
            await self._wait_for_tasks(self._options.grace_s, second_signal)
            status = (
                128 + second_signal.result() if second_signal.done() else int(bool(self._tasks))
            )
            for task in self._tasks:
                task.cancel("the worker is stopping")
            await self._wait_for_tasks(
                _FORCED_EXIT_TIMEOUT_S if second_signal.done() else _CANCEL_TIMEOUT_S
            )
            for task in self._tasks:  # kill commands that ignored SIGTERM
                task.cancel("the worker is stopping")
            await self._wait_for_tasks(_FORCED_EXIT_TIMEOUT_S)
        return status

    def _signal(self, loop: asyncio.AbstractEventLoop, number: int) -> None:
        """Notify the event loop, and schedule a forced exit in case the loop is blocked."""
        self._signal_count += 1
        timeout_s = (
            self._options.grace_s + 2 * _CANCEL_TIMEOUT_S
            if self._signal_count == 1
            else _CANCEL_TIMEOUT_S
        )
        timer = threading.Timer(timeout_s, exit_now, (128 + number,))
        timer.daemon = True
        timer.start()
        loop.call_soon_threadsafe(self._signals.put_nowait, number)

    async def _wait_for_tasks(self, seconds: float, *signals: asyncio.Task[Any]) -> None:
        """Wait up to `seconds` for all tasks to finish or for one of `signals` to arrive."""
        deadline_s = time.monotonic() + seconds
        while (
            self._tasks
            and not any(signal.done() for signal in signals)
            and (remaining_s := deadline_s - time.monotonic()) > 0
        ):
            await asyncio.wait(
                {*self._tasks, *signals}, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED
            )

    async def _reserve_jobs(self, client: AsyncClient) -> None:
        slots = asyncio.Semaphore(self._options.concurrency)
        options = self._options
        jobs = client.jobs(
            *options.tubes, prefetch=options.prefetch, concurrency=options.concurrency
        )
        try:
            while True:
                await slots.acquire()
                job = await anext(jobs)
                task = asyncio.create_task(self._run_job(job, slots))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        finally:
            jobs.stop()

    async def _run_job(self, job: AsyncJob, slots: asyncio.Semaphore) -> None:
        task = asyncio.current_task()
        assert task is not None
        job.on_lost(task.cancel)
        attempt = Attempt(job, self._options)
        error: BaseException | None = None
        try:
            if job.lost:
                raise asyncio.CancelledError
            await self._function(job)
        except BaseException as exception:
            # sys.exit() in the function must fail the job, not stop the worker.
            error = exception
            # The function may have replaced the CancelledError with another exception.
            if task.cancelling():
                await self._job_cancelled(job, attempt)
                return
        finally:
            slots.release()  # the next job does not wait for the commit of this outcome
        try:
            if (request := attempt.report(error, wait=True)) is not None:
                await request
            attempt.log_outcome()
        except RaftdError as problem:
            attempt.log_outcome(problem)

    async def _job_cancelled(self, job: AsyncJob, attempt: Attempt) -> None:
        if job.lost:
            attempt.warn("cancelled because the reservation has expired")
            return
        with suppress(RaftdError):
            await job.release()
        attempt.warn("released because the worker is stopping")
