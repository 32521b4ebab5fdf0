"""Divide the free disk space among the log, snapshots and a restart.

As the free space shrinks, a node passes three limits:

- Below the *reserved* space plus the next snapshot, disk space is *low*. The node reclaims space
  sooner, and the cluster rejects puts if this applies to too many nodes.
- Below a quarter of the reserved space plus the next snapshot, a follower stores entries only if
  the cluster depends on it (`raft/disk.py`), and a leader transfers leadership.
- The last megabyte is left for the vote file and for a restart.

The last two limits are lower on small disks. A node that keeps refusing data is *full*. It
gives up its body files if that makes room for a leader's snapshot.
"""

from collections.abc import Callable

from raftd.common.limits import TICK_MS
from raftd.raft.messages import Snapshot, total_bytes
from raftd.server.node.config import NodeConfig
from raftd.server.node.state import NodeState

#: Disk space is sufficient again when this multiple of the required space is free. The margin
#: prevents flapping.
FREE_DISK_FACTOR = 1.25
#: Bounds on the space for a restart, which writes the vote file and a few new blocks of the log.
_MIN_RESTART_BYTES = 16 << 10
_MAX_RESTART_BYTES = 1 << 20
#: Data can be on disk three times: in the log, in a file, and in that file's successor.
_COPIES = 3
#: The disk limit follows the free space only in steps of this fraction, which each need an entry.
_LIMIT_STEP = 1 / 8
#: Number of ticks between two calculations of the disk limit.
_LIMIT_TICKS = 1_000 // TICK_MS
#: Ticks between measurements of free disk space on an idle node (0.5 s). Writes also trigger a
#: measurement.
FREE_SPACE_TICKS = 50

DISK_FULL = "the disk is full"
TOO_SMALL_REMEDY = "free up or add disk space, or lower min_free_disk_bytes"


def is_too_small(config: NodeConfig, disk_limit_bytes: int) -> bool:
    """Return whether disks with this limit stay low even with an empty queue. 0 is unknown."""
    return 0 < disk_limit_bytes * _COPIES < (FREE_DISK_FACTOR - 1) * _find_reserved_bytes(config)


def _find_reserved_bytes(config: NodeConfig) -> int:
    return max(config.min_free_disk_bytes, 2 * config.limits.segment_bytes, 4 * _MIN_RESTART_BYTES)


