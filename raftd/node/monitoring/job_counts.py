"""Counts of completed and failed jobs, for metrics.

The counts are stored separately from the tubes, because a tube is removed whenever it is empty and
unused.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from heapq import nlargest

#: The maximum number of tubes in a metric. Each tube adds several lines to every scrape.
MAX_METRIC_TUBES = 100
#: A tube with no completed or failed jobs for this many milliseconds can be replaced in the metrics
#: by an active tube.
IDLE_TUBE_MS = 600_000


@dataclass(slots=True)
class OutcomeCounts:
    completed: int = 0
    failed: int = 0
    updated_ms: int = 0

    def add(self, new: OutcomeCounts, now_ms: int) -> None:
        self.completed += new.completed
        self.failed += new.failed
        self.updated_ms = now_ms


class Outcomes:
    """Job outcome counts since startup, in total and for up to `MAX_METRIC_TUBES` tubes."""

    def __init__(self) -> None:
        #: Outcomes since the last `update`, by tube. `JobEventBuffer` increments the counts.
        self.pending: defaultdict[str, OutcomeCounts] = defaultdict(OutcomeCounts)
        self.total = OutcomeCounts()
        self.tubes: dict[str, OutcomeCounts] = {}

    def update(self, now_ms: int) -> None:
        """Add the pending outcomes to the counts. Call this regularly to bound memory usage.

        Active tubes are never replaced, because a rate needs an uninterrupted series. Any spare
        capacity is used for the busiest untracked tubes.
        """
        tubes, pending = self.tubes, self.pending
        sizes = {name: new.completed + new.failed for name, new in pending.items()}
        idle = [name for name in tubes.keys() - sizes if self._is_idle(name, now_ms)]
        room = MAX_METRIC_TUBES - len(tubes) + len(idle)
        for name in nlargest(room, sizes.keys() - tubes, key=sizes.__getitem__):
            if len(tubes) == MAX_METRIC_TUBES:
                del tubes[idle.pop()]
            tubes[name] = OutcomeCounts()
        for name, new in pending.items():
            self.total.add(new, now_ms)
            if name in tubes:
                tubes[name].add(new, now_ms)
        pending.clear()

    def _is_idle(self, name: str, now_ms: int) -> bool:
        return now_ms - self.tubes[name].updated_ms >= IDLE_TUBE_MS
