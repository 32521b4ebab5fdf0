"""Decide when a snapshot must replace a damaged snapshot or log segment.

The state in memory does not depend on these files, so a new snapshot makes them obsolete. It needs
no quorum. The damaged files are removed after it has been verified.
"""

from raftd.server.node.state import NodeState


class DamagedFiles:
    """The damaged snapshots and segments of `node`, regardless of which read has found them."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._store = node.store
        #: Whether damage has been logged since the last snapshot was started.
        self._is_new = False

    @property
    def count(self) -> int:
        """The number of damaged files that have not been removed yet."""
        return len(self._store.snapshots.damaged) + len(self._store.damaged_segments)

    @property
    def is_snapshot_due(self) -> bool:
        """Whether a snapshot would replace damaged data.

        A segment with entries that have not been applied needs another snapshot later.
        """
        store, log = self._store, self._node.raft.log
        if self._is_new or store.new_damage or store.snapshots.damaged:
            return self.count > 0
        can_purge = log.offset < min(log.applied_index, log.durable_index)
        return can_purge and bool(store.damaged_segments)

    def poll(self) -> None:
        """Log the damage that has been found since the last call."""
        while self._store.new_damage:
            text = f"{self._store.new_damage.pop(0)}; replacing the file with a new snapshot"
            self._node.note(text, is_warning=True)
            self._is_new = True

    def snapshot_taken(self) -> None:
        """Record that a snapshot has been started."""
        self._is_new = False
