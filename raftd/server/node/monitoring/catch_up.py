"""Decide whether a node has caught up with the leader after a start or an absence."""

from raftd.raft.core import Raft

#: Limits on the lag of a node that has caught up, in entries and in milliseconds.
MAX_LAG_ENTRIES = 10_000
MAX_LAG_MS = 5_000


class CatchUp:
    """The lag of a node, in entries and in time.

    Entries alone do not measure the remaining work, because their sizes vary. The node therefore
    also notes the leader's index from time to time, and records when it has applied that index.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._started_ms = raft.now_ms
        #: The term, the leader's index, and the time at which the index was noted.
        self._target: tuple[int, int, int] | None = None
        #: The time at which this node was last able to follow a leader.
        self._followed_ms = raft.now_ms
        #: Whether this node has caught up since its last absence.
        self._is_current = False
        #: Whether this process has caught up at least once.
        self.has_caught_up = False

    @property
    def lag_entries(self) -> int:
        """The number of entries that this node has to apply to reach the leader."""
        raft = self._raft
        return max(raft.leader_index, raft.log.commit_index) - raft.log.applied_index

    def poll(self) -> None:
        """Update the measurement. Call this several times per second."""
        raft = self._raft
        if not raft.leader or raft.is_sidelined:
            return
        if raft.now_ms - self._followed_ms > MAX_LAG_MS:
            self._is_current = False
        self._followed_ms = raft.now_ms
        if self._is_current:
            return
        # Another leader may have replaced the entries up to an earlier target.
        if self._target is None or self._target[0] != raft.term:
            self._target = (raft.term, raft.log.applied_index + self.lag_entries, raft.now_ms)
        _, index, noted_ms = self._target
        if raft.log.applied_index >= index:
            self._target, self._is_current = None, raft.now_ms - noted_ms <= MAX_LAG_MS
            self.has_caught_up |= self._is_current

    def is_behind(self) -> bool:
        """Return whether this node lags too far to serve clients or to stand in for another node.

        A new process is behind until it has caught up once, or has found no leader for a while.
        """
        self.poll()
        raft = self._raft
        if raft.is_installing or self.lag_entries > MAX_LAG_ENTRIES:
            return True
        is_new = raft.now_ms - self._started_ms < MAX_LAG_MS
        return not self._is_current and (bool(raft.leader) or is_new)
