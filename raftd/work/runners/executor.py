"""The calls that tasks run in thread pools. Cancelling a task does not end its threads."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from raftd.client import Job
from raftd.client.brokers.follow_ups import current_attempt
from raftd.work.outcome import Attempt, FunctionAttempt
from raftd.work.stuck_calls import MAX_ABANDONED, AbandonedCalls

#: A subclass of ThreadPoolExecutor in Python 3.14 that pickles its calls, like a process pool.
_INTERPRETER_POOL = getattr(futures, "InterpreterPoolExecutor", ())


@dataclass(eq=False)
class _Call:
    pool: ThreadPoolExecutor
    job: Job | None
    is_abandoned: bool = False


class PoolCalls:
    """The calls of `loop.run_in_executor`, which `asyncio.to_thread` and asgiref use too.

    The loop receives a default pool with spare threads for abandoned calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, concurrency: int) -> None:
        size = max(concurrency, min(32, (os.cpu_count() or 1) + 4))  # at least asyncio's default
        self._default = ThreadPoolExecutor(size + MAX_ABANDONED, thread_name_prefix="asyncio")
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
        if not isinstance(pool, ThreadPoolExecutor) or isinstance(pool, _INTERPRETER_POOL):
            return self._submit(executor, func, *arguments)
        attempt = current_attempt.get()
        call = _Call(pool, attempt.job if isinstance(attempt, FunctionAttempt) else None)
        future = self._submit(executor, self._run, call, partial(func, *arguments))
        self._awaited[future] = call
        future.add_done_callback(self._awaited.pop)
        return future

    def _run(self, call: _Call, function: Callable[[], object]) -> object:
        self._running[threading.current_thread()] = call
        try:
            return function()
        except StopIteration as error:  # in Python 3.11, the awaiting task would wait forever
            raise RuntimeError("the function raised StopIteration") from error
        finally:
            del self._running[threading.current_thread()]

    def abandon_threads(self, attempt: Attempt, abandoned: AbandonedCalls) -> None:
        """Add the threads that are running a call for `attempt` to `abandoned`."""
        for thread, call in self._running.copy().items():
            if call.job is attempt.job:
                call.is_abandoned = True
                abandoned.add(attempt, thread, partial(self._runs, thread, call))

    def find_stuck_pools(self) -> set[ThreadPoolExecutor]:
        """Return the pools that accept calls, although all their threads are abandoned."""
        pools = [call.pool for call in self._running.copy().values() if call.is_abandoned]
        return {
            pool for pool in pools if pools.count(pool) >= pool._max_workers and not pool._shutdown
        }

    def find_blocked_jobs(self) -> list[Job | None]:
        """Return the jobs whose tasks are waiting for a stuck pool."""
        pools = self.find_stuck_pools()
        return [call.job for call in self._awaited.copy().values() if call.pool in pools]

    def _runs(self, thread: threading.Thread, call: _Call) -> bool:
        return self._running.get(thread) is call
