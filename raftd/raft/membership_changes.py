"""The leader's changes of the membership: when they are allowed, and their automatic steps."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.membership import encode, format_nodes, leave_joint, promote
from raftd.raft.messages import Configuration, EntryKind
from raftd.raft.replication import Replication
from raftd.raft.state import RaftState

#: Maps the current configuration to a new one, or raises Refused.
Change = Callable[[Configuration], Configuration]


class MembershipChanges:
    """The membership changes in one term of `raft`. `append` appends entries to the log."""

    def __init__(
        self,
        raft: RaftState,
        replication: Replication,
        leadership: Leadership,
        append: Callable[[Sequence[tuple[EntryKind, bytes]]], None],
    ) -> None:
        self._raft = raft
        self._replication = replication
        self._leadership = leadership
        self._append_entries = append
        #: Whether the removal of this node as a voter has been committed. The node steps down after
        #: sending this loop iteration's messages (R27).
        self.must_step_down = False

    def change(self, transform: Change) -> int:
        """Apply `transform` to the configuration, append the result and return its index.

        Raises Refused if `transform` rejects the change, if no change is currently allowed (R23,
        R24), or if too few of the new voters are active.
        """
        raft = self._raft
        self._leadership.check_no_transfer()
        # R23: until then, another node may hold an uncommitted change from an earlier term and
        # still be elected. The majorities of that change and of this one might not overlap.
        if not raft.has_committed_in_term:
            raise AdminRefused(
                AdminOutcome.LEADER_NOT_READY,
                "the new leader has not committed an entry yet; try again",
            )
        # R24: only the majorities of consecutive configurations are certain to overlap. With two
        # changes in progress, nodes that are two configurations apart could elect two leaders.
        if raft.membership.latest.outgoing or raft.membership.index > raft.log.commit_index:
            raise AdminRefused(
                AdminOutcome.CHANGE_IN_PROGRESS,
                "another membership change is in progress; try again later (`raftd member list`)",
            )
        configuration = transform(raft.membership.latest)
        inactive = [
            voter
            for voter in configuration.voters
            if voter != raft.node and not self._replication.is_active(voter)
        ]
        if configuration.outgoing and 2 * len(inactive) >= len(configuration.voters):
            nodes = format_nodes(inactive)
            raise AdminRefused(
                AdminOutcome.NO_MAJORITY_LEFT,
                f"the remaining voters would not have a quorum; unreachable nodes: {nodes}",
            )
        return self._append(configuration)

    def _append(self, configuration: Configuration) -> int:
        raft = self._raft
        assert raft.membership.index <= raft.log.commit_index, "one change at a time (R24)"
        self._append_entries([(EntryKind.CONFIG, encode(configuration))])
        return raft.log.last_index

    def heartbeat_sent(self) -> None:
        """Promote a learner that has caught up."""
        raft = self._raft
        for learner in raft.membership.latest.learners:
            if self._replication.is_caught_up(learner) and self._replication.is_active(learner):
                with suppress(AdminRefused):
                    self.change(partial(promote, node=learner, is_caught_up=True))
                    break

    def commit_advanced(self) -> None:
        """Leave a committed joint configuration (R25).

        If this node's own removal has been committed, prepare to step down (R27). If it stepped
        down earlier, it might hold the only copy of the final configuration, and so block the
        election of the other nodes.
        """
        raft = self._raft
        if raft.membership.index > raft.log.commit_index:
            return
        if raft.membership.latest.outgoing:
            self._append(leave_joint(raft.membership.latest))
        elif raft.node not in raft.membership.voters:
            self._replication.schedule_messages(self._replication.progress)
            self.must_step_down = True
