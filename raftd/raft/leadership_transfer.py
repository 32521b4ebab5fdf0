"""Leadership transfer (R32): on request, or because of the leader's disk space or state."""

from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.raft.membership import format_nodes
from raftd.raft.messages import TimeoutNow
from raftd.raft.quorum import has_majority
from raftd.raft.replication import Replication
from raftd.raft.state import RaftState


class Leadership:
    """Leadership transfer, and the disk space of the voters.

    An instance belongs to one term of `raft` and is discarded when the term ends (R32).
    """

    def __init__(self, raft: RaftState, replication: Replication) -> None:
        self._raft = raft
        self._replication = replication
        #: The target of the current transfer, or 0. No entries are proposed during a transfer.
        self.transfer_target = 0
        #: The tick at which the current transfer is canceled.
        self.timeout_tick = 0
        self._is_timeout_now_sent = False
        self._start_tick = self._hand_over_tick = raft.tick_count

    @property
    def is_new(self) -> bool:
        """Whether the followers have had less than an election timeout to reply to this leader."""
        return self._raft.tick_count - self._start_tick < self._raft.election_ticks

    # -- transfer (R32) -----------------------------------------------------------------------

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
        self.check_no_transfer()
        if not self._replication.is_active(target):
            raise AdminRefused(
                AdminOutcome.NOT_ACTIVE, f"no reply from node {target} within an election timeout"
            )
        self.transfer_target = target
        self.timeout_tick = raft.tick_count + raft.election_ticks
        self._is_timeout_now_sent = False

    def check_no_transfer(self) -> None:
        if self.transfer_target:
            raise AdminRefused(
                AdminOutcome.TRANSFER_IN_PROGRESS,
                f"leadership is being transferred to node {self.transfer_target}; try again later",
            )

    def find_transfer_target(self) -> int:
        """Return the active voter with the most complete log, or 0 if no voter is active."""
        followers = self._replication.progress
        return max(self._list_successors(), key=lambda peer: followers[peer].match_index, default=0)

    def _list_successors(self) -> list[int]:
        """Return the active voters whose state has not diverged."""
        replication = self._replication
        active = filter(replication.is_active, sorted(self._raft.membership.latest.voters))
        return [peer for peer in active if not replication.progress[peer].has_diverged]

    def advance_transfer(self) -> None:
        """Send TimeoutNow once the target has the whole log."""
        if self._is_timeout_now_sent:
            return
        progress = self._replication.progress.get(self.transfer_target)
        if progress is not None and progress.match_index == self._raft.log.last_index:
            self._is_timeout_now_sent = True
            self._raft.send(self.transfer_target, TimeoutNow(self._raft.term))

    def tick(self) -> None:
        """Cancel a transfer that has timed out, and start one if this node is unfit to lead."""
        if self.transfer_target and self._raft.tick_count >= self.timeout_tick:
            self.transfer_target = 0
        if self._raft.room.is_limited or self._raft.diverged_index:
            self._hand_over()

    # -- disk space ---------------------------------------------------------------------------

    def _hand_over(self) -> None:
        """Transfer leadership if only the reserve is left (R37) or the state diverged (R38)."""
        raft, room, followers = self._raft, self._raft.room, self._replication.progress
        if self.transfer_target or raft.tick_count < self._hand_over_tick:
            return
        is_in_reserve = raft.is_low_on_disk and room.free_bytes < room.reserve_bytes
        is_urgent = room.refused_bytes or raft.diverged_index
        if not (is_in_reserve or is_urgent):
            return
        # Nodes that are all low on disk space would otherwise keep handing over to each other.
        candidates = [
            peer
            for peer in self._list_successors()
            if self._replication.is_caught_up(peer)
            and not followers[peer].is_full
            and (is_urgent or not followers[peer].is_low_on_disk)
        ]
        if candidates:
            self._hand_over_tick = raft.tick_count + 4 * raft.election_ticks
            self.transfer(min(candidates, key=lambda peer: followers[peer].is_low_on_disk))

    @property
    def has_space(self) -> bool | None:
        """Whether the active nodes with enough disk space form a quorum.

        The value is None if too few nodes are active, or if this leader was just elected and the
        replies that may still arrive could complete that quorum. Only a node's own report means
        that it is low on space.
        """
        raft, followers = self._raft, self._replication.progress
        low = {peer for peer, progress in followers.items() if progress.is_low_on_disk}
        if raft.is_low_on_disk:
            low.add(raft.node)
        # A follower that is receiving a snapshot stores no new entries, so its space is of no use.
        active = {raft.node} | {
            peer
            for peer, progress in followers.items()
            if self._replication.is_active(peer) and (progress.transfer is None or peer in low)
        }
        voter_sets = raft.membership.voter_sets
        if has_majority(voter_sets, active - low):
            return True
        if self.is_new and has_majority(voter_sets, raft.voters - (active & low)):
            return None
        return False if has_majority(voter_sets, active) else None
