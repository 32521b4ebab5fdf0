"""The removal of the log entries that a snapshot has replaced.

The log between the last two snapshots is kept, so that slightly lagging followers do not need a
snapshot. It is removed too if disk space is low or the node is idle.
"""

from math import inf

from raftd.raft.messages import Snapshot
from raftd.server.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.server.node.state import NodeState

#: Maximum number of consecutive purges that a snapshot transfer can delay. After that, the log is
#: purged anyway and the transfer restarts.
MAX_DEFERRED_PURGES = 4


class LogPurge:
    """The index up to which a node removes its log, and the followers that delay this."""

    def __init__(self, node: NodeState, space: DiskSpaceMonitor) -> None:
        self._raft = node.raft
        self._store = node.store
        self._space = space
        #: Index up to which the next purge removes the log: that of the previous snapshot.
        self.index = newest.index if (newest := node.store.snapshots.newest) is not None else 0
        #: Whether the next purge also removes the log before the newest snapshot.
        self.includes_newest = False
        #: Number of consecutive purges limited by a snapshot transfer.
        self._delayed = 0
        #: The tick until which the rest of the last purge waits for a follower, or None.
        self._until_tick: int | None = None

    def run(self, newest: Snapshot) -> None:
        """Purge the log, but keep the part that a follower needs after its snapshot transfer.

        Otherwise a transfer that takes longer than the interval between two snapshots would never
        complete.
        """
        if newest in self._store.snapshots.damaged:
            return
        raft, replication = self._raft, self._raft.replication
        target = newest.index if self._space.is_low or self.includes_newest else self.index
        needed_index = replication.min_needed_index if replication else target
        self._delayed = self._delayed + 1 if needed_index < target else 0
        index = min(target, needed_index) if self._delayed <= MAX_DEFERRED_PURGES else target
        if target == newest.index and self._awaits_follower(newest):
            assert replication is not None
            index = min(index, replication.min_following_index)
            self._until_tick = self._until_tick or raft.tick_count + raft.election_ticks
        else:
            self._until_tick = None
        raft.compacted(newest, self._store.purge(min(index, raft.log.durable_index)))

    def resume(self, newest: Snapshot) -> None:
        """Complete a purge that no longer waits for a follower."""
        if self._until_tick is not None and not self._awaits_follower(newest):
            self.run(newest)

    def _awaits_follower(self, newest: Snapshot) -> bool:
        """Return whether a purge waits for a follower that is only a few entries behind.

        That follower would otherwise need the whole snapshot, for which it may have no room.
        """
        replication = self._raft.replication
        is_behind = replication is not None and replication.min_following_index < newest.index
        return is_behind and self._raft.tick_count < (self._until_tick or inf)
