"""The observations of a node: the series of the whole queue and of each tube, for a week.

They are available without a monitoring system, and use a bounded amount of memory. Time is
counted in samples: a sample's number is its log time divided by `SAMPLE_INTERVAL_S`.
"""

from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from itertools import takewhile
from operator import attrgetter
from typing import get_args

from msgspec import Struct
from msgspec.structs import replace

from raftd.common.histogram import Histogram
from raftd.protocol.schema.figures import Figures
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.monitoring.erasures import Erasure, erase_errors
from raftd.server.node.monitoring.figures import JobTally, SeriesPoint, combine, count_buckets
from raftd.server.node.monitoring.job_counts import (
    HEAD_BYTES,
    MAX_ENDED_JOBS,
    EndedJob,
    TubeChanges,
    sum_changes,
    to_ended,
)
from raftd.server.node.monitoring.job_events import JobEventBuffer
from raftd.server.node.monitoring.losses import Losses, RecentRefusals
from raftd.server.node.monitoring.recent_errors import ErrorKind
from raftd.server.node.monitoring.series import (
    FIELDS,
    RATES,
    SAMPLE_INTERVAL_S,
    SPANS,
    Quantiles,
    SavedSeries,
    Series,
    Span,
    count_stored_results,
)
from raftd.server.node.monitoring.tube_samples import (
    COMPACT,
    FULL,
    STEPS,
    PackedTube,
    Retention,
    TubeSamples,
    find_first_recent,
)

#: Number of samples that `points` returns (5 minutes).
SAMPLES_PER_TUBE = 60
#: The maximum number of tubes and their total size. The tubes with the oldest events are removed.
MAX_SAMPLED_TUBES = 25_000
MAX_TUBE_BYTES = 74_000_000
#: While more tubes than this have recent events, their series have a lower resolution.
MAX_DETAILED_TUBES = 1_000
#: The maximum number of periods in which the node was running.
_MAX_PERIODS = 1_000
_WEEK = SPANS[-1][0] * SPANS[-1][1] // SAMPLE_INTERVAL_S
#: Number of tubes that are processed before yielding (1 to 3 ms).
TUBES_PER_SLICE = 25
#: Number of tubes, or of kinds of errors, in a part of the saved observations.
_ITEMS_PER_PART = 100
_SAMPLE_MS = SAMPLE_INTERVAL_S * 1_000
_TUBE_RATES = ("added", "removed", "completed", "failed", "died")
_TUBE_RATIOS = ("failed_share", "wait_p50_s", "wait_p95_s", "run_p50_s", "run_p95_s")


class TubeSeries(Struct):
    """Measurements of a tube, oldest first, with one value every `step_s` seconds (null if
    unknown). The last step is not complete.

    `ready` is the number of ready and blocked jobs at the end of each step. The other series are as
    in `Figures`, but counts are per second.
    """

    step_s: int
    added: list[float | None]
    removed: list[float | None]
    completed: list[float | None]
    failed: list[float | None]
    died: list[float | None]
    ready: list[float | None]
    failed_share: list[float | None]
    wait_p50_s: list[float | None]
    wait_p95_s: list[float | None]
    run_p50_s: list[float | None]
    run_p95_s: list[float | None]


class SavedNode(Struct, array_like=True, tag=1):
    """The part of the saved observations that does not belong to the series of a tube."""

    samples: int
    periods: list[tuple[int, int]]
    series: list[SavedSeries]
    losses: dict[str, Losses] = {}
    erased_index: int = 0


class SavedErrors(Struct, array_like=True, tag=2):
    kinds: list[ErrorKind]


class SavedRetries(Struct, array_like=True, tag=4):
    retries: dict[int, tuple[int, bytes]]
    first_attempts: dict[int, int] = {}


class SavedTubes(Struct, array_like=True, tag=3):
    tubes: list[PackedTube]


#: The parts of the saved observations. Each is useful without those that follow it.
SavedPart = SavedNode | SavedRetries | SavedErrors | SavedTubes


