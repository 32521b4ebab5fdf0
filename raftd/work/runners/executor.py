"""The calls that tasks run in thread pools. Cancelling a task does not end its threads.

A call is a *leftover* if its attempt has ended, or if its task has stopped waiting for it. The
worker stops the calls of an attempt together with its task. It abandons other leftovers only if
they block a job, because a function may start a call in the background.
"""

import asyncio
import os
import threading
from collections import Counter
from collections.abc import Callable, Container, Iterable
from concurrent import futures
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TypeGuard

from raftd.client import Job
from raftd.client.calls.attempts import current_attempt
from raftd.work.control import CHECK_INTERVAL_S
from raftd.work.options import CallHook, log, no_hook
from raftd.work.outcome import Attempt, FunctionAttempt
from raftd.work.runners.contexts import call_with_variables
from raftd.work.runners.interruption import InterruptibleCall
from raftd.work.stuck_calls import format_stack

#: Seconds for which a background call may block jobs, if the stop timeout is shorter.
_BACKGROUND_TIMEOUT_S = 60.0
#: Number of threads in the default pool for leftovers.
_SPARE_THREADS = 16


@dataclass(eq=False)
class _Call:
    pool: ThreadPoolExecutor
    job: Job | None
    #: Whether its future was cancelled or its attempt has failed, so it is not a background call.
    is_unwanted: bool = False
    #: Seconds for which it has run while unwanted, or has blocked jobs as a background call.
    overrun_s: float = 0.0
    is_abandoned: bool = False
    thread_call: InterruptibleCall = field(default_factory=InterruptibleCall)

    def is_overdue(self, timeout_s: float) -> bool:
        limit_s = timeout_s if self.is_unwanted else max(timeout_s, _BACKGROUND_TIMEOUT_S)
        return self.is_abandoned or self.overrun_s >= limit_s


def runs_threads(pool: object) -> TypeGuard[ThreadPoolExecutor]:
    """Return whether the calls of an executor run in threads of this interpreter."""
    is_isolated = isinstance(pool, futures.InterpreterPoolExecutor)  # it pickles its calls
    return isinstance(pool, ThreadPoolExecutor) and not is_isolated


def _find_full_pools(calls: Iterable[_Call]) -> set[ThreadPoolExecutor]:
    """Return the pools that accept calls, although the running `calls` occupy all their threads."""
    counts = Counter(call.pool for call in calls)
    return {pool for pool in counts if counts[pool] >= pool._max_workers and not pool._shutdown}


class PoolCalls:
    """The calls of `loop.run_in_executor`, which `asyncio.to_thread` and asgiref use too.

    Unlike in asyncio, the call of a job sees the job's context variables, such as `current_job`.
    The loop receives a default pool with spare threads for leftovers.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, concurrency: int, hook: CallHook = no_hook
    ) -> None:
        self._hook = hook
        size = max(concurrency, min(32, (os.cpu_count() or 1) + 4))  # at least asyncio's default
        self._default = ThreadPoolExecutor(size + _SPARE_THREADS, thread_name_prefix="asyncio")
        self._running: dict[threading.Thread, _Call] = {}
        self._awaited: dict[asyncio.Future[object], _Call] = {}
        self._loop, self._submit = loop, loop.run_in_executor
        loop.set_default_executor(self._default)
        vars(loop)["run_in_executor"] = self._run_in_executor

    @property
    def has_interrupted_calls(self) -> bool:
        """Whether a thread still works on a job that was lost or cancelled."""
        jobs = (call.job for call in self._running.copy().values())
        return any(job.lost or job.cancelled for job in jobs if job)

    def _run_in_executor(
        self, executor: Executor | None, func: Callable[..., object], *arguments: object
    ) -> asyncio.Future[object]:
        pool = executor or getattr(self._loop, "_default_executor", self._default)
        if not runs_threads(pool):
            return self._submit(executor, func, *arguments)
        attempt = current_attempt.get()
        call = _Call(pool, attempt.job if isinstance(attempt, FunctionAttempt) else None)
        future = self._submit(executor, self._run, call, copy_context(), partial(func, *arguments))
        self._awaited[future] = call
        future.add_done_callback(self._future_done)
        return future

    def _future_done(self, future: asyncio.Future[object]) -> None:
        self._awaited.pop(future).is_unwanted |= future.cancelled()

    def attempt_failed(self, attempt: Attempt) -> None:
        for call in self._awaited.values():
            call.is_unwanted |= call.job is attempt.job

    def _run(self, call: _Call, context: Context, function: Callable[[], object]) -> object:
        def run() -> object:
            is_only = call.pool._max_workers == 1  # as the thread of `sync_to_async` is
            with self._hook(is_only, is_only):
                return call.thread_call.run(function)

        self._running[threading.current_thread()] = call
        try:
            return run() if call.job is None else call_with_variables(context, run)
        finally:
            del self._running[threading.current_thread()]

    def find_threads(self, job: Job) -> list[threading.Thread]:
        """Return the threads that are running a call for `job`."""
        return [thread for thread, call in self._running.copy().items() if call.job is job]

    def interrupt_threads(self, job: Job) -> None:
        for call in self._running.copy().values():
            if call.job is job:
                call.thread_call.interrupt()

    def abandon_threads(self, job: Job) -> None:
        for call in self._running.copy().values():
            call.is_abandoned |= call.job is job

    def abandon_leftovers(
        self, jobs: set[Job], timeout_s: float, stopping: Container[Job | None] = ()
    ) -> None:
        """Abandon the leftovers of each pool that the running `jobs` need, if all are overdue.

        Call this method at each periodic check, which is its clock. The calls of `stopping` jobs
        are left to their stop timeout.
        """
        leftovers = {
            thread: call
            for thread, call in self._running.copy().items()
            if call.job not in stopping
            and (call.is_unwanted or (call.job is not None and call.job not in jobs))
        }
        needed = {call.pool for call in self._awaited.copy().values() if call.job in jobs}
        blocking = needed & _find_full_pools(leftovers.values())
        for call in leftovers.values():
            if call.is_unwanted or call.pool in blocking:
                call.overrun_s += CHECK_INTERVAL_S
        blocking -= {call.pool for call in leftovers.values() if not call.is_overdue(timeout_s)}
        for thread, call in leftovers.items():
            if call.pool in blocking and not call.is_abandoned:
                call.is_abandoned = True
                owner = f"job {call.job.id} in tube {call.job.tube}: " if call.job else ""
                log.warning("%sabandoned a call that blocks jobs\n%s", owner, format_stack(thread))

    def has_abandoned_call(self, job: Job) -> bool:
        return any(call.is_abandoned and call.job is job for call in self._running.copy().values())

    def find_stuck_pools(self) -> set[ThreadPoolExecutor]:
        """Return the pools that accept calls, although all their threads are abandoned."""
        return _find_full_pools(call for call in self._running.copy().values() if call.is_abandoned)

    def find_blocked_jobs(self) -> list[Job | None]:
        """Return the jobs whose tasks are waiting for a stuck pool."""
        pools = self.find_stuck_pools()
        return [call.job for call in self._awaited.copy().values() if call.pool in pools]
