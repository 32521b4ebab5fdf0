"""Decide whether a follower cannot keep up with the cluster.

The decision is relative. Each member reports once per second which committed entries it has stored
(`peers/rollback_detection.py`), and a follower *lags* if it still lacks them seconds later. If all
disks or links are slow, commits are slow too, and no node lags. The leader's commit index would not
suffice: on a slow link, it arrives as late as the entries, whereas other followers use other links.

A lagging node disconnects its clients (`gateway/evacuation.py`), is not ready, and reports the lag
in its status.
"""

from collections import deque
from typing import NamedTuple

from raftd.server.node.monitoring.catch_up import CatchUp
from raftd.server.node.state import NodeState

#: Age of a report at which a node that has not reached it lags. The report follows the commit
#: within a second.
_MAX_LAG_MS = 4_000
#: The limit for a new process, which has to receive the missed entries.
_MAX_FIRST_LAG_MS = 30_000
#: A node has recovered once it has reached all reports within the first time, for the second time.
_RECOVERED_LAG_MS, _RECOVERY_MS = 2_000, 5_000
#: Time without a higher report after which uncommitted entries show that all nodes are waiting.
_STALL_MS = 1_500
#: Maximum time that one poll adds, so that a pause of the process does not count.
_MAX_STEP_MS = 500


class _Report(NamedTuple):
    stored_index: int
    received_ms: int


class LagMonitor:
    """Compares the progress of `node` with the reports of its peers, and logs each change."""

    def __init__(self, node: NodeState, catch_up: CatchUp) -> None:
        self._node = node
        self._catch_up = catch_up
        #: Whether this node cannot keep up with the cluster.
        self.is_lagging = False
        #: The reports that this node has not reached, by increasing index.
        self._reports: deque[_Report] = deque()
        #: The highest reported index, and the monotonic time at which it arrived.
        self._reported_index = self._reported_ms = 0
        #: A clock that advances only while this node follows a leader, and the cluster commits.
        self._followed_ms = 0
        self._polled_ms = node.raft.now_ms
        self._recovered_at_ms = 0

    @property
    def _is_following(self) -> bool:
        """Whether a leader is in contact. Otherwise, the other nodes may serve no clients either.

        A node whose disk hangs cannot campaign, so it does not forget a silent leader. A full disk
        and a diverged state have their own reports.
        """
        raft = self._node.raft
        has_contact = raft.leader != 0 and raft.elapsed_ticks < 2 * raft.election_ticks
        return has_contact and not raft.is_sidelined

    @property
    def _is_cluster_stalled(self) -> bool:
        """Whether entries wait for a commit, so that no other node would serve clients faster."""
        raft = self._node.raft
        has_uncommitted = raft.log.last_index > max(raft.log.commit_index, self._reported_index)
        return has_uncommitted and raft.now_ms - self._reported_ms > _STALL_MS

    def position_received(self, index: int) -> None:
        """Record that a peer has stored the committed entries up to `index`."""
        reports = self._reports
        if self._is_following and index > self._reported_index:
            self._reported_index, self._reported_ms = index, self._node.raft.now_ms
            reports.append(_Report(index, self._followed_ms))
            if len(reports) > 1 and self._followed_ms - reports[1].received_ms > _MAX_FIRST_LAG_MS:
                reports.popleft()  # the next report is overdue too

    def poll(self) -> None:
        """Update the decision. Call this several times per second."""
        raft, reports = self._node.raft, self._reports
        step_ms, self._polled_ms = min(raft.now_ms - self._polled_ms, _MAX_STEP_MS), raft.now_ms
        if not self._is_following:
            return
        if not self._is_cluster_stalled:
            self._followed_ms += step_ms
        # A follower applies entries before they are durable, until the leader stops sending more.
        # A new process first replays its log, as all others do after a restart of the cluster.
        index = raft.log.durable_index
        if self._catch_up.has_caught_up:
            index = min(index, raft.log.applied_index)
        while reports and reports[0].stored_index <= index:
            reports.popleft()
        lag_ms = self._followed_ms - reports[0].received_ms if reports and not raft.is_leader else 0
        if lag_ms > _RECOVERED_LAG_MS:
            self._recovered_at_ms = self._followed_ms + _RECOVERY_MS
        max_lag_ms = _MAX_LAG_MS if self._catch_up.has_caught_up else _MAX_FIRST_LAG_MS
        if not self.is_lagging and lag_ms > max_lag_ms:
            self.is_lagging = True
            text = (
                "this node cannot keep up with the cluster, and sends its clients to other nodes: "
                f"check its {'disk' if raft.is_disk_stalled else 'network, disk and processor'}"
            )
            self._node.note(text, is_warning=True)
        elif self.is_lagging and (raft.is_leader or self._followed_ms >= self._recovered_at_ms):
            self.is_lagging = False
            self._node.note("this node has caught up with the cluster, and accepts clients again")
