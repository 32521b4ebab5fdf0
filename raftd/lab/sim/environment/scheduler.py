"""Simulated time: a call scheduler and per-machine clocks.

Calls run in chronological order, with ties broken by scheduling order. The classes implement the
subset of Twisted's IReactorTime that raftd uses.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

US = 1_000_000
US_PER_MS = 1_000


class ScheduledCall:
    """A scheduled call, which can be cancelled until it runs."""

    __slots__ = ("args", "function", "time_us")

    def __init__(
        self, time_us: int, function: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        self.time_us = time_us
        #: None once the call has run or been cancelled.
        self.function: Callable[..., object] | None = function
        self.args = args

    def active(self) -> bool:
        return self.function is not None

    def cancel(self) -> None:
        """Like Twisted, raise an error if the call has run or been cancelled."""
        assert self.active(), "the call is no longer scheduled"
        self.function, self.args = None, ()

    def run(self) -> None:
        function, args = self.function, self.args
        self.function, self.args = None, ()
        if function is not None:
            function(*args)


class Scheduler:
    """A scheduler that measures time in microseconds from the start of the run."""

    def __init__(self) -> None:
        self.now_us = 0
        self.steps = 0
        self._heap: list[tuple[int, int, ScheduledCall]] = []
        self._scheduled_count = 0

    def seconds(self) -> float:
        return self.now_us / US

    def callLater(
        self, delay: float, callable: Callable[..., object], *args: object
    ) -> ScheduledCall:
        return self.after(int(delay * US), callable, *args)

    def after(self, delay_us: int, function: Callable[..., object], *args: object) -> ScheduledCall:
        """Schedule a call in `delay_us` microseconds."""
        time_us = self.now_us + delay_us
        call = ScheduledCall(time_us, function, args)
        self._scheduled_count += 1
        heappush(self._heap, (time_us, self._scheduled_count, call))
        return call

    def step(self, until_us: int) -> bool:
        """Run the next call that is due by `until_us`. Return whether a call was run.

        If nothing is due, advance the clock to `until_us`.
        """
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            time_us, _, call = heappop(heap)
            if call.function is not None:
                self.now_us = time_us
                self.steps += 1
                call.run()
                return True
        self.now_us = max(self.now_us, until_us)
        return False

    def run(self, until_us: int) -> None:
        while self.step(until_us):
            pass


class NodeClock:
    """A machine's monotonic clock.

    It starts at `offset_s` and advances by `rate` seconds per simulated second. `later(delay_us,
    function, *args)` schedules a call in the node's process.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        later: Callable[..., ScheduledCall],
        rate: float,
        offset_s: float,
    ) -> None:
        self._scheduler = scheduler
        self._later = later
        self._rate = rate
        self._offset_s = offset_s

    def seconds(self) -> float:
        return self._offset_s + self._scheduler.now_us * self._rate / US

    def callLater(
        self, delay: float, callable: Callable[..., object], *args: object
    ) -> ScheduledCall:
        return self._later(int(delay / self._rate * US), callable, *args)
