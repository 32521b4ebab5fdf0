"""Report membership changes to operators."""

from __future__ import annotations

import msgspec

from raftd.node.peers.admission import Admission
from raftd.node.state import NodeState


class MemberEvents:
    """Detects new configurations and the removal of this node."""

    def __init__(self, node: NodeState, admission: Admission) -> None:
        self._node = node
        self._raft = node.raft
        self._admission = admission
        self._configuration = node.raft.membership.latest
        self._is_removal_reported = False

    def poll(self) -> None:
        """Report changes since the last call."""
        membership = self._raft.membership
        latest = membership.latest
        if latest is not self._configuration:
            self._admission.members_changed(self._node.wake)
            # A node that is being removed stays connected until its removal is committed (R27).
            if latest.outgoing or membership.index <= self._raft.log.commit_index:
                before, self._configuration = self._configuration, latest
                # The first entry of a cluster adds only the cluster id.
                if msgspec.structs.replace(latest, cluster_id=before.cluster_id) != before:
                    self._node.observer.members_changed(latest)
        if self._raft.node in latest.removed and self._raft.is_removed:
            self.report_removal()

    def report_removal(self) -> None:
        """Report, once, that this node has been removed."""
        if not self._is_removal_reported:
            self._is_removal_reported = True
            self._node.observer.was_removed()
