"""Report membership changes to operators."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from raftd.node.environment import Observer
from raftd.node.peers.admission import Admission
from raftd.raft.core import Raft
from raftd.wire.peer import Refusal, RefusalCode


class MemberEvents:
    """Detects new configurations and the removal of this node. `wake` schedules an iteration."""

    def __init__(
        self, raft: Raft, admission: Admission, observer: Observer, wake: Callable[[], None]
    ) -> None:
        self._raft = raft
        self._admission = admission
        self._observer = observer
        self._wake = wake
        self._configuration = raft.membership.latest
        self._is_removal_reported = False

    def poll(self) -> None:
        """Report changes since the last call."""
        membership = self._raft.membership
        latest = membership.latest
        if latest is not self._configuration:
            self._admission.members_changed(self._wake)
            # A node that is being removed stays connected until its removal is committed (R27).
            if latest.outgoing or membership.index <= self._raft.log.commit_index:
                before, self._configuration = self._configuration, latest
                # The first entry of a cluster adds only the cluster id.
                if msgspec.structs.replace(latest, cluster_id=before.cluster_id) != before:
                    self._observer.members_changed(latest)
        if self._raft.node in latest.removed and self._raft.is_removed:
            self._report_removal()

    def refused(self, refusal: Refusal) -> None:
        """Process a refusal from a peer, which may reveal that this node was removed."""
        if refusal.code is RefusalCode.REMOVED:
            self._report_removal()

    def _report_removal(self) -> None:
        if not self._is_removal_reported:
            self._is_removal_reported = True
            self._observer.was_removed()
