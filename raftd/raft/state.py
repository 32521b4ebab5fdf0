"""Node state shared by the election, follower and leader code."""

from collections.abc import Sequence

import msgspec

from raftd.common.limits import LIMITS, Limits
from raftd.common.slots import Slotted
from raftd.raft.disk import Room, Writes
from raftd.raft.log import Log
from raftd.raft.logtime import LogClock
from raftd.raft.membership import Membership
from raftd.raft.messages import AppendEntriesReply, Configuration, Entry, Message, Snapshot
from raftd.raft.ready import HardState, Ready, Role, RoleChange


class RaftConfig(msgspec.Struct, frozen=True):
    """Configuration of Raft on one node.

    Each election timeout is chosen randomly from [T, 2T). T is `election_ticks`, or more while
    the network is slow.
    """

    node: int
    election_ticks: int
    heartbeat_ticks: int
    limits: Limits = LIMITS


class RaftState(metaclass=Slotted):
    """A node's term, role, log, membership and pending effects.

    `incarnation` counts the processes that have used the data directory; the first is 1.
    `hard_state.uncertain` is never set on a sole voter, which would then be unable to win an
    election. `config_entries` must include the CONFIG entries after the snapshot that `log` does
    not have in memory.
    """

    def __init__(
        self,
        config: RaftConfig,
        configuration: Configuration,
        log: Log,
        hard_state: HardState,
        incarnation: int,
        config_entries: Sequence[Entry],
    ) -> None:
        self.config = config
        self.node = config.node
        self.log = log
        evicted = [entry for entry in config_entries if entry.index <= log.evicted_index]
        in_memory = log.slice(log.evicted_index + 1, log.last_index)
        self.membership = Membership(configuration, log.applied_index, evicted + in_memory)
        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self.uncertain = hard_state.uncertain
        self.incarnation = incarnation
        self.role = Role.FOLLOWER
        self.is_leader = False
        #: The leader of this term, or 0.
        self.leader = 0
        #: An index that the log of this term's leader is known to have reached, or 0.
        self.leader_index = 0
        self.clock = LogClock()
        self.now_ms = 0
        self.wall_ms = 0
        self.tick_count = 0
        #: Ticks since the last contact with the leader, or on a leader since the last CheckQuorum.
        self.elapsed_ticks = 0
        #: The current base election timeout, T.
        self.election_ticks = config.election_ticks
        #: The index of the first entry this node appended in its latest term as leader.
        self.first_index_in_term = 0
        #: The log tail is certain again once this index is committed and durable here; 0 if
        #: unknown.
        self.tail_certain_index = 0
        #: The index and term of an entry that an earlier process knew to be committed.
        self.recorded_commit = (0, 0)
        #: The newest durable snapshot, for followers that need one.
        self.snapshot: Snapshot | None = None
        #: Whether a complete snapshot from the leader is being installed (R30).
        self.is_installing = False
        #: The last applied entry of a state that must be replaced, or 0. Set by the caller (R38).
        self.diverged_index = 0
        #: Whether disk space is low. Set by the caller and reported to the leader.
        self.is_low_on_disk = False
        #: Whether to report low disk space because memory is low. Set by the caller.
        self.is_low_on_memory = False
        self.room = Room()
        #: Effects that `Raft.ready` has not returned yet.
        self.output = Ready()
        self.writes = Writes()

    @property
    def is_sidelined(self) -> bool:
        """Whether a full disk or a diverged state keeps this node from following the log."""
        return self.room.is_full or self.diverged_index > 0

    @property
    def voters(self) -> frozenset[int]:
        """The voters, including the old voters in a joint configuration."""
        return self.membership.voters

    @property
    def peers(self) -> list[int]:
        """All other members."""
        return sorted(self.membership.members - {self.node})

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed an entry in its term.

        Until then it serves no reads (R20). Its commit index may still be behind that of the
        previous leader, so a read could miss an acknowledged write.
        """
        return self.is_leader and self.log.commit_index >= self.first_index_in_term

    @property
    def reachable_index(self) -> int:
        """The index up to which this node can apply entries. Only a later snapshot is of use."""
        return self.diverged_index or self.log.commit_index

    @property
    def is_disk_stalled(self) -> bool:
        """Whether a write has been pending for at least two election timeouts."""
        oldest = self.writes.oldest_tick
        return oldest is not None and self.tick_count - oldest >= 2 * self.election_ticks

    def clock_ms(self) -> int | None:
        """Return the current log time: exact on the leader, an estimate elsewhere.

        Return None if this node has not received a log time since it started.
        """
        return self.clock.estimate_ms(self.now_ms)

    def send(self, to: int, message: Message) -> None:
        """Queue a message to be sent without waiting for pending disk writes."""
        self.output.send_now.append((to, message))

    def become(self, role: Role, leader: int, reason: str) -> None:
        """Change the role or the leader. All such changes use this method."""
        if (role, leader) != (self.role, self.leader):
            self.output.changes.append(RoleChange(role, self.term, leader, reason))
        if role is not Role.FOLLOWER or self.role is not Role.FOLLOWER:
            self.elapsed_ticks = 0
        self.role, self.leader = role, leader
        self.is_leader = role is Role.LEADER

    def adopt_term(self, term: int, reason: str) -> None:
        """Adopt a higher term and clear the vote. Adopting a term does not grant a vote (R2).

        Otherwise the sender would get the vote without the check of its log, and could be elected
        although it lacks committed entries.
        """
        self.set_vote(term, 0)
        # R14: entries from an earlier leader may be replaced before they are written, so they must
        # not be acknowledged.
        self.output.send_after_persist = [
            (to, message)
            for to, message in self.output.send_after_persist
            if type(message) is not AppendEntriesReply
        ]
        self.become(Role.FOLLOWER, 0, reason)

    def set_vote(self, term: int, voted_for: int) -> None:
        """Start `term` with a vote for `voted_for`, or without a vote if it is 0."""
        assert term > self.term, "terms only increase (I9)"
        self.term, self.voted_for = term, voted_for
        self.writes.is_hard_state_new = True
        self.tail_certain_index = self.leader_index = 0

    def commit_snapshot(self, snapshot: Snapshot) -> None:
        """Commit all entries up to the last one in the leader's snapshot (R29).

        This requires that the log has that entry. The snapshot is then not needed, and
        installing it would discard later entries that this node may have acknowledged.

        Also commit up to `recorded_commit`, which this leader cannot confirm. The entries may have
        the last intact copy of a job, which is found only if they are applied (I54).
        """
        for index, term in (self.recorded_commit, (snapshot.index, snapshot.term)):
            if self.log.term_at(index) == term:
                self.log.commit_to(index)

    def has_last_entry(self, snapshot: Snapshot) -> bool:
        """Return whether the log contains the last entry of a snapshot."""
        return self.log.term_at(snapshot.index) == snapshot.term

    def clear_uncertain_tail(self) -> None:
        """Clear `uncertain` once the entry at `tail_certain_index` is committed and durable.

        The leader appended that entry after its first contact with this process, so this node has
        received all earlier entries too.
        """
        if not self.uncertain:
            return
        if 0 < self.tail_certain_index <= min(self.log.commit_index, self.log.durable_index):
            self.uncertain = False
            self.writes.is_hard_state_new = True
