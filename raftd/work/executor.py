"""The thread pool behind `asyncio.to_thread`. Cancelling a task does not end its threads."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, TypeVar

from raftd.work.outcome import Attempt
from raftd.work.stuck_calls import MAX_ABANDONED

T = TypeVar("T")

#: The attempt that the current task, or the task that has created it, works on.
current_attempt: ContextVar[Attempt | None] = ContextVar("current_attempt", default=None)


class AttemptExecutor(ThreadPoolExecutor):
    """A pool that knows the attempt of each thread, and has spare threads for abandoned calls."""

    def __init__(self) -> None:
        default_size = min(32, (os.cpu_count() or 1) + 4)
        super().__init__(default_size + MAX_ABANDONED, thread_name_prefix="asyncio")
        self._attempts: dict[threading.Thread, Attempt | None] = {}

    @property
    def has_interrupted_calls(self) -> bool:
        """Whether a thread still works on a job that was lost or cancelled."""
        attempts = filter(None, self._attempts.copy().values())
        return any(attempt.job.lost or attempt.job.cancelled for attempt in attempts)

    def submit(self, function: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        attempt = current_attempt.get()

        def call() -> T:
            self._attempts[threading.current_thread()] = attempt
            try:
                return function(*arguments, **named)
            finally:
                del self._attempts[threading.current_thread()]

        return super().submit(call)

    def find_threads(self, attempt: Attempt) -> list[threading.Thread]:
        """Return the threads that are running a call for `attempt`."""
        return [thread for thread in self._attempts.copy() if self.runs(thread, attempt)]

    def runs(self, thread: threading.Thread, attempt: Attempt) -> bool:
        return self._attempts.get(thread) is attempt
