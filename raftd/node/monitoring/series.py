"""Queue time series: rates, counts and latencies over spans from 15 minutes to a day.

The series are available without a monitoring system and use a bounded amount of memory. They are
computed from existing counters, which are read at fixed intervals.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import filterfalse
from math import isnan
from typing import NamedTuple

from raftd.common.histogram import Histogram, quantile
from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Tube
from raftd.node.monitoring.job_events import JobEventBuffer
from raftd.schema.tube_purposes import RESULT_TUBE_PREFIX

#: Interval between samples in seconds.
SAMPLE_INTERVAL_S = 5
#: (seconds per point, number of points) for 15 minutes, 3 hours and 1 day.
SPANS = ((SAMPLE_INTERVAL_S, 180), (60, 180), (600, 144))
#: Number of points per tube (5 minutes).
SAMPLES_PER_TUBE = 60
#: Maximum number of tubes tracked; the most recently used are kept. Each takes under 1 KiB.
MAX_SAMPLED_TUBES = 20_000

#: Fields: rates per second, current counts, and latencies in seconds.
RATES = ("put", "taken", "gone", "timed_out")
COUNTS = ("ready", "blocked", "reserved", "delayed", "buried")
LATENCIES = ("commit_p50_s", "commit_p99_s", "fsync_p99_s")
FIELDS = (*RATES, *COUNTS, *LATENCIES)
_MISSING = float("nan")
_MAX_COUNT = (1 << 32) - 1
#: Number of job events processed before yielding (about 1 ms).
_EVENTS_PER_SLICE = 10_000
#: Number of tubes sampled before yielding (about 2 ms).
_TUBES_PER_SLICE = 500


class Totals(NamedTuple):
    """Cumulative counters from the state machine.

    They count puts, reservations, removed jobs (deleted, expired or dropped), and reservations that
    timed out.
    """

    put: int
    taken: int
    gone: int
    timed_out: int


def _totals(machine: StateMachine) -> Totals:
    return Totals(
        machine.total_jobs,
        machine.last_token,
        machine.total_jobs - len(machine.jobs),
        machine.job_timeouts,
    )


def count_stored_results(machine: StateMachine) -> int:
    """Return the number of delayed jobs that are the results of tasks. This scans all tubes."""
    tubes = machine.tubes
    return sum(len(tubes[name].delayed) for name in tubes if name.startswith(RESULT_TUBE_PREFIX))


class _Quantiles:
    """Quantiles of the values added to a histogram since the last call to `sample`."""

    def __init__(self, histogram: Histogram) -> None:
        self._histogram = histogram
        self._previous = [0] * len(histogram.counts)

    def sample(self, *fractions: float) -> list[float]:
        """Return each quantile, or NaN for all of them if the histogram has no new values."""
        now = list(self._histogram.counts)
        new = [value - before for value, before in zip(now, self._previous, strict=True)]
        self._previous = now
        return [quantile(self._histogram.bounds, new, fraction) for fraction in fractions]


class Series:
    """A ring buffer of points for each field, at a fixed interval.

    A point that covers several samples has the mean of their rates and counts, and the maximum of
    their latencies.
    """

    def __init__(self, step_s: int, points: int) -> None:
        self.step_s = step_s
        self._points = points
        self._values = {name: array("f", [_MISSING]) * points for name in FIELDS}
        self._next = 0
        #: Samples of the incomplete point.
        self._pending_samples: list[list[float]] = []

    def add(self, sample: list[float]) -> None:
        """Add a sample. Call this every `SAMPLE_INTERVAL_S`."""
        self._pending_samples.append(sample)
        if len(self._pending_samples) * SAMPLE_INTERVAL_S < self.step_s:
            return
        for name, values in zip(FIELDS, zip(*self._pending_samples, strict=True), strict=True):
            known = [value for value in values if not isnan(value)]
            point = (
                _MISSING
                if not known
                else max(known)
                if name in LATENCIES
                else sum(known) / len(known)
            )
            self._values[name][self._next % self._points] = point
        self._next += 1
        self._pending_samples.clear()

    def points(self, name: str) -> list[float | None]:
        """Return the points of a field, oldest first. Unknown values are None."""
        ring, start = self._values[name], self._next % self._points
        values = (
            [*ring[start:], *ring[:start]] if self._next >= self._points else ring[: self._next]
        )
        return [None if isnan(value) else round(value, 6) for value in values]


def _count_jobs(tube: Tube) -> tuple[int, int]:
    """Return the number of jobs that have ever been added to the tube and removed from it.

    These include jobs that were moved from or to another tube.
    """
    return tube.total_jobs, tube.total_jobs - tube.jobs


class TubeSeries:
    """Jobs added to and removed from a tube in each of the last `SAMPLES_PER_TUBE` samples."""

    __slots__ = ("_added", "_first", "_removed", "added_before", "removed_before", "used")

    def __init__(self, tube: Tube, sample: int) -> None:
        self.added_before, self.removed_before = _count_jobs(tube)
        self._added, self._removed = (
            array("I", bytes(4 * SAMPLES_PER_TUBE)),
            array("I", bytes(4 * SAMPLES_PER_TUBE)),
        )
        self._first = sample  # this tube's first sample
        self.used = sample  # the last sample with changes

    def update(self, tube: Tube, sample: int) -> None:
        """Record the changes since the last update under sample number `sample`."""
        now = _count_jobs(tube)
        added, removed = now[0] - self.added_before, now[1] - self.removed_before
        # The tube was removed and recreated, so its counters restarted at 0.
        if added < 0:
            added, removed = now
        if added or removed:
            # A job restored to the tube does not count as added.
            self._add(sample, added, max(0, removed))
        self.added_before, self.removed_before = now

    def _add(self, sample: int, added: int, removed: int) -> None:
        """Set the counts for `sample`, and zero any skipped samples before it."""
        for skipped in range(max(self.used + 1, sample - SAMPLES_PER_TUBE + 1), sample):
            self._added[skipped % SAMPLES_PER_TUBE] = self._removed[skipped % SAMPLES_PER_TUBE] = 0
        self._added[sample % SAMPLES_PER_TUBE], self._removed[sample % SAMPLES_PER_TUBE] = (
            min(added, _MAX_COUNT),
            min(removed, _MAX_COUNT),
        )
        self.used = sample

    def at(self, sample: int) -> tuple[int, int]:
        """Return the number of jobs added and removed in `sample`, which must be recent."""
        if sample > self.used:
            return 0, 0
        return self._added[sample % SAMPLES_PER_TUBE], self._removed[sample % SAMPLES_PER_TUBE]

    def points(self, sample: int) -> list[tuple[int, int]]:
        """Return the number of added and removed jobs in each sample, oldest first."""
        return [
            self.at(number)
            for number in range(max(sample - SAMPLES_PER_TUBE + 1, self._first), sample + 1)
        ]


class NodeHistory:
    """All time series for a node.

    `machine` returns the current state machine, which a snapshot can replace. `events` and the
    histograms belong to the node.
    """

    def __init__(
        self,
        machine: Callable[[], StateMachine],
        events: JobEventBuffer,
        commit_s: Histogram,
        fsync_s: Histogram,
    ) -> None:
        self.series = [Series(*span) for span in SPANS]
        #: Number of samples taken so far.
        self.samples = 0
        #: Values of the last sample by field.
        self.newest: dict[str, float] = {}
        self._machine = machine
        self._commit, self._fsync = _Quantiles(commit_s), _Quantiles(fsync_s)
        self._previous = (machine(), _totals(machine()))
        self._tubes: OrderedDict[str, TubeSeries] = OrderedDict()  # least recently used first
        self._events = events
        self._position = events.end  # next event to process

    def sample(self) -> Iterator[None]:
        """Take a sample incrementally.

        Start this every `SAMPLE_INTERVAL_S`, after the previous sample is complete. The results are
        available once the iterator is exhausted.
        """
        machine, counts = self._machine(), self._machine().counts
        self._events.outcomes.update(machine.now_ms)
        totals = _totals(machine)
        before = self._previous[1] if self._previous[0] is machine else totals
        if self._previous[0] is not machine:
            # The changes between the two states are unknown.
            self._tubes.clear()
        self._previous = (machine, totals)
        values = [
            (now - then) / SAMPLE_INTERVAL_S for now, then in zip(totals, before, strict=True)
        ]
        values += [
            counts.ready,
            counts.blocked,
            counts.reserved,
            counts.delayed - count_stored_results(machine),
            counts.buried,
            *self._commit.sample(0.5, 0.99),
            *self._fsync.sample(0.99),
        ]
        for series in self.series:
            series.add(values)
        yield from self._sample_tubes(machine, self.samples + 1)
        self.samples += 1
        self.newest = dict(zip(FIELDS, values, strict=True))

    def _sample_tubes(self, machine: StateMachine, sample: int) -> Iterator[None]:
        """Update only the series of tubes with new job events, because there may be many tubes.

        If some of these events are no longer available, their tubes may be updated later. Jobs that
        were in a tube before its first sample are not counted.
        """
        known, events = self._tubes, self._events
        begin, end = max(self._position, events.begin), events.end
        self._position = end
        changed: set[str] = set()
        for position in range(begin, end, _EVENTS_PER_SLICE):
            changed.update(
                events.tubes(max(position, events.begin), min(position + _EVENTS_PER_SLICE, end))
            )
            yield
        for name in [name for name in known if name not in machine.tubes]:
            del known[name]
        # Known tubes come first, so that a new tube does not evict one that is in use.
        names = [*filter(known.__contains__, changed), *filterfalse(known.__contains__, changed)]
        for start in range(0, len(names), _TUBES_PER_SLICE):
            yield
            for name in names[start : start + _TUBES_PER_SLICE]:
                self._sample_tube(name, machine.tubes.get(name), sample)

    def _sample_tube(self, name: str, tube: Tube | None, sample: int) -> None:
        known = self._tubes
        if tube is None:
            known.pop(name, None)
        elif (series := known.get(name)) is not None:
            series.update(tube, sample)
            if series.used == sample:
                known.move_to_end(name)
        else:
            known[name] = TubeSeries(tube, sample)
            if len(known) > MAX_SAMPLED_TUBES:
                known.popitem(last=False)

    def rates(self, tube: str) -> tuple[float, float]:
        """Return a tube's rates of added and removed jobs, per second, in the last sample."""
        series = self._tubes.get(tube)
        if series is None or series.used < self.samples:
            return 0.0, 0.0
        added, removed = series.at(self.samples)
        return added / SAMPLE_INTERVAL_S, removed / SAMPLE_INTERVAL_S

    def points(self, tube: str) -> list[tuple[int, int]]:
        """Return the number of jobs added to and removed from a tube in each recent sample.

        The oldest sample comes first.
        """
        series = self._tubes.get(tube)
        return series.points(self.samples) if series is not None else []
