"""Result types for `raftd bench`: rows, rounds and their medians."""

import operator
import statistics
from collections import Counter
from collections.abc import Callable

import msgspec
from msgspec.structs import astuple

from raftd.lab.bench.loaders.generator import LATENCY_UNIT_S, Work

#: Minimum number of rounds whose range is accepted as the spread of a result.
MIN_ROUNDS = 3


class ProcessCounts(msgspec.Struct, frozen=True):
    """Counters summed over a server's processes.

    `written_bytes` counts bytes written to disk. `fsyncs`, `loop_iterations` (`turns` in JSON) and
    `snapshots` are None for servers other than raftd.
    """

    written_bytes: int
    fsyncs: int | None = None
    loop_iterations: int | None = msgspec.field(default=None, name="turns")
    snapshots: int | None = None

    def since(self, earlier: ProcessCounts) -> ProcessCounts:
        return self._combine(earlier, operator.sub)

    def plus(self, other: ProcessCounts) -> ProcessCounts:
        return self._combine(other, operator.add)

    def _combine(self, other: ProcessCounts, combine: Callable[[int, int], int]) -> ProcessCounts:
        """Combine each counter. A counter that is None in `other` is None in the result."""
        pairs = zip(astuple(self)[1:], astuple(other)[1:], strict=True)
        return ProcessCounts(
            combine(self.written_bytes, other.written_bytes),
            *(None if second is None else combine(first or 0, second) for first, second in pairs),
        )


class Row(msgspec.Struct, frozen=True):
    """The workload for one row of the results. `size` is the body size in bytes.

    `rate` is the open-loop rate in operations per second, or None for a closed loop. `jobs` is
    the size of the backlog, or 0 for other workloads.
    """

    work: Work
    connections: int
    in_flight: int
    size: int
    rate: float | None = None
    jobs: int = 0

    @property
    def title(self) -> str:
        depth = f" × {self.in_flight}" if self.in_flight > 1 else ""
        rate = f", {self.rate:,.0f}/s" if self.rate is not None else ""
        plural = "s" if self.connections > 1 else ""
        return f"{self.work}, {self.connections}{depth} conn{plural}{rate}"


class Round(msgspec.Struct, frozen=True):
    """Measurements of one server in one round.

    `generator_cpu` is the highest CPU usage of any load generator, as a fraction of a core. `cpu_s`
    lists each server process's CPU time, leader first; it is empty if the leader changed. `counts`
    is summed over all server processes. `unanswered` is the number of operations that were still in
    flight at the end.
    """

    latencies: Counter[int]
    seconds: float
    generator_cpu: float
    cpu_s: list[float]
    counts: ProcessCounts = ProcessCounts(0)
    unanswered: int = 0

    @property
    def operations(self) -> int:
        return sum(self.latencies.values())


class ServerResults(msgspec.Struct):
    """Results for one server in one row.

    For each round, `rates` holds the throughput, `cpu_us` each process's CPU time per operation,
    and `snapshots` the number of snapshots that raftd's nodes completed. The other numbers are
    totals or maxima across all rounds. `durability` is copied from the server.
    """

    durability: str = ""
    rates: list[float] = []
    latencies: Counter[int] = msgspec.field(default_factory=Counter)
    generator_cpu: float = 0.0
    cpu_us: list[list[float]] = []
    counts: ProcessCounts = ProcessCounts(0)
    unanswered: int = 0
    snapshots: list[int] = []

    @property
    def rate(self) -> float:
        """Median throughput across rounds, in operations per second."""
        return statistics.median(self.rates)

    @property
    def operations(self) -> int:
        return sum(self.latencies.values())

    def differs_from(self, other: ServerResults) -> bool:
        """Return whether each has enough rounds, and the ranges of their rates do not overlap."""
        if min(len(self.rates), len(other.rates)) < MIN_ROUNDS:
            return False
        return min(self.rates) > max(other.rates) or max(self.rates) < min(other.rates)

    def quantile_s(self, fraction: float) -> float:
        """Return the latency quantile for `fraction` (0 to 1), in seconds."""
        rank = fraction * self.operations
        count = 0
        for latency in sorted(self.latencies):
            count += self.latencies[latency]
            if count >= rank:
                return latency * LATENCY_UNIT_S
        return 0.0

    @property
    def leader_us(self) -> float | None:
        """The leader's median CPU time per operation in µs, or None if unknown."""
        return statistics.median(cpu[0] for cpu in self.cpu_us) if self.cpu_us else None

    @property
    def follower_us(self) -> float | None:
        """A follower's median CPU time per operation in µs, or None if unavailable."""
        others = [statistics.mean(cpu[1:]) for cpu in self.cpu_us if len(cpu) > 1]
        return statistics.median(others) if others else None

    @property
    def total_us(self) -> float | None:
        """Median CPU time per operation in µs, summed over all processes, or None if unknown."""
        return statistics.median(sum(cpu) for cpu in self.cpu_us) if self.cpu_us else None

    def per_operation(self, count: int | None) -> float | None:
        """Return `count` per operation, or None if it is unknown."""
        return count / self.operations if count is not None and self.operations else None

    def add(self, measurements: Round) -> None:
        """Add one round's measurements."""
        self.rates.append(measurements.operations / measurements.seconds)
        self.latencies.update(measurements.latencies)
        self.generator_cpu = max(self.generator_cpu, measurements.generator_cpu)
        self.counts = self.counts.plus(measurements.counts)
        self.unanswered = max(self.unanswered, measurements.unanswered)
        if measurements.counts.snapshots is not None:
            self.snapshots.append(measurements.counts.snapshots)
        if measurements.cpu_s and measurements.operations:
            self.cpu_us.append(
                [seconds * 1e6 / measurements.operations for seconds in measurements.cpu_s]
            )
