"""The snapshots from which clients download backups.

A backup is an ordinary snapshot whose files are kept for as long as a client keeps reading them.
Its body files are sent without the bodies of removed jobs (`dead_space.py`).
"""

from collections.abc import Callable
from functools import partial
from math import inf

from raftd.raft.messages import Snapshot
from raftd.server.jobs.snapshot.read import list_stored_bodies
from raftd.server.node.snapshots.dead_space import DeadSpace
from raftd.server.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.server.node.state import NodeState

#: Maximum number of snapshots that are kept for backups.
MAX_BACKUPS = 2

#: Called with a snapshot, or with None and the reason for failure.
OnBackup = Callable[[Snapshot | None, str], None]


class Backups:
    """Backup requests, and the snapshots that are kept for them.

    Each snapshot requires a fork and disk space, so a backup triggers one no sooner than
    `backup_ticks` after the previous snapshot. All waiting requests share the new snapshot.
    """

    def __init__(self, node: NodeState, space: DiskSpaceMonitor) -> None:
        self._node = node
        self._limits = node.config.limits
        self._files = node.store.snapshots
        self._space = space
        #: Callbacks waiting for a snapshot, each with the minimum index it needs.
        self._waiting: list[tuple[int, OnBackup]] = []
        #: The tick until which each snapshot is kept.
        self._kept: dict[Snapshot, int] = {}
        #: The dead space of the kept snapshots whose body files have been requested.
        self._dead_space: dict[Snapshot, DeadSpace] = {}
        self._next_tick = 0
        #: The time on the node's clock at which the last download completed, or None.
        self._completed_s: float | None = None

    @property
    def snapshots(self) -> list[Snapshot]:
        """The snapshots that are kept for backups. Their files must not be removed."""
        return list(self._kept)

    @property
    def age_s(self) -> float | None:
        """Seconds since this process last served a complete backup, or None."""
        now_s = self._node.environment.clock.seconds()
        return None if self._completed_s is None else now_s - self._completed_s

    def expire(self) -> bool:
        """Release the snapshots whose retention has ended. Return whether there were any."""
        # The log takes priority over backups for disk space.
        tick = inf if self._space.is_low else self._node.raft.tick_count
        before = len(self._kept)
        self._kept = {held: until for held, until in self._kept.items() if until > tick}
        if self._dead_space:
            found = self._dead_space.items()
            self._dead_space = {held: space for held, space in found if held in self._kept}
        return len(self._kept) < before

    def release(self, snapshot: Snapshot) -> None:
        """Stop keeping a snapshot. Any download of it fails."""
        del self._kept[snapshot]

    def request(self, index: int, done: OnBackup) -> None:
        """Call `done` with a snapshot that contains entry `index`, or with the reason for failure.

        The entry must have been applied.
        """
        if self._space.is_low:
            done(
                None,
                "disk space is low on this node: free up space, use another node, or stop one and "
                "run `raftd backup --directory`",
            )
        elif (newest := self._files.newest) is not None and newest.index >= index:
            self._files.verify(newest, partial(self._node.run_guarded, self._wait, index, done))
        else:
            self._wait(index, done)

    def _wait(self, index: int, done: OnBackup) -> None:
        self._waiting.append((index, done))
        if (newest := self._files.newest) is not None and newest not in self._files.damaged:
            self._deliver(newest)

    @property
    def is_due(self) -> bool:
        """Whether a snapshot must be taken for waiting requests."""
        return bool(self._waiting) and self._node.raft.tick_count >= self._next_tick

    def taken(self, snapshot: Snapshot | None, problem: str) -> None:
        """Process a new snapshot, or the failure to take one.

        The snapshot may have been taken for another purpose.
        """
        self._next_tick = self._node.raft.tick_count + self._limits.backup_ticks
        if snapshot is not None:
            self._deliver(snapshot)
            return
        waiting, self._waiting = self._waiting, []
        for _, on_snapshot in waiting:
            on_snapshot(None, problem)

    def _deliver(self, snapshot: Snapshot) -> None:
        callbacks = [on_snapshot for index, on_snapshot in self._waiting if index <= snapshot.index]
        self._waiting = [
            (index, on_snapshot) for index, on_snapshot in self._waiting if index > snapshot.index
        ]
        if callbacks:
            self._keep(snapshot)
        for on_snapshot in callbacks:
            on_snapshot(snapshot, "")

    def _keep(self, snapshot: Snapshot) -> None:
        # A snapshot with the same index has replaced a damaged one.
        self._kept = {
            old: until for old, until in self._kept.items() if old.index != snapshot.index
        }
        self._kept[snapshot] = self._node.raft.tick_count + self._limits.backup_hold_ticks
        self._kept = dict(list(self._kept.items())[-MAX_BACKUPS:])

    def read_chunk(
        self, index: int, offset: int, done: Callable[[bytes], None], includes_damaged: bool = True
    ) -> bool:
        """Read a chunk of the snapshot at entry `index`, and extend the snapshot's retention.

        Return False if the snapshot is no longer kept, or `offset` is beyond its end. The chunk is
        empty after a temporary error, and for a damaged body file unless `includes_damaged`.
        """
        snapshot = next((held for held in self._kept if held.index == index), None)
        if snapshot is None:
            return False
        self._keep(snapshot)
        if not 0 <= offset < snapshot.size_bytes:
            return False

        def chunk_read(data: bytes) -> None:
            if offset + len(data) == snapshot.size_bytes:
                self._completed_s = self._node.environment.clock.seconds()
            done(data)

        def fetch(dead_space: DeadSpace | None) -> None:
            blank = dead_space.read_blanked if dead_space is not None else None
            self._files.fetch(snapshot, offset, chunk_read, includes_damaged, blank)

        parts = self._files.find_parts(snapshot)
        if parts is None or offset < parts.state_bytes or snapshot in self._dead_space:
            fetch(self._dead_space.get(snapshot))
        else:
            self._find_dead_space(snapshot, fetch, partial(done, b""))
        return True

    def _find_dead_space(
        self, snapshot: Snapshot, done: Callable[[DeadSpace], None], on_error: Callable[[], None]
    ) -> None:
        """Read the locations of the bodies from `snapshot`, because the state has changed since."""
        dead_space = DeadSpace()

        def piece_read(piece: bytes) -> None:
            for body in list_stored_bodies(piece):
                dead_space.add_body(body.file, body.offset, body.size_bytes)

        def finished(is_complete: bool) -> None:
            if is_complete:
                done(self._dead_space.setdefault(snapshot, dead_space))
            else:
                on_error()

        self._files.read_pieces(snapshot, piece_read, finished)
