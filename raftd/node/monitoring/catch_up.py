"""Measure how far a node's state lags behind the leader."""

from __future__ import annotations

from raftd.raft.core import Raft

#: Limits on the lag of a node that is ready, in entries and in milliseconds.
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
        #: The time at which the leader had the state that this node has now, or None if unknown.
        self._current_at_ms: int | None = None

    @property
    def lag_entries(self) -> int:
        """The number of entries that this node has to apply to reach the leader."""
        raft = self._raft
        return max(raft.leader_index, raft.log.commit_index) - raft.log.applied_index

    def poll(self) -> None:
        """Update the measurement. Call this several times per second."""
        raft = self._raft
        if not raft.leader:
            return
        # Another leader may have replaced the entries up to an earlier target.
        if self._target is None or self._target[0] != raft.term:
            self._target = (raft.term, raft.log.applied_index + self.lag_entries, raft.now_ms)
        _, index, noted_ms = self._target
        if raft.log.applied_index >= index:
            self._target, self._current_at_ms = None, noted_ms

    def is_behind(self) -> bool:
        """Return whether this node lags too far to serve clients or to stand in for another node.

        A new process is behind until it has caught up once, or has found no leader for a while.
        """
        self.poll()
        raft = self._raft
        if raft.is_installing or self.lag_entries > MAX_LAG_ENTRIES:
            return True
        if self._current_at_ms is None:
            return bool(raft.leader) or raft.now_ms - self._started_ms < MAX_LAG_MS
        return bool(raft.leader) and raft.now_ms - self._current_at_ms > MAX_LAG_MS
