"""Histograms for metrics."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

#: Bucket bounds for latencies, in seconds.
LATENCIES = (
    0.0001,
    0.0002,
    0.0005,
    0.001,
    0.002,
    0.005,
    0.01,
    0.02,
    0.05,
    0.1,
    0.2,
    0.5,
    1.0,
    2.0,
    5.0,
)
#: Bucket bounds for item counts.
COUNTS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024, 2_048, 4_096)


def quantile(bounds: Sequence[float], counts: Sequence[int], fraction: float) -> float:
    """Return a quantile of a histogram, or NaN if the histogram is empty.

    `fraction` is between 0 and 1, and `counts` has the format of `Histogram.counts`. The result is
    interpolated within its bucket, like `histogram_quantile` in Prometheus. It cannot exceed the
    highest bound.
    """
    rank = fraction * sum(counts)
    lower = 0.0
    for bound, count in zip(bounds, counts, strict=False):
        if count and rank <= count:
            return lower + (bound - lower) * rank / count
        rank -= count
        lower = bound
    return bounds[-1] if any(counts) else float("nan")


class Histogram:
    """A histogram with a bucket for each upper bound in `bounds`, plus an overflow bucket.

    `bounds` must be ascending.
    """

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value

    def cumulative(self) -> list[tuple[str, float]]:
        """Return the upper bounds, each with the number of values that do not exceed it.

        The bounds are formatted for the Prometheus `le` label.
        """
        labels = [*(f"{bound:g}" for bound in self.bounds), "+Inf"]
        return list(zip(labels, accumulate(self.counts), strict=True))