class Observations:
    """All time series for a node.

    `machine` returns the current state machine, which a snapshot can replace. `events` and the
    histograms belong to the node. `clock_ms` returns the log time, or None while it is unknown.
    """

    def __init__(
        self,
        machine: Callable[[], StateMachine],
        events: JobEventBuffer,
        commit_s: Histogram,
        fsync_s: Histogram,
        clock_ms: Callable[[], int | None] = lambda: 0,
    ) -> None:
        self.series = [Series(*span) for span in SPANS]
        #: The number of the last sample, or 0.
        self.samples = 0
        #: The entry up to which all erasures are applied.
        self.erased_index = 0
        #: Values of the last sample by field.
        self.newest: dict[str, float] = {}
        self.errors = events.observer.errors
        self.losses = events.observer.losses
        self.skip_causes = events.observer.skip_causes
        self.refusals = RecentRefusals()
        self.retries = events.observer.retries
        self.first_attempts = events.observer.first_attempts
        self.find_ready_ms = events.observer.find_ready_ms
        self.find_started_ms = events.observer.find_started_ms
        self._observer = events.observer
        self._machine = machine
        self._clock_ms = clock_ms
        self._commit, self._fsync = Quantiles(commit_s), Quantiles(fsync_s)
        #: The first and last sample of each period in which the node was running.
        self._periods: list[tuple[int, int]] = []
        self._tubes: OrderedDict[str, PackedTube] = OrderedDict()  # oldest events first
        self._tube_bytes = 0
        #: The changes that the current sample has not yet added to their tubes.
        self._unsampled: dict[str, TubeChanges] = {}
        #: Cached results of `recent`, and the observed seconds of their period.
        self._recent: dict[str, Figures] = {}
        self._recent_s = 0

    # -- sampling -----------------------------------------------------------------------------

    def sample(self) -> Generator[None]:
        """Take a sample incrementally.

        Start this every `SAMPLE_INTERVAL_S`, after the previous sample is complete. The results are
        available once the iterator is exhausted.
        """
        if (now_ms := self._clock_ms()) is None:
            return
        # Samples stay consecutive while the timer is only slightly early or late.
        sample = now_ms // _SAMPLE_MS
        sample = sample if sample > self.samples + 2 else self.samples + 1
        yield from self._observer.outcomes.select_tubes(self._machine().now_ms)
        self._unsampled = self._observer.outcomes.update(self._machine().now_ms)
        erasures = self._observer.erasures.copy()
        changes, values = list(self._unsampled.values()), []
        for name in RATES:
            if len(changes) > MAX_DETAILED_TUBES:
                yield
            values.append(sum_changes(changes, name) / SAMPLE_INTERVAL_S)
        del changes  # so that each tube's changes are freed in its own slice
        values += self._measure()
        yield from self._sample_tubes(sample)
        if erasures:
            yield from self._erase(erasures)
            del self._observer.erasures[: len(erasures)]
            self.erased_index = max(self.erased_index, erasures[-1].entry)
        for series in self.series:
            series.skip(sample - self.samples - 1 if self._periods else 0)
            series.add(values)
        is_continued = self._periods and sample == self.samples + 1
        self._periods.append((self._periods.pop()[0] if is_continued else sample, sample))
        del self._periods[:-_MAX_PERIODS]
        if find_first_recent(sample) != find_first_recent(self.samples):
            self._recent = {}
        self.samples, self.newest = sample, dict(zip(FIELDS, values, strict=True))
        self._recent_s = self._count_seconds(find_first_recent(sample), sample)

    def _measure(self) -> list[float]:
        """Return the values of `COUNTS` and `LATENCIES`."""
        machine = self._machine()
        counts = machine.counts
        return [
            *(counts.ready, counts.blocked, counts.reserved),
            *(counts.delayed - count_stored_results(machine), counts.buried),
            *self._commit.sample(0.5, 0.99),
            *self._fsync.sample(0.99),
        ]

    def _sample_tubes(self, sample: int) -> Iterator[None]:
        """Update only the tubes with new job events, because there may be many tubes."""
        names = list(self._unsampled)
        if len(names) > TUBES_PER_SLICE:
            yield
        is_large = len(names) > MAX_DETAILED_TUBES or len(self.active_tubes()) > MAX_DETAILED_TUBES
        retention, work = COMPACT if is_large else FULL, 0
        self._observer.max_ended_jobs = retention.ended_jobs
        self._observer.head_bytes = 0 if is_large else HEAD_BYTES
        for name in names:
            changes = self._unsampled.pop(name)
            self._sample_tube(name, changes, sample, retention)
            work += 1 + len(changes.done) // 16 + len(changes.waits) // 1_000
            if work >= TUBES_PER_SLICE:
                work = 0
                yield
        while self._remove_oldest(sample):
            if (work := work + 1) % (20 * TUBES_PER_SLICE) == 0:
                yield

    def _sample_tube(self, name: str, new: TubeChanges, sample: int, retention: Retention) -> None:
        machine, old = self._machine(), self._tubes.pop(name, None)
        series, tube = (
            TubeSamples(sample) if old is None else old.unpack(),
            machine.tubes.get(name),
        )
        self._tube_bytes -= old.size_bytes if old is not None else 0
        tally = JobTally(
            *(sample, tube.unblocked + tube.blocked if tube is not None else 0),
            *(new.added, new.removed, new.completed, new.failed, new.died),
            *(count_buckets(new.waits), count_buckets(new.runs)),
        )
        series.add(tally, retention)
        series.add_jobs(new.done, new.ended, retention)
        reserved_ms = machine.now_ms if new.taken else old.reserved_ms if old is not None else 0
        finished_ms = max(new.finished_ms, old.finished_ms if old is not None else 0)
        counts = new.added, new.removed
        self._insert(PackedTube(name, sample, *counts, reserved_ms, series.pack(), finished_ms))
        self._recent.pop(name, None)

    def _erase(self, erasures: list[Erasure]) -> Iterator[None]:
        """Apply erasures to the sampled jobs and the retries."""
        for count, tube in enumerate(list(self._tubes.values()), 1):
            (series := tube.unpack()).erase_errors(tube.name, erasures)
            self._tube_bytes -= tube.size_bytes
            self._insert(replace(tube, data=series.pack()))
            if count % TUBES_PER_SLICE == 0:
                yield
        for id in [id for id in self.retries if id not in self._machine().jobs]:
            del self.retries[id]

    def _insert(self, tube: PackedTube) -> None:
        self._tubes[tube.name] = tube
        self._tube_bytes += tube.size_bytes

    def _unpack(self, name: str) -> TubeSamples | None:
        return self._tubes[name].unpack() if name in self._tubes else None

    def _remove_oldest(self, sample: int) -> bool:
        """Remove the tube with the oldest events if it exceeds a limit. Return whether it did."""
        oldest = next(iter(self._tubes.values()), None)
        is_full = len(self._tubes) > MAX_SAMPLED_TUBES or self._tube_bytes > MAX_TUBE_BYTES
        if oldest is None or not (is_full or oldest.sample < sample - _WEEK):
            return False
        del self._tubes[oldest.name]
        self._recent.pop(oldest.name, None)
        self._tube_bytes -= oldest.size_bytes
        return True

    def forget_removed_jobs(self) -> Generator[None]:
        """Remove the errors of the jobs that have left the queue, incrementally.

        No sample may be in progress.
        """
        erasure = Erasure(0, self._machine().now_ms, lambda id, *_: id not in self._machine().jobs)
        self.errors.erase(erasure)
        for name, changes in self._observer.outcomes.pending.items():
            erase_errors(changes.ended, name, [erasure])
        yield from self._erase([erasure])

    # -- saving and loading -------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """An upper bound for the size of the saved observations."""
        rows = len(self.retries) + len(self.first_attempts) + len(self.losses.tubes)
        return self._tube_bytes + 8_000 * len(self.errors.kinds) + 240 * rows + 250_000

    def save(self) -> Iterator[SavedPart]:
        """Yield the observations in small parts. Encode each part before the next sample."""
        saved = [series.save() for series in self.series]
        yield SavedNode(self.samples, self._periods, saved, self.losses.tubes, self.erased_index)
        yield SavedRetries(dict(self.retries), dict(self.first_attempts))
        kinds = list(self.errors.kinds.values())
        for start in range(0, len(kinds), _ITEMS_PER_PART):
            yield SavedErrors(kinds[start : start + _ITEMS_PER_PART])
        tubes = list(reversed(self._tubes.values()))
        for start in range(0, len(tubes), _ITEMS_PER_PART):
            yield SavedTubes(tubes[start : start + _ITEMS_PER_PART])

    def load(self, part: SavedPart) -> None:
        """Add a part of the saved observations, before the first sample."""
        match part:
            case SavedNode():
                self.samples, self._periods = part.samples, part.periods
                self.losses.load(part.losses)
                self.erased_index, observer = part.erased_index, self._observer
                observer.erased_index = max(observer.erased_index, part.erased_index)
                observer.erasures = [e for e in observer.erasures if e.entry > part.erased_index]
                for series, saved in zip(self.series, part.series, strict=True):
                    series.load(saved)
            case SavedErrors():
                self.errors.load(part.kinds)
                for erasure in self._observer.erasures:
                    self.errors.erase(erasure)
            case SavedRetries():
                self.retries.update(part.retries)
                self.first_attempts.update(part.first_attempts)
            case SavedTubes():
                for tube in part.tubes:
                    self._insert(tube)
                    self._tubes.move_to_end(tube.name, last=False)
                    self.samples = max(self.samples, tube.sample)

    # -- reading ------------------------------------------------------------------------------

    def find_slow_write_s(self) -> float:
        """Return the time of the slowest disk writes in a typical sample of the last minute.

        A single stall does not count, so the result is 0 unless three samples have writes.
        """
        points = self.series[0].points("fsync_p99_s")[-60 // SAMPLE_INTERVAL_S :]
        known = sorted(point for point in points if point is not None)
        return known[len(known) // 2] if len(known) >= 3 else 0.0

    def active_tubes(self) -> list[str]:
        """Return the names of the tubes with events in the period of `recent`."""
        first = find_first_recent(self.samples)
        newest = reversed(self._tubes.values())
        return [series.name for series in takewhile(lambda old: old.sample >= first, newest)]

    def rates(self, tube: str) -> tuple[float, float]:
        """Return a tube's rates of added and removed jobs, per second, in the last sample."""
        series = self._tubes.get(tube)
        if series is None or series.sample < self.samples:
            return 0.0, 0.0
        return series.added / SAMPLE_INTERVAL_S, series.removed / SAMPLE_INTERVAL_S

    def points(self, tube: str) -> list[tuple[int, int]]:
        """Return the number of jobs added to and removed from a tube in each recent sample.

        The oldest sample comes first.
        """
        if (series := self._unpack(tube)) is None:
            return []
        counts = {point.sample: (point.added, point.removed) for point in series.read_points(0)}
        first = max(self.samples - SAMPLES_PER_TUBE + 1, min(counts))
        return [counts.get(sample, (0, 0)) for sample in range(first, self.samples + 1)]

    def find_reserved_ms(self, tube: str) -> int:
        """Return the approximate log time of a tube's last reservation, or 0 if it is unknown."""
        series = self._tubes.get(tube)
        return series.reserved_ms if series is not None else 0

    def find_finished_ms(self, tube: str) -> int:
        """Return the log time at which a tube last completed a job, or 0 if it is unknown."""
        sources = self._tubes, self._unsampled, self._observer.outcomes.pending
        return max((source[tube].finished_ms for source in sources if tube in source), default=0)

    def recent(self, tube: str) -> Figures:
        """Return the figures of a tube in the current minute and the four minutes before it."""
        if (figures := self._recent.get(tube)) is None:
            series, first = self._tubes.get(tube), find_first_recent(self.samples)
            if series is None or series.sample < first:
                return Figures(self._recent_s)
            figures = self._recent[tube] = series.unpack().sum_recent(first).to_figures(0)
        return replace(figures, seconds=self._recent_s)

    def between(self, tube: str, from_s: int, to_s: int = 0) -> Figures:
        """Return the figures of a tube from `from_s` to `to_s` seconds ago.

        Both limits move back to the start of a stored step, except for a `to_s` of 0. Each
        percentile is the median of its values in these steps.
        """
        first = self.samples - from_s // SAMPLE_INTERVAL_S + 1
        end = self.samples - to_s // SAMPLE_INTERVAL_S + 1
        points: list[SeriesPoint] = []
        if (series := self._unpack(tube)) is not None:
            level = series.find_level(first)
            first -= first % STEPS[level]
            end -= end % STEPS[level] if to_s else 0
            points = [point for point in series.read_points(level) if first <= point.sample < end]
        return combine(points).to_figures(self._count_seconds(first, end - 1))

    def _count_seconds(self, first: int, last: int) -> int:
        """Return the time for which the node was running from one sample to another."""
        periods = takewhile(lambda period: period[1] >= first, reversed(self._periods))
        samples = (min(end, last) - max(start, first) + 1 for start, end in periods)
        return SAMPLE_INTERVAL_S * sum(count for count in samples if count > 0)

    def ended(self, tube: str) -> list[EndedJob]:
        """Return a tube's last jobs that have ended with and without success, newest first."""
        series = self._unpack(tube)
        done, ended = series.read_jobs() if series is not None else ([], [])
        for unsampled in (self._unsampled, self._observer.outcomes.pending):
            if (changes := unsampled.get(tube)) is not None:
                done, ended = done + to_ended(changes.done), ended + changes.ended
        jobs = done[-MAX_ENDED_JOBS:] + ended[-MAX_ENDED_JOBS:]
        erase_errors(jobs, tube, self._observer.erasures)
        return sorted(jobs, key=attrgetter("at_ms"))[::-1]

    def tube_series(self, tube: str, span: Span) -> TubeSeries:
        """Return the series of a tube."""
        level, first = self._find_start(span)
        if (series := self._unpack(tube)) is not None:
            level = series.find_level(first, level)
        return self._to_series(self._read_steps(tube, level, first), level, first)

    def sum_series(
        self, is_selected: Callable[[str], bool], span: Span
    ) -> Generator[None, None, TubeSeries]:
        """Compute the sums of the counts of the selected tubes incrementally, and return them."""
        level, first = self._find_start(span)
        names, samples = [], self.samples
        for index, name in enumerate(list(self._tubes)):
            if is_selected(name) and (series := self._unpack(name)) is not None:
                names.append(name)
                level = series.find_level(first, level)
            if index % (4 * TUBES_PER_SLICE) == 0:
                yield
        totals = [SeriesPoint() for _ in range(first // STEPS[level], samples // STEPS[level] + 1)]
        for index, name in enumerate(names):
            for total, point in zip(totals, self._read_steps(name, level, first), strict=False):
                total.ready += point.ready
                total.add_counts(point)
            if index % 10 == 0:
                yield
        return self._to_series(totals, level, first)

    def _find_start(self, span: Span) -> tuple[int, int]:
        """Return the finest resolution of a span, and its first sample that can have data."""
        level = get_args(Span).index(span)
        first = (self.samples // STEPS[level] - SPANS[level][1] + 1) * STEPS[level]
        return level, max(first, self._periods[0][0] if self._periods else self.samples)

    def _read_steps(self, name: str, level: int, first: int) -> list[SeriesPoint]:
        """Return a point of a tube for each step from the one that contains sample `first`."""
        series, tube, step = self._unpack(name), self._machine().tubes.get(name), STEPS[level]
        stored = series.read_points(level) if series is not None else []
        by_step = {point.sample // step: point for point in stored}
        earlier = [point for point in stored if point.sample // step < first // step]
        if earlier:
            ready = earlier[-1].ready
        elif stored:
            ready = max(0, stored[0].ready - stored[0].added + stored[0].removed)
        else:
            ready = tube.unblocked + tube.blocked if tube is not None else 0
        points = []
        for number in range(first // step, self.samples // step + 1):
            points.append(by_step.get(number) or SeriesPoint(ready=ready))
            ready = points[-1].ready
        return points

    def _to_series(self, points: list[SeriesPoint], level: int, first: int) -> TubeSeries:
        step, first = STEPS[level], first - first % STEPS[level]
        seconds = [0] * len(points)
        for start, end in self._periods:
            for index in range(max(0, start - first) // step, (end - first) // step + 1):
                begin = first + index * step
                if index < len(points):
                    samples = min(end + 1, begin + step) - max(start, begin)
                    seconds[index] += samples * SAMPLE_INTERVAL_S
        steps = list(map(SeriesPoint.to_figures, points, seconds, strict=False))
        series: dict[str, list[float | None]] = {
            name: [round(getattr(f, name) / f.seconds, 6) if f.seconds else None for f in steps]
            for name in _TUBE_RATES
        }
        series |= {name: [getattr(figures, name) for figures in steps] for name in _TUBE_RATIOS}
        series["ready"] = [p.ready if s else None for p, s in zip(points, seconds, strict=True)]
        return TubeSeries(step * SAMPLE_INTERVAL_S, **series)
