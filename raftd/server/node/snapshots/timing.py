"""The decision when a node takes its next snapshot.

Only a snapshot frees the log and the space of deleted jobs, but it costs a fork and a write of the
whole state. The interval therefore grows with the state. It is shorter while disk space is low, and
an idle node takes a snapshot if that frees enough space.
"""

from raftd.common.limits import SNAPSHOT_LOG_BYTES
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.server.node.state import NodeState

#: Ticks between a failed snapshot and the next attempt (10 s).
SNAPSHOT_RETRY_TICKS = 1_000
#: Minimum ticks between snapshots that free the space of deleted jobs, not of the log (10 s).
RECLAIM_TICKS = 1_000
#: Minimum ticks between the previous snapshot and one that replaces damaged files (1 s).
_REPLACE_TICKS = 100
#: Snapshots for a full follower are `RECLAIM_TICKS` further apart for each such size of their file.
_OFFERED_STATE_BYTES = 64 << 20
#: The growth between two snapshots needs its space this often: twice in the log, once in unused
#: body files, and once for the next snapshot.
_INTERVALS_ON_DISK = 4
#: Ticks between checks for idleness (60 s), and the maximum number of bytes that a node can apply
#: in that time and still count as idle.
IDLE_TICKS = 6_000
IDLE_BYTES = 64 << 10


