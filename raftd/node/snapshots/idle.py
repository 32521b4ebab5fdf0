"""Detect when an idle node could reclaim significant disk space by taking a snapshot."""

from __future__ import annotations

from raftd.jobs.machine import StateMachine
from raftd.storage.store import Store

#: Ticks between checks (60 s), and the maximum number of bytes a node can apply in that time and
#: still count as idle.
IDLE_TICKS = 6_000
IDLE_BYTES = 64 << 10


class IdleCheck:
    """Estimates the space that deleted jobs still occupy in the log and the latest snapshot.

    `machine` is the state in that snapshot. No snapshot is taken to free less than `min_bytes`.
    """

    def __init__(self, machine: StateMachine, min_bytes: int) -> None:
        self._inline_bytes = machine.bodies.inline_bytes
        self._min_bytes = min_bytes
        self._next_tick = IDLE_TICKS
        self._applied_bytes = 0

    def applied(self, size_bytes: int) -> None:
        """Record that entries of this size have been applied."""
        self._applied_bytes += size_bytes

    def snapshot_taken(self, machine: StateMachine) -> None:
        """Record the total size of the bodies in a new snapshot file of `machine`."""
        self._inline_bytes = machine.bodies.inline_bytes

    def is_snapshot_useful(
        self, machine: StateMachine, tick: int, store: Store, reclaimable_bytes: int
    ) -> bool:
        """Return whether the node is idle and a snapshot would free at least its own size.

        `reclaimable_bytes` is the space that the snapshot would free in body files.
        """
        if tick < self._next_tick:
            return False
        self._next_tick = tick + IDLE_TICKS
        applied_bytes, self._applied_bytes = self._applied_bytes, 0
        if applied_bytes > IDLE_BYTES:
            return False
        grown_bytes = machine.bodies.inline_bytes - self._inline_bytes
        next_bytes = grown_bytes + store.snapshots.state_bytes
        freed_bytes = store.log_bytes + reclaimable_bytes - grown_bytes
        return freed_bytes >= max(self._min_bytes, next_bytes)
