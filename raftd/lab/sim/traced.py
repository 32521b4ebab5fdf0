"""The parts that all seeded scenarios share: time, random numbers and the trace."""

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable
from hashlib import blake2b
from random import Random
from typing import NamedTuple

from raftd.common.limits import TICK_MS
from raftd.lab.sim.checks import Violation
from raftd.lab.sim.environment.process import World
from raftd.lab.sim.environment.scheduler import US_PER_MS, Scheduler
from raftd.lab.sim.plan import SimOptions


class RunTotals(NamedTuple):
    """The number of client calls, of calls without a reply, and of committed entries."""

    operations: int
    unknown: int
    entries: int


class TracedWorld(World):
    """A world that is determined by its seed, and records its events."""

    def __init__(self, options: SimOptions, keep_trace: bool) -> None:
        self.options = options
        self.scheduler = Scheduler()
        self.random = Random(f"world {options.seed}")
        self.elections = 0
        #: One line per event, if `keep_trace` is set.
        self.trace: list[str] = []
        #: Event counters for the summary.
        self.counts: Counter[str] = Counter()
        self._keep_trace = keep_trace
        self._hash = blake2b(digest_size=16)

    @property
    @abstractmethod
    def totals(self) -> RunTotals: ...

    def run_for(self, ms: int) -> None:
        self.scheduler.run(self.scheduler.now_us + ms * US_PER_MS)

    def wait(self, ms: int, until: Callable[[], bool], describe: Callable[[], str]) -> None:
        """Run until `until` returns True. Raises Violation after `ms` milliseconds."""
        end_us = self.scheduler.now_us + ms * US_PER_MS
        while not until():
            if self.scheduler.now_us >= end_us:
                raise Violation(f"liveness: {describe()}")
            self.run_for(TICK_MS)

    def record_event(self, event: str, *numbers: int, detail: str = "") -> None:
        """Add an event to the trace and its hash. `detail` is not part of the hash."""
        line = f"{event} {' '.join(map(str, numbers))}"
        self._hash.update(f"{self.scheduler.now_us} {line}\n".encode())
        self.note(f"{line} {detail}")

    def count_event(self, name: str) -> None:
        self.counts[name] += 1

    def log(self, line: str) -> None:
        self.note(line)

    def note(self, text: str) -> None:
        """Add a line to the trace, but not to its hash."""
        if self._keep_trace:
            self.trace.append(f"{self.scheduler.now_us / 1e6:10.6f}  {text}")

    def trace_hash(self) -> str:
        """Return a hash of all events."""
        return self._hash.hexdigest()