class DiskSpaceMonitor:
    """Tracks whether the disk of `node` is low on space or full, and limits its log."""

    def __init__(self, node: NodeState) -> None:
        #: The last known state is preserved across restarts.
        self.is_low = node.machine.is_disk_space_low
        #: The space reserved for the log: the configured minimum, but at least two segments.
        self.reserved_bytes = _find_reserved_bytes(node.config)
        self._node = node
        self._restart_bytes = self._transfer_bytes = 0
        #: The space for the snapshot that is being written, or 0, and the log's limit meanwhile.
        self._taken_bytes = self._max_log_bytes = 0
        self._limit_tick = self._measure_tick = 0
        self._is_measuring = False

    def measure_if_due(self) -> bool:
        """Start the periodic measurement of the free space if it is due. Return whether it is."""
        tick = self._node.raft.tick_count
        if tick < self._measure_tick or self._is_measuring:
            return False
        self._measure_tick, self._is_measuring = tick + FREE_SPACE_TICKS, True
        self._node.store.measure_free_space(self._measured)
        return True

    def _measured(self) -> None:
        self._is_measuring = False

    def update(self, next_snapshot_bytes: int, includes_snapshot: bool) -> None:
        """Update `is_low` and the room for the log.

        The required space includes the next snapshot only if `includes_snapshot` is set. While a
        snapshot is being written, received or removed, it already uses the space that was reserved
        for it.
        """
        node, store, room = self._node, self._node.store, self._node.raft.room
        usable_bytes = store.free_bytes + store.log_bytes + store.snapshots.state_bytes
        if usable_bytes < 2 * self.reserved_bytes:  # otherwise the sum has no effect
            usable_bytes += store.bodies.size_bytes
        self._transfer_bytes = min(self.reserved_bytes // 4, usable_bytes // 8)
        self._restart_bytes = min(
            max(self._transfer_bytes // 2, _MIN_RESTART_BYTES), _MAX_RESTART_BYTES
        )
        required_bytes = self.reserved_bytes + (next_snapshot_bytes if includes_snapshot else 0)
        self._update_low(required_bytes, includes_snapshot)
        if self.is_low:  # the estimate lacks the entries that have not been applied yet
            next_snapshot_bytes = store.snapshots.state_bytes + store.log_bytes
        # A snapshot in progress returns the space that it has taken.
        reserve_bytes = self._transfer_bytes + next_snapshot_bytes - self._taken_bytes
        room.are_puts_rejected = node.machine.is_disk_space_low
        room.is_exhausted = store.free_bytes < _MIN_RESTART_BYTES // 2
        room.update(self._count_free_bytes() - self._restart_bytes, max(0, reserve_bytes))
        self._update_full()
        if includes_snapshot and node.raft.tick_count >= self._limit_tick:
            self._update_limit()

    def _update_limit(self) -> None:
        """Calculate the disk limit, which depends on other files, but not on this node's own."""
        node, store = self._node, self._node.store
        self._limit_tick = node.raft.tick_count + _LIMIT_TICKS
        own_bytes = store.log_bytes + store.snapshots.state_bytes + store.bodies.size_bytes
        limit_bytes = max(1, (store.free_bytes + own_bytes - self.reserved_bytes) // _COPIES)
        step_bytes = _LIMIT_STEP * max(limit_bytes, self.reserved_bytes // 8)
        if not node.disk_limit_bytes or abs(limit_bytes - node.disk_limit_bytes) > step_bytes:
            was_too_small = is_too_small(node.config, node.disk_limit_bytes)
            node.disk_limit_bytes = limit_bytes
            if is_too_small(node.config, limit_bytes) and not was_too_small:
                text = (
                    f"the disk is too small: this node can use "
                    f"{(store.free_bytes + own_bytes) >> 20} MiB of it, but needs "
                    f"{int(self.reserved_bytes * FREE_DISK_FACTOR) >> 20} MiB even for an empty "
                    f"queue; {TOO_SMALL_REMEDY} (see `raftd docs limits low-disk-space`)"
                )
                node.note(text, is_warning=True)

    def _count_free_bytes(self) -> int:
        """Return the free space that remains after the writes in progress."""
        store, log = self._node.store, self._node.raft.log
        free_bytes = store.free_bytes
        if self._taken_bytes:
            free_bytes = min(free_bytes, self._max_log_bytes - store.log_bytes)
        if self._node.raft.room.is_limited and log.durable_index < log.last_index:
            free_bytes -= total_bytes(log.slice(log.durable_index + 1, log.last_index))
        return free_bytes

    def _update_low(self, required_bytes: int, can_recover: bool) -> None:
        free_bytes, was_low = self._node.store.free_bytes, self.is_low
        sufficient_bytes = int(required_bytes * FREE_DISK_FACTOR)
        if free_bytes < required_bytes:
            self.is_low = True
        elif can_recover and free_bytes >= sufficient_bytes:
            self.is_low = False
        self._node.raft.is_low_on_disk = self.is_low
        if self.is_low and not was_low:
            text = (
                f"disk space is low: {free_bytes >> 20} MiB free, "
                f"{sufficient_bytes >> 20} MiB required. "
                "If too few nodes have free disk space, the cluster rejects puts"
            )
            self._node.note(text, is_warning=True)
        elif was_low and not self.is_low:
            self._node.note(f"disk space is sufficient again: {free_bytes >> 20} MiB free")

    def _update_full(self) -> None:
        node, raft, room = self._node, self._node.raft, self._node.raft.room
        # A follower finds out within one election timeout whether the cluster depends on it.
        has_lasted = room.is_full or raft.tick_count - room.refused_tick >= 2 * raft.election_ticks
        is_full = room.is_exhausted or (room.refused_bytes > 0 and has_lasted)
        if is_full == room.is_full:
            return
        room.is_full = is_full
        remedy = "Delete jobs or free up space" if node.machine.jobs else "Free up space"
        text = (
            f"{DISK_FULL} ({node.store.free_bytes >> 20} MiB free): this node stores no entries "
            f"and closes the connections of its clients until the queue fits again. {remedy} "
            "(see `raftd docs repairs`)"
            if is_full
            else "the disk is no longer full: this node stores entries again"
        )
        self._node.note(text, is_full)

    def count_spare_bytes(self) -> int:
        """Return the room for a leader's snapshot. A small one may use the space for a restart."""
        free_bytes = self._count_free_bytes()
        return max(0, min(free_bytes, self._restart_bytes), free_bytes - self._restart_bytes)

    def make_room(self, snapshot: Snapshot, confirm_leader: Callable[[], bool]) -> None:
        """Give up body files if a leader's snapshot then fits, with room for further entries.

        The snapshot ends with an entry that this node cannot apply. Other nodes therefore have
        stored every job that is still needed. `confirm_leader` returns whether the leader's copies
        are known to be intact.
        """
        raft, store, spare_bytes = self._node.raft, self._node.store, self.count_spare_bytes()
        if not raft.room.is_full or raft.uncertain or snapshot.index <= raft.reachable_index:
            return
        files, received = store.bodies.closed.values(), set(store.incoming.body_files)
        # Without a margin, the node would copy the whole queue only to be full again.
        missing_bytes = snapshot.size_bytes * FREE_DISK_FACTOR + self._transfer_bytes - spare_bytes
        missing_bytes -= sum(file.size_bytes for file in received.intersection(files))
        numbers = []
        for file in files:  # the oldest files are the least likely to have remaining jobs
            is_own = file not in received and file.number not in store.bodies.damaged
            if missing_bytes > 0 and is_own:
                numbers.append(file.number)
                missing_bytes -= file.size_bytes
        if numbers and missing_bytes <= 0 and confirm_leader():
            store.bodies.give_up(numbers)
            self._node.note("removed outdated body files to receive the leader's snapshot")

    def snapshot_started(self, expected_bytes: int) -> int:
        """Set aside space for a snapshot that this node writes. Return its maximum size."""
        store, free_bytes = self._node.store, self._count_free_bytes()
        # Leave room for the log to grow while the snapshot is being written.
        max_bytes = max(free_bytes // 2, free_bytes - self._transfer_bytes - self._restart_bytes)
        if expected_bytes > max_bytes:  # then the log has to wait
            max_bytes = max(max_bytes, free_bytes - self._restart_bytes)
        # Tiny jobs and copies of jobs take more space in a snapshot than in the log.
        extra_bytes = min(expected_bytes, self._transfer_bytes) + self._restart_bytes
        self._taken_bytes = max(0, min(max_bytes, expected_bytes + extra_bytes))
        self._max_log_bytes = store.log_bytes + store.free_bytes - self._taken_bytes
        self.update(0, includes_snapshot=False)
        return max_bytes

    def snapshot_ended(self) -> None:
        """Record that the snapshot is complete or removed, and the free space has been measured."""
        self._taken_bytes = 0
