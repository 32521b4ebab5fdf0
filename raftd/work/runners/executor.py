"""The thread pool behind `asyncio.to_thread`. Cancelling a task does not end its threads."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

from raftd.client import Job
from raftd.client.brokers.follow_ups import current_attempt
from raftd.work.outcome import Attempt, FunctionAttempt
from raftd.work.stuck_calls import MAX_ABANDONED, AbandonedCalls

P = ParamSpec("P")
T = TypeVar("T")


class AttemptExecutor(ThreadPoolExecutor):
    """A pool that knows the attempt of each thread, and has spare threads for abandoned calls."""

    def __init__(self, concurrency: int) -> None:
        size = max(concurrency, min(32, (os.cpu_count() or 1) + 4))  # at least asyncio's default
        super().__init__(size + MAX_ABANDONED, thread_name_prefix="asyncio")
        self._jobs: dict[threading.Thread, Job | None] = {}

    @property
    def has_interrupted_calls(self) -> bool:
        """Whether a thread still works on a job that was lost or cancelled."""
        return any(job.lost or job.cancelled for job in self._jobs.copy().values() if job)

    def submit(
        self, function: Callable[P, T], /, *arguments: P.args, **named: P.kwargs
    ) -> Future[T]:
        attempt = current_attempt.get()
        job = attempt.job if isinstance(attempt, FunctionAttempt) else None

        def call() -> T:
            self._jobs[threading.current_thread()] = job
            try:
                return function(*arguments, **named)
            except StopIteration as error:  # in Python 3.11, the awaiting task would wait forever
                raise RuntimeError("the function raised StopIteration") from error
            finally:
                del self._jobs[threading.current_thread()]

        return super().submit(call)

    def abandon_threads(self, attempt: Attempt, calls: AbandonedCalls) -> None:
        """Add the threads that are running a call for `attempt` to `calls`."""
        for thread in self._jobs.copy():
            if self._runs(thread, attempt):
                calls.add(attempt, thread, partial(self._runs, thread, attempt))

    def _runs(self, thread: threading.Thread, attempt: Attempt) -> bool:
        return self._jobs.get(thread) is attempt.job
