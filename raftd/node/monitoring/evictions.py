"""The warnings about kept data that the cluster has evicted for lack of space."""

from __future__ import annotations

from raftd.limits import TICK_MS
from raftd.node.monitoring.job_observer import MAX_DROPPED_SETS
from raftd.node.state import NodeState
from raftd.schema.tube_purposes import describe_dropped_set

#: Number of ticks in which the node logs one total and at most `MAX_DROPPED_SETS` sets.
_PERIOD_TICKS = 60_000 // TICK_MS


class EvictionLog:
    """Logs each dropped set, and the number of all evictions."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._logged_total = sum(node.machine.kept.evicted.values())
        self._logged_sets = 0
        self._period_end_tick = 0

    def poll(self) -> None:
        node = self._node
        total, tick = sum(node.machine.kept.evicted.values()), node.raft.tick_count
        if total > self._logged_total and tick >= self._period_end_tick:
            text = (
                f"evicted {total - self._logged_total:,} results, errors and idempotency keys "
                "early: add memory or disk space, or keep fewer results "
                "(see `raftd docs sizing limits`)"
            )
            node.note(text, is_warning=True)
            self._logged_total, self._logged_sets = total, 0
            self._period_end_tick = tick + _PERIOD_TICKS
        dropped = node.job_events.observer.dropped_sets
        while dropped and self._logged_sets < MAX_DROPPED_SETS:
            node.note(describe_dropped_set(*dropped.popleft()), is_warning=True)
            self._logged_sets += 1
