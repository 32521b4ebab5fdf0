"""A thread for disk I/O. Small writes to a fast disk run in the reactor thread instead."""

from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from time import perf_counter

from raftd.common.clock import Reactor
from raftd.server.listeners.runtime.reactor import find_call_soon

_Job = tuple[Callable[[], None], Callable[[BaseException | None], None]]

#: The disk is considered fast if any of the last `_RECENT_JOBS` jobs took less than `_FAST_S`
#: seconds. The slower jobs may have been waiting for the CPU rather than the disk, in which case
#: using the thread would only add latency.
_FAST_S = 0.0005
_RECENT_JOBS = 16
#: A job that takes at least this many seconds indicates a stall. A stall blocks the reactor only
#: once, because the next `_RECENT_JOBS` jobs run in the thread.
_STALL_S = 0.01


class DiskThread:
    """A thread that runs one job at a time.

    The thread is started on first use, because threads are lost when `twistd` daemonizes. It is a
    daemon thread, so that the process can exit even if the disk does not respond.
    """

    def __init__(self, reactor: Reactor, name: str) -> None:
        self._name = name
        self._reactor = reactor
        self._call_last = getattr(reactor, "call_last", None) or find_call_soon(reactor)
        self._jobs: SimpleQueue[_Job] = SimpleQueue()
        self._thread: Thread | None = None
        self._jobs_since_fast = self._jobs_since_stall = 0
        self._queued = 0

    def run(
        self,
        job: Callable[[], None],
        done: Callable[[BaseException | None], None],
        is_small: bool = False,
    ) -> None:
        """Run `job` in the thread. Then call `done` in the reactor thread with the exception it
        raised, or None.

        If `is_small` is true and the disk is fast and idle, the job runs in the reactor thread
        instead, after this iteration's output has been sent.
        """
        is_fast = self._jobs_since_fast < _RECENT_JOBS <= self._jobs_since_stall
        if is_small and is_fast and not self._queued:
            self._call_last(self._run_in_reactor, job, done)
            return
        if self._thread is None:
            self._thread = Thread(target=self._work, name=self._name, daemon=True)
            self._thread.start()
        self._queued += 1
        self._jobs.put((job, done))

    def _run_in_reactor(
        self, job: Callable[[], None], done: Callable[[BaseException | None], None]
    ) -> None:
        done(self._run(job))

    def _run(self, job: Callable[[], None]) -> BaseException | None:
        """Run `job` and measure its duration. Return the exception it raised, or None."""
        began_s = perf_counter()
        try:
            job()
        except BaseException as error:
            return error  # `done` terminates the process
        duration_s = perf_counter() - began_s
        self._jobs_since_fast = 0 if duration_s < _FAST_S else self._jobs_since_fast + 1
        self._jobs_since_stall = 0 if duration_s >= _STALL_S else self._jobs_since_stall + 1
        return None

    def _work(self) -> None:
        while True:
            job, done = self._jobs.get()
            self._reactor.callFromThread(self._finished, done, self._run(job))

    def _finished(
        self, done: Callable[[BaseException | None], None], error: BaseException | None
    ) -> None:
        self._queued -= 1
        done(error)
