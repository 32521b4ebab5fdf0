"""Snapshots retained for backups."""

from __future__ import annotations

from collections.abc import Callable

from raftd.limits import Limits
from raftd.raft.messages import Snapshot

#: Maximum number of snapshots that are kept for backups.
MAX_BACKUPS = 2

#: Called with a snapshot, or with None and the reason for failure.
OnBackup = Callable[[Snapshot | None, str], None]


class Backups:
    """Backup requests, and the snapshots that are kept for them.

    Each snapshot requires a fork and disk space, so a backup triggers one no sooner than
    `backup_ticks` after the previous snapshot. All waiting requests share the new snapshot.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        #: Callbacks waiting for a snapshot, each with the minimum index it needs.
        self._waiting: list[tuple[int, OnBackup]] = []
        #: The tick until which each snapshot is kept.
        self._kept: dict[Snapshot, int] = {}
        self._next_tick = 0

    @property
    def snapshots(self) -> list[Snapshot]:
        """The snapshots that are kept for backups. Their files must not be removed."""
        return list(self._kept)

    def expire(self, tick: float) -> bool:
        """Release the snapshots whose retention ends by `tick`. Return whether there were any."""
        before = len(self._kept)
        self._kept = {held: until for held, until in self._kept.items() if until > tick}
        return len(self._kept) < before

    def request(
        self, index: int, newest: Snapshot | None, on_snapshot: OnBackup, tick: int
    ) -> None:
        """Call `on_snapshot` with a snapshot that contains entry `index`.

        `newest` is the newest existing snapshot, unless it is damaged.
        """
        self._waiting.append((index, on_snapshot))
        if newest is not None:
            self._deliver(newest, tick)

    def is_due(self, tick: int) -> bool:
        """Return whether a snapshot must be taken for waiting requests."""
        return bool(self._waiting) and tick >= self._next_tick

    def taken(self, snapshot: Snapshot | None, problem: str, tick: int) -> None:
        """Process a new snapshot, or the failure to take one.

        The snapshot may have been taken for another purpose.
        """
        self._next_tick = tick + self._limits.backup_ticks
        if snapshot is not None:
            self._deliver(snapshot, tick)
            return
        waiting, self._waiting = self._waiting, []
        for _, on_snapshot in waiting:
            on_snapshot(None, problem)

    def _deliver(self, snapshot: Snapshot, tick: int) -> None:
        callbacks = [on_snapshot for index, on_snapshot in self._waiting if index <= snapshot.index]
        self._waiting = [
            (index, on_snapshot) for index, on_snapshot in self._waiting if index > snapshot.index
        ]
        if callbacks:
            self._keep(snapshot, tick)
        for on_snapshot in callbacks:
            on_snapshot(snapshot, "")

    def _keep(self, snapshot: Snapshot, tick: int) -> None:
        # A snapshot with the same index has replaced a damaged one.
        self._kept = {
            old: until for old, until in self._kept.items() if old.index != snapshot.index
        }
        self._kept[snapshot] = tick + self._limits.backup_hold_ticks
        self._kept = dict(list(self._kept.items())[-MAX_BACKUPS:])

    def find(self, index: int, tick: int) -> Snapshot | None:
        """Return the snapshot at entry `index`, or None if it has been released.

        A successful lookup extends the snapshot's retention.
        """
        snapshot = next((held for held in self._kept if held.index == index), None)
        if snapshot is not None:
            self._keep(snapshot, tick)
        return snapshot
