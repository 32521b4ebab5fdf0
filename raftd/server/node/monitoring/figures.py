"""The counts and durations of a tube's jobs in a period of time."""

from bisect import bisect_left
from itertools import accumulate, pairwise

from msgspec import Struct

from raftd.protocol.schema.figures import Figures

_DECADE = (
    *(100, 112, 125, 141, 160, 180, 200, 224, 250, 280),
    *(315, 355, 400, 450, 500, 560, 630, 710, 800, 900),
)
#: The upper bounds of the buckets for durations, in milliseconds: 20 for each power of ten, up to
#: ten days. A bucket's number fits in a byte.
BOUNDS_MS = sorted({0} | {step * 10**power // 100 for power in range(9) for step in _DECADE})
#: The duration in seconds that stands for each bucket. It is within 7 % of the bucket's values.
_MIDDLES_S = [(low + 1 + high) / 2000 for low, high in pairwise([-1, *BOUNDS_MS, BOUNDS_MS[-1]])]

#: The number of durations in each bucket.
Buckets = dict[int, int]


class _Step(Struct, array_like=True, gc=False):
    """A step of a tube's series, up to sample number `sample`, when `ready` jobs were ready."""

    sample: int = 0
    ready: int = 0
    added: int = 0
    removed: int = 0
    completed: int = 0
    failed: int = 0
    died: int = 0

    def add_counts(self, other: _Step) -> None:
        self.added += other.added
        self.removed += other.removed
        self.completed += other.completed
        self.failed += other.failed
        self.died += other.died


class SeriesPoint(_Step):
    """A step with the percentiles of its durations, as bucket numbers."""

    wait_p50: int | None = None
    wait_p95: int | None = None
    run_p50: int | None = None
    run_p95: int | None = None

    def to_figures(self, seconds: int) -> Figures:
        attempts = self.completed + self.failed
        buckets = (self.wait_p50, self.wait_p95, self.run_p50, self.run_p95)
        return Figures(
            *(seconds, self.added, self.removed, self.completed, self.failed, self.died),
            self.failed / attempts if attempts else None,
            *[None if bucket is None else _MIDDLES_S[bucket] for bucket in buckets],
        )


class JobTally(_Step):
    """A step with all its durations, so that periods can be combined exactly."""

    waits: Buckets = {}
    runs: Buckets = {}

    def add(self, later: JobTally) -> None:
        self.sample, self.ready = later.sample, later.ready
        self.add_counts(later)
        for own, other in ((self.waits, later.waits), (self.runs, later.runs)):
            for bucket, count in other.items():
                own[bucket] = own.get(bucket, 0) + count

    def to_point(self) -> SeriesPoint:
        return SeriesPoint(
            *(self.sample, self.ready, self.added, self.removed),
            *(self.completed, self.failed, self.died),
            *_find_percentiles(self.waits),
            *_find_percentiles(self.runs),
        )


def count_buckets(numbers: bytearray) -> Buckets:
    """Return how often each bucket number occurs."""
    return {number: numbers.count(number) for number in set(numbers)}


def _find_percentiles(buckets: Buckets) -> tuple[int | None, int | None]:
    """Return the buckets of the median and of the 95th percentile."""
    if not buckets:
        return None, None
    numbers = sorted(buckets)
    ranks = list(accumulate(map(buckets.__getitem__, numbers)))
    return numbers[bisect_left(ranks, ranks[-1] / 2)], numbers[bisect_left(ranks, ranks[-1] * 0.95)]


def combine(points: list[SeriesPoint]) -> SeriesPoint:
    """Return the sum of the counts, and for each percentile its median over the points."""
    total = SeriesPoint()
    for point in points:
        total.add_counts(point)
    for name in ("wait_p50", "wait_p95", "run_p50", "run_p95"):
        known = sorted(value for point in points if (value := getattr(point, name)) is not None)
        setattr(total, name, known[len(known) // 2] if known else None)
    return total
