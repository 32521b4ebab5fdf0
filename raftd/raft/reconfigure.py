"""The leader's handling of leadership transfer (R32), membership changes and low disk space."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.raft.membership import encode, format_nodes, leave_joint, promote
from raftd.raft.messages import Configuration, EntryKind, TimeoutNow
from raftd.raft.quorum import has_majority
from raftd.raft.replication import Replication
from raftd.raft.state import RaftState

#: Maps the current configuration to a new one, or raises Refused.
Change = Callable[[Configuration], Configuration]


class Leadership:
    """Leadership transfer and membership changes.

    An instance belongs to one term of `raft` and is discarded when the term ends (R32). `append`
    appends entries to the log.
    """

    def __init__(
        self,
        raft: RaftState,
        replication: Replication,
        append: Callable[[Sequence[tuple[EntryKind, bytes]]], None],
    ) -> None:
        self._raft = raft
        self._replication = replication
        self._append_entries = append
        #: The target of the current transfer, or 0. No entries are proposed during a transfer.
        self.transfer_target = 0
        #: The tick at which the current transfer is canceled.
        self.timeout_tick = 0
        self._is_timeout_now_sent = False
        self._start_tick = self._hand_over_tick = raft.tick_count
        # Commit index at the previous heartbeat.
        self._previous_commit_index = 0
        #: Whether the removal of this node as a voter has been committed. The node steps down after
        #: sending this loop iteration's messages (R27).
        self.must_step_down = False

    # -- transfer (R32) -----------------------------------------------------------------------

    def _is_active(self, peer: int) -> bool:
        """Return whether `peer` has replied within the election timeout."""
        raft, progress = self._raft, self._replication.progress.get(peer)
        return (
            progress is not None
            and progress.last_active_tick is not None
            and raft.tick_count - progress.last_active_tick < raft.election_ticks
        )

    def transfer(self, target: int) -> None:
        """Start a leadership transfer to `target`. It is canceled after an election timeout.

        Raises Refused.
        """
        raft = self._raft
        voters = raft.membership.latest.voters
        if target == raft.node:
            raise AdminRefused(AdminOutcome.ALREADY_LEADER, f"node {target} is already the leader")
        if target not in voters:
            raise AdminRefused(
                AdminOutcome.NOT_VOTER,
                f"node {target} is not a voter; the voters are {format_nodes(voters)}",
            )
        self._check_no_transfer()
        if not self._is_active(target):
            raise AdminRefused(
                AdminOutcome.NOT_ACTIVE, f"no reply from node {target} within an election timeout"
            )
        self.transfer_target = target
        self.timeout_tick = raft.tick_count + raft.election_ticks
        self._is_timeout_now_sent = False

    def _check_no_transfer(self) -> None:
        if self.transfer_target:
            raise AdminRefused(
                AdminOutcome.TRANSFER_IN_PROGRESS,
                f"leadership is being transferred to node {self.transfer_target}; try again later",
            )

    def find_transfer_target(self) -> int:
        """Return the active voter with the most complete log, or 0 if no voter is active."""
        active = filter(self._is_active, sorted(self._raft.membership.latest.voters))
        return max(active, key=lambda peer: self._replication.progress[peer].match_index, default=0)

    def advance_transfer(self) -> None:
        """Send TimeoutNow once the target has the whole log."""
        if self._is_timeout_now_sent:
            return
        progress = self._replication.progress.get(self.transfer_target)
        if progress is not None and progress.match_index == self._raft.log.last_index:
            self._is_timeout_now_sent = True
            self._raft.send(self.transfer_target, TimeoutNow(self._raft.term))

    def tick(self) -> None:
        """Cancel a transfer that has timed out, and start one if the disk is filling up."""
        if self.transfer_target and self._raft.tick_count >= self.timeout_tick:
            self.transfer_target = 0
        if self._raft.room.is_limited:
            self._hand_over()

    # -- disk space ---------------------------------------------------------------------------

    def _hand_over(self) -> None:
        """Transfer leadership to a voter with more room, if only the reserve is left (R37)."""
        raft, room, followers = self._raft, self._raft.room, self._replication.progress
        if self.transfer_target or raft.tick_count < self._hand_over_tick:
            return
        is_in_reserve = raft.is_low_on_disk and room.free_bytes < room.reserve_bytes
        if not (is_in_reserve or room.refused_bytes):
            return
        # Nodes that are all low on disk space would otherwise keep handing over to each other.
        candidates = [
            peer
            for peer in sorted(raft.membership.latest.voters)
            if self._is_active(peer)
            and self.is_caught_up(peer)
            and not followers[peer].is_full
            and (room.refused_bytes or not followers[peer].is_low_on_disk)
        ]
        if candidates:
            self._hand_over_tick = raft.tick_count + 4 * raft.election_ticks
            self.transfer(min(candidates, key=lambda peer: followers[peer].is_low_on_disk))

    @property
    def has_space(self) -> bool | None:
        """Whether the active nodes with enough disk space form a quorum.

        The value is None if too few nodes are active, or if this leader was just elected and more
        replies may arrive.
        """
        raft, followers = self._raft, self._replication.progress
        active = {peer for peer in followers if self._is_active(peer)} | {raft.node}
        # A follower that is receiving a snapshot cannot acknowledge new entries.
        unavailable = {
            peer
            for peer, progress in followers.items()
            if progress.is_low_on_disk or progress.transfer is not None
        }
        if raft.is_low_on_disk:
            unavailable.add(raft.node)
        if has_majority(raft.membership.voter_sets, active - unavailable):
            return True
        is_known = active >= raft.voters or (
            raft.tick_count - self._start_tick >= raft.election_ticks
        )
        return False if is_known and has_majority(raft.membership.voter_sets, active) else None

    @property
    def min_needed_index(self) -> int:
        """The index after which log entries must be retained for active followers.

        This is the lowest index of the snapshots that are being sent to them, or the last index of
        the log if no snapshot is being sent.
        """
        transfers = [
            progress.transfer.snapshot.index
            for peer, progress in self._replication.progress.items()
            if progress.transfer is not None
            and self._is_active(peer)
            and not progress.is_snapshot_refused
        ]
        return min(transfers, default=self._raft.log.last_index)

    # -- membership ---------------------------------------------------------------------------

    def change(self, transform: Change) -> int:
        """Apply `transform` to the configuration, append the result and return its index.

        Raises Refused if `transform` rejects the change, if no change is currently allowed (R23,
        R24), or if too few of the new voters are active.
        """
        raft = self._raft
        self._check_no_transfer()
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
            if voter != raft.node and not self._is_active(voter)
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

    def is_caught_up(self, peer: int) -> bool:
        """Return whether `peer` has all entries that were committed at the previous heartbeat."""
        progress = self._replication.progress.get(peer)
        return progress is not None and 0 < self._previous_commit_index <= progress.match_index

    def heartbeat_sent(self) -> None:
        """Promote a learner that has caught up."""
        raft = self._raft
        for learner in raft.membership.latest.learners:
            if self.is_caught_up(learner) and self._is_active(learner):
                with suppress(AdminRefused):
                    self.change(partial(promote, node=learner, is_caught_up=True))
                    break
        self._previous_commit_index = raft.log.commit_index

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
