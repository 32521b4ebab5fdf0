"""Measurements over time: whether they are flat, and their plot."""

from collections import defaultdict
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from raftd.lab.bench.report import pyplot

#: The share of the test that is its warm-up.
WARM_UP = 0.25


class Quantity(NamedTuple):
    """A quantity is flat if it grows by at most `slack` plus `share` of its value.

    A node may grow by `node_slack` more.
    """

    title: str
    slack: float
    share: float = 0
    summarize: Callable[[list[float]], float] = median
    node_slack: float = 0


QUANTITIES = {
    # Some bounded tables of a node take longer to fill than the warm-up: the outcomes of removed
    # jobs, the first attempts of retried jobs, and the history.
    "memory": Quantity("memory in MiB", 1, 0.02, node_slack=2),
    "descriptors": Quantity("file descriptors", 2),
    "threads": Quantity("threads", 1),
    # The log grows until the next snapshot, so only the peaks are comparable.
    "disk": Quantity("disk use in MiB", 2, 0.1, max),
    "tubes": Quantity("tubes", 3),
    "put": Quantity("median time to place an order, in ms", 2, 1),
    "start": Quantity("median time until an order starts, in ms", 2, 1),
}


class Trends:
    """The measurements of a test that lasts `duration_s`."""

    def __init__(self, duration_s):
        self._duration_s = duration_s
        #: Pairs of time and value, by quantity and subject.
        self._series = defaultdict(list)

    def add(self, quantity, subject, time_s, value):
        self._series[quantity, subject].append((time_s, value))

    def _compare(self):
        """Yield the value of each series in the first and the last third after the warm-up."""
        start_s = WARM_UP * self._duration_s
        third_s = (self._duration_s - start_s) / 3
        for (name, subject), points in self._series.items():
            early = [value for time_s, value in points if start_s <= time_s < start_s + third_s]
            late = [value for time_s, value in points if time_s >= self._duration_s - third_s]
            quantity = QUANTITIES[name]
            if early and late:
                yield quantity, subject, quantity.summarize(early), quantity.summarize(late)

    def find_growth(self):
        """Yield each series that grows. Nodes exchange roles, so the highest one is their base."""
        compared = list(self._compare())
        nodes = [row for row in compared if row[1].startswith("node ")]
        for row in compared:
            quantity, subject, early, late = row
            base, slack = early, quantity.slack
            if row in nodes:
                base = max(each[2] for each in nodes if each[0] is quantity)
                slack += quantity.node_slack
            if late > base * (1 + quantity.share) + slack:
                yield f"growth: {quantity.title} of {subject} rose from {early:.1f} to {late:.1f}"

    def describe(self):
        """Return a line for each quantity, with its early and late values."""
        parts = defaultdict(list)
        for quantity, subject, early, late in self._compare():
            parts[quantity.title].append(f"{subject} {early:.1f} → {late:.1f}")
        return [f"{title}: {', '.join(found)}" for title, found in parts.items()]

    def plot(self, path):
        figure, panels = pyplot().subplots(
            len(QUANTITIES), sharex=True, figsize=(12, 3 * len(QUANTITIES)), layout="constrained"
        )
        for panel, (name, quantity) in zip(panels, QUANTITIES.items(), strict=True):
            panel.set_prop_cycle(color=pyplot().get_cmap("tab20").colors)
            for (found, subject), points in self._series.items():
                if found == name:
                    times_s, values = zip(*points, strict=True)
                    panel.plot([time_s / 60 for time_s in times_s], values, label=subject)
            panel.axvspan(0, WARM_UP * self._duration_s / 60, color="0.93")
            panel.set_title(quantity.title, loc="left")
            panel.set_yscale("log" if name in ("put", "start") else "linear")
            if panel.lines:
                panel.legend(loc="upper left", bbox_to_anchor=(1, 1), fontsize="small")
        panels[-1].set_xlabel("minutes (the warm-up is grey)")
        figure.savefig(path)