class SnapshotTiming:
    """The growth of the log and of unused space since the last snapshot."""

    def __init__(self, node: NodeState, space: DiskSpaceMonitor) -> None:
        self._node = node
        self._raft = node.raft
        self._store = node.store
        self._space = space
        self._taken_tick = 0
        #: Tick at which to retry after a scheduled snapshot failed.
        self._retry_tick: int | None = None
        #: Size of the entries applied since the last snapshot.
        self._log_bytes = 0
        #: Size of the entries that the snapshot in progress replaces.
        self._taken_log_bytes = 0
        #: Size of the entries applied since the last snapshot, ignoring backup-only snapshots.
        self._bytes_since_regular_snapshot = 0
        #: The space in body files that a snapshot would free now, and when the last one was taken.
        self.reclaimable_bytes = self._reclaimable_bytes_when_taken = 0
        #: The size of the bodies in the last snapshot file.
        self._inline_bytes = node.machine.bodies.inline_bytes
        #: The tick of the next check for idleness, and the size of the entries since the last.
        self._idle_tick, self._recent_bytes = IDLE_TICKS, 0
        #: Whether that check has requested the next snapshot.
        self.is_useful = False

    @property
    def next_snapshot_bytes(self) -> int:
        """The expected size of the next snapshot."""
        return self._store.snapshots.state_bytes + self._log_bytes

    def applied(self, size_bytes: int) -> None:
        """Record that entries of this size have been applied."""
        self._log_bytes += size_bytes
        self._bytes_since_regular_snapshot += size_bytes
        self._recent_bytes += size_bytes

    def snapshot_started(self, machine: StateMachine, is_due: bool) -> None:
        """Start the next interval. Unless `is_due`, the snapshot is taken only for a backup."""
        self._taken_tick, self.is_useful = self._raft.tick_count, False
        self._taken_log_bytes, self._log_bytes = self._log_bytes, 0
        self._reclaimable_bytes_when_taken = self.reclaimable_bytes
        self._inline_bytes = machine.bodies.inline_bytes
        if is_due:
            self._bytes_since_regular_snapshot, self._retry_tick = 0, None

    def snapshot_failed(self, is_due: bool) -> None:
        self._log_bytes += self._taken_log_bytes
        if is_due:
            self._retry_tick = self._raft.tick_count + SNAPSHOT_RETRY_TICKS

    def snapshot_installed(self, machine: StateMachine) -> None:
        self._log_bytes = self._bytes_since_regular_snapshot = 0
        self._inline_bytes, self._retry_tick = machine.bodies.inline_bytes, None

    def is_due(self, has_repairs: bool, has_damage: bool) -> bool:
        """Return whether to take a snapshot now.

        With `has_repairs`, it would make repaired bodies durable. With `has_damage`, it would
        replace a damaged snapshot or log segment.
        """
        tick = self._raft.tick_count
        if tick >= self._idle_tick:
            self._check_idleness()
        if self.is_useful:
            return True
        if self._retry_tick is not None:
            if self._raft.room.is_full and self._log_bytes == self._taken_log_bytes:
                return False  # the state has not changed since it did not fit
            return tick >= self._retry_tick
        if has_repairs or has_damage:
            return has_repairs or tick - self._taken_tick >= _REPLACE_TICKS
        freed_bytes, min_bytes = self._bytes_since_regular_snapshot, self._interval_bytes
        if tick - self._taken_tick >= RECLAIM_TICKS:
            if self.reclaimable_bytes != self._reclaimable_bytes_when_taken:
                freed_bytes += self.reclaimable_bytes
            if self._space.is_low or self._is_due_for_follower:
                min_bytes = 1  # a few small delete commands can free a lot of space
        return freed_bytes >= max(1, min_bytes)

    def _check_idleness(self) -> None:
        """Set `is_useful` if the node is idle and a snapshot would free at least its own size."""
        node, store = self._node, self._store
        grown_bytes = node.machine.bodies.inline_bytes - self._inline_bytes
        freed_bytes = store.log_bytes + self.reclaimable_bytes - grown_bytes
        next_bytes = grown_bytes + store.snapshots.state_bytes
        min_bytes = max(node.config.limits.snapshot_min_bytes, next_bytes)
        self.is_useful |= self._recent_bytes <= IDLE_BYTES and freed_bytes >= min_bytes
        self._idle_tick, self._recent_bytes = self._raft.tick_count + IDLE_TICKS, 0

    @property
    def _is_due_for_follower(self) -> bool:
        """Whether a full follower waits for a snapshot, which may be smaller than the last one."""
        ticks = RECLAIM_TICKS * (1 + self._store.snapshots.state_bytes // _OFFERED_STATE_BYTES)
        return self._raft.tick_count - self._taken_tick >= ticks and any(
            progress.is_full and (progress.transfer is None or progress.is_snapshot_refused)
            for progress in self._raft.progress.values()
        )

    @property
    def _interval_bytes(self) -> int:
        """The growth of the log after which a snapshot is due."""
        config, snapshots = self._node.config, self._store.snapshots
        limits, newest = config.limits, snapshots.newest
        max_bytes, state_bytes = config.snapshot_log_bytes, snapshots.state_bytes
        if self._space.is_low:
            # The log must not take the space that its snapshot needs.
            room_bytes = max(state_bytes, self._store.free_bytes // 4)
            return min(self._store.segment_bytes, max_bytes, room_bytes)
        if state_bytes > SNAPSHOT_LOG_BYTES:
            # With a fixed interval, the total size of all snapshots would grow quadratically.
            max_bytes = max(max_bytes, state_bytes // 2)
        if limit_bytes := self._node.disk_limit_bytes:
            # Otherwise the log alone would make a small disk low before each snapshot.
            share_bytes = limit_bytes // _INTERVALS_ON_DISK
            max_bytes = min(max_bytes, max(share_bytes, state_bytes, limits.snapshot_min_bytes))
        # While a backlog grows, a snapshot would be as large as the log that it replaces.
        bodies = self._node.machine.bodies
        small_bytes = bodies.inline_bytes - bodies.resident_bytes
        size_bytes = max(small_bytes, newest.size_bytes if newest is not None else 0)
        size_bytes = max(limits.snapshot_min_bytes, limits.snapshot_factor * size_bytes)
        size_bytes = min(size_bytes, max_bytes)
        # With equal intervals, all members would be slowed down by a snapshot at the same time.
        members, node = self._raft.membership.members, config.node
        rank = sum(member < node for member in members)
        return size_bytes - size_bytes * rank // (3 * len(members))
