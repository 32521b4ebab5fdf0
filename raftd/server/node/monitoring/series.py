"""The time series of the whole queue: rates, counts and latencies, for up to a week."""

from array import array
from math import isnan
from typing import Literal

from raftd.common.histogram import Histogram, quantile
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.server.jobs.machine import StateMachine

#: Interval between samples in seconds.
SAMPLE_INTERVAL_S = 5
Span = Literal["15m", "3h", "1d", "1w"]
#: (seconds per point, number of points) for each `Span`.
SPANS = ((SAMPLE_INTERVAL_S, 180), (60, 180), (600, 144), (3_600, 168))

#: Fields: rates per second, current counts, and latencies in seconds.
RATES = ("put", "taken", "gone", "timed_out", "completed", "failed")
COUNTS = ("ready", "blocked", "reserved", "delayed", "buried")
LATENCIES = ("commit_p50_s", "commit_p99_s", "fsync_p99_s")
FIELDS = (*RATES, *COUNTS, *LATENCIES)
_MISSING = float("nan")

#: The ring of each field, the number of points so far, and the samples of the incomplete point.
SavedSeries = tuple[list[list[float]], int, list[list[float]]]


def count_stored_results(machine: StateMachine) -> int:
    """Return the number of delayed jobs that are the results of tasks. This scans all tubes."""
    tubes = machine.tubes
    return sum(len(tubes[name].delayed) for name in tubes if name.startswith(RESULT_TUBE_PREFIX))


class Quantiles:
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
            known = [value for value in values if not isnan(value)] or [_MISSING]
            point = max(known) if name in LATENCIES else sum(known) / len(known)
            self._values[name][self._next % self._points] = point
        self._next += 1
        self._pending_samples.clear()

    def skip(self, samples: int) -> None:
        """Add `samples` samples with unknown values."""
        per_point = self.step_s // SAMPLE_INTERVAL_S
        while samples and self._pending_samples:
            self.add([_MISSING] * len(FIELDS))
            samples -= 1
        for _ in range(min(samples // per_point, self._points)):
            for ring in self._values.values():
                ring[self._next % self._points] = _MISSING
            self._next += 1
        self._pending_samples += [[_MISSING] * len(FIELDS)] * (samples % per_point)

    def save(self) -> SavedSeries:
        rings = [ring.tolist() for ring in self._values.values()]
        return rings, self._next, list(self._pending_samples)

    def load(self, saved: SavedSeries) -> None:
        rings, self._next, self._pending_samples = saved
        self._values = {name: array("f", ring) for name, ring in zip(FIELDS, rings, strict=True)}

    def points(self, name: str) -> list[float | None]:
        """Return the points of a field, oldest first. Unknown values are None."""
        ring, start = self._values[name], self._next % self._points
        values = (
            [*ring[start:], *ring[:start]] if self._next >= self._points else ring[: self._next]
        )
        return [None if isnan(value) else round(value, 6) for value in values]
