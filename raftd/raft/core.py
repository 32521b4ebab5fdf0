"""Raft without I/O: input, output and roles.

Sources: the extended Raft paper by Ongaro and Ousterhout, and Ongaro's thesis for PreVote and
ReadIndex.

              election timeout          majority of PreVotes        majority of votes
    FOLLOWER ─────────────────▶ PRE_CANDIDATE ─────────▶ CANDIDATE ─────────▶ LEADER
        ▲                             │                      │                   │
        └── leader found, higher term, election lost, no contact with a quorum ──┘

Input methods queue effects, which `ready()` returns. `ready.py` defines the contract with the
caller. No method reads a clock: `set_time()` sets the time for subsequent calls. Election timeouts
count ticks, not milliseconds. A process that resumes after a pause therefore handles pending
messages before concluding that the leader has failed.

PreVote and CheckQuorum are always enabled. R numbers refer to `docs/reference/rules.md`.
"""

from collections.abc import Iterable, Sequence
from random import Random

import msgspec

from raftd.common.errors import NotLeader
from raftd.common.limits import MAX_APPLY_BYTES
from raftd.raft.election import Election
from raftd.raft.follower import Follower
from raftd.raft.leader import Leader
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.log import Log
from raftd.raft.membership import Membership, encode
from raftd.raft.membership_changes import MembershipChanges
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    Snapshot,
    TimeoutNow,
)
from raftd.raft.progress import Progress
from raftd.raft.ready import Base, EntriesFetch, HardState, Persist, ReadState, Ready, Role
from raftd.raft.replication import Replication
from raftd.raft.state import RaftConfig, RaftState

_CANDIDATE = Role.CANDIDATE  # avoids a slow enum lookup


class Raft(RaftState):
    """Raft on one node: input, output, and the current role."""

    def __init__(
        self,
        config: RaftConfig,
        configuration: Configuration,
        log: Log,
        hard_state: HardState,
        incarnation: int,
        random: Random,
        config_entries: Sequence[Entry] = (),
    ) -> None:
        super().__init__(config, configuration, log, hard_state, incarnation, config_entries)
        self._random = random
        self.election = Election(self, random, self._elected)
        self._follower = Follower(self)
        self._leader: Leader | None = None

    # -- state --------------------------------------------------------------------------------

    @property
    def is_removed(self) -> bool:
        """Whether the removal of this node has been committed."""
        return self.membership.is_removed(self.node, self.log.commit_index)

    @property
    def replication(self) -> Replication | None:
        """Replication to the followers; None unless this node is the leader."""
        return self._leader.replication if self._leader is not None else None

    @property
    def progress(self) -> dict[int, Progress]:
        """Replication progress of each follower; empty unless this node is the leader."""
        return self._leader.replication.progress if self._leader is not None else {}

    @property
    def snapshots_in_use(self) -> set[Snapshot]:
        """Snapshots that are being sent to followers. Their files must be kept."""
        return {peer.transfer.snapshot for peer in self.progress.values() if peer.transfer}

    @property
    def uncommitted_bytes(self) -> int:
        """Size of the entries that this leader has appended but not yet committed."""
        return self._leader.uncommitted_bytes if self._leader is not None else 0

    @property
    def leadership(self) -> Leadership:
        """The handler for leadership transfers. Raises NotLeader on other nodes."""
        if self._leader is None:
            raise NotLeader(self.leader)
        return self._leader.leadership

    @property
    def changes(self) -> MembershipChanges:
        """The handler for membership changes. Raises NotLeader on other nodes."""
        if self._leader is None:
            raise NotLeader(self.leader)
        return self._leader.changes

    @property
    def is_transferring(self) -> bool:
        """Whether this leader is transferring leadership."""
        return self._leader is not None and self._leader.leadership.transfer_target != 0

    # -- input --------------------------------------------------------------------------------

    def set_time(self, now_ms: int, wall_ms: int) -> None:
        """Set the time for subsequent calls.

        `now_ms` is the caller's monotonic time. `wall_ms` is log time derived from the system
        clocks.
        """
        if now_ms > self.now_ms:
            self.now_ms = now_ms
        self.wall_ms = wall_ms

    def tick(self, ticks: int = 1) -> None:
        """Advance the logical clock by `ticks`, which must not exceed `idle_ticks`."""
        self.tick_count += ticks
        self.elapsed_ticks += ticks
        if self._leader is not None:
            self._leader.tick(ticks)
        else:
            self.election.tick()

    @property
    def idle_ticks(self) -> int:
        """The number of ticks until `tick` may have an effect.

        The result is at least 1, and at most half an election timeout on a follower.
        """
        if self._leader is not None:
            return max(1, self._leader.idle_ticks)
        if self.role is Role.FOLLOWER:
            remaining = self.election.timeout_ticks - self.elapsed_ticks
            return max(1, min(self.election_ticks // 2, remaining))
        return 1

    def step(self, sender: int, message: Message) -> None:
        """Handle a message from `sender`.

        The sender may be missing from this node's configuration, which can be out of date.
        """
        if sender == self.node:
            return
        election, leader = self.election, self._leader
        # Class patterns are slow, so test for the frequent messages first.
        if type(message) is AppendEntries:
            self._follower.append_entries_received(sender, message)
            return
        if type(message) is AppendEntriesReply and leader is not None and message.term == self.term:
            leader.append_reply_received(sender, message)
            return
        match message:
            case (
                AppendEntriesReply()
                | InstallSnapshotReply()
                | RequestVoteReply()
                | PreVoteReply(granted=False)
            ) if message.term > self.term:
                self.adopt_term(message.term, f"node {sender} has a higher term")
            case PreVote():
                if not election.ignores_candidate(sender):
                    election.pre_vote_received(sender, message)
            case RequestVote():
                if message.transfer or not election.ignores_candidate(sender):
                    election.request_vote_received(sender, message)
            case PreVoteReply():
                election.pre_vote_reply_received(sender, message)
            case RequestVoteReply():
                election.vote_reply_received(sender, message)
            case InstallSnapshot():
                self._follower.install_snapshot_received(sender, message)
            case InstallSnapshotReply() if leader is not None and message.term == self.term:
                leader.snapshot_reply_received(sender, message)
            case TimeoutNow():
                election.timeout_now_received(sender, message)
            case ReadIndex() if leader is not None and message.term == self.term:
                leader.read_index_received(sender, message.context)
            case ReadIndexReply() if message.term == self.term:
                self.output.reads.append(
                    ReadState(message.context, message.index, message.clock_ms)
                )

    def propose(self, proposals: Sequence[tuple[EntryKind, bytes]], is_own: bool = False) -> int:
        """Append entries as the leader and return the index of the last one.

        Raises NotLeader, or Overloaded if too many bytes are uncommitted (R19), the disk is full
        or leadership is being transferred. In these cases, nothing is appended. The caller limits
        the leader's own entries (`is_own`), so uncommitted bytes do not prevent them.
        """
        if self._leader is None:
            raise NotLeader(self.leader)
        return self._leader.propose(proposals, is_own)

    def read_index(self, context: int) -> None:
        """Start a linearizable read.

        Once the read can be served, `ready` returns a ReadState with `context`. If the leader or
        the term changes, the read may never be confirmed, and the caller must retry. Raises
        NotLeader if no leader is known.
        """
        if self._leader is not None:
            self._leader.reads.add(self.node, context)
        elif self.leader:
            self.send(self.leader, ReadIndex(self.term, context))
        else:
            raise NotLeader(0)

    def applied(self, index: int) -> None:
        """Record that all entries up to `index` have been applied."""
        self.log.applied(index)
        self.membership.applied(index)

    def notify_commit(self, nodes: Iterable[int]) -> None:
        """Send the commit index to `nodes` now instead of with the next heartbeat."""
        if self._leader is not None:
            self._leader.replication.notify_commit(nodes)

    def partial_message_received(self, sender: int) -> None:
        """Count part of a long message as contact: heartbeats or replies wait behind it (R7).

        A follower does so only after an AppendEntries on the same connection. Otherwise the data
        could be a vote request from a restarted leader, and a follower that mistook it for a
        heartbeat would never elect a new leader.
        """
        if self._leader is not None:
            self._leader.replication.partial_message_received(sender)
        elif self._follower.confirmed_leader == (sender, self.term):
            self.become(Role.FOLLOWER, sender, f"node {sender} is the leader")  # after a pre-vote
            self.elapsed_ticks = 0
            self._follower.report_receiving()

    def link_changed(self, peer: int) -> None:
        """Handle a new or lost connection to `peer`: messages in flight may be lost."""
        if peer == self._follower.confirmed_leader[0]:
            self._follower.confirmed_leader = (0, 0)
        if self._leader is not None:
            self._leader.replication.link_changed(peer)

    # -- storage ------------------------------------------------------------------------------

    def compacted(self, snapshot: Snapshot, purged_index: int) -> None:
        """Record that `snapshot` is durable and the log has been purged up to `purged_index`.

        `purged_index` is 0 if no entries were purged.
        """
        self.snapshot = snapshot
        if purged_index > self.log.offset:
            self.log.purge(purged_index)

    def entries_fetched(self, fetch: EntriesFetch, entries: Sequence[Entry]) -> None:
        """Handle entries that were read from disk."""
        if fetch.peer == self.node:
            self.log.entries_fetched(fetch, entries)
        elif self._leader is not None:
            self._leader.replication.entries_fetched(fetch, entries)

    def chunk_stored(self, sender: int, snapshot: Snapshot, stored_bytes: int) -> None:
        """Acknowledge that the first `stored_bytes` of the leader's snapshot are on disk."""
        if sender == self.leader:
            self.send(
                sender,
                InstallSnapshotReply(self.term, snapshot.index, stored_bytes, self.incarnation),
            )

    def begin_installation(self, snapshot: Snapshot) -> bool:
        """Start installing a complete, verified snapshot received from the leader.

        Until `installed` is called, this node does not campaign, append entries or apply entries
        (R30). The installation replaces the log and the state, so it would discard entries that
        were acknowledged or applied in the meantime.

        Return False if the snapshot is obsolete or cannot be installed now.
        """
        if self.is_installing:
            return False
        self.commit_snapshot(snapshot)
        self.is_installing = self.role is Role.FOLLOWER and snapshot.index > self.reachable_index
        self.output.chunks.clear()
        return self.is_installing

    def installed(self, snapshot: Snapshot, base: Base, configuration: Configuration) -> None:
        """Continue after a snapshot that has been installed durably (R29).

        A diverged node may have acknowledged later entries, so it keeps a log that matches.
        """
        assert self.is_installing, "`begin_installation` has suspended the log (R30)"
        self.is_installing = False
        self.snapshot = snapshot
        self.diverged_index = 0
        if self.has_last_entry(snapshot):
            self.log.fetching = None
            self.applied(snapshot.index)
        else:
            self.log = Log((), base, memory_bytes=self.config.limits.log_memory_bytes)
            self.membership = Membership(configuration, base.index, ())
        self.room.refused_bytes = 0
        if self.leader not in (0, self.node):
            self._follower.acknowledge(self.leader)
        self.clear_uncertain_tail()

    def persisted(self, number: int) -> None:
        """Record that all writes up to `number` are durable."""
        was_storing_vote = not self.leader and self.election.is_storing_vote
        self.writes.completed(number)
        self.log.persisted(number)
        if was_storing_vote:
            self.election.restart_timeout()
        if self.role is _CANDIDATE and self.writes.is_hard_state_durable:
            self.election.own_vote_persisted()
        if self._leader is not None and self.log.durable_index > self.log.commit_index:
            self._leader.advance_commit()
        self.clear_uncertain_tail()

    # -- output -------------------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether `ready` has pending work."""
        output, log = self.output, self.log
        return bool(
            log.submitted_index < log.last_index
            or (
                log.applied_index < log.commit_index
                and not (self.is_installing or log.fetching or self.diverged_index)
            )
            or output.send_now
            or output.send_after_persist
            or output.reads
            or output.changes
            or output.chunks
            or self.writes.is_hard_state_new
            or (self._leader is not None and self._leader.has_work())
        )

    def ready(self) -> Ready:
        """Return the pending effects."""
        if self._leader is not None:
            self._leader.advance()
        ready, self.output = self.output, Ready()
        log, writes = self.log, self.writes
        if writes.is_hard_state_new or log.submitted_index < log.last_index:
            ready.persist = self._collect_persist()
        ready.after = writes.last_in_flight
        if self.diverged_index:
            log.applied(log.applied_index)  # evict entries from memory
        elif log.applied_index < log.commit_index and not (self.is_installing or log.fetching):
            ready.apply = log.next_to_apply(self.config.limits.apply_entries, MAX_APPLY_BYTES)
            if not ready.apply:
                log.fetching = EntriesFetch(self.node, log.applied_index + 1)
                ready.fetches.append(log.fetching)
        return ready

    def _collect_persist(self) -> Persist:
        log, hard_state = self.log, None
        if self.writes.is_hard_state_new:
            hard_state = HardState(self.term, self.voted_for, self.uncertain)
        number = self.writes.submit(self.tick_count)
        entries = log.take_unsubmitted(number) if log.submitted_index < log.last_index else []
        return Persist(number, hard_state, entries)

    # -- leadership ---------------------------------------------------------------------------

    def _elected(self) -> None:
        """Become leader and append the first entry of the new term.

        Entries from earlier terms are committed only together with an entry from this term (R9).
        Without this first entry, they would stay uncommitted, and reads would wait (R20), until a
        client writes.
        """
        assert self.voted_for == self.node, "a leader has voted for itself (I1)"
        self._leader = Leader(self, self.election.majority_replied)
        if self.log.last_index:
            self._leader.append([(EntryKind.NOOP, b"")])
        else:
            # A cluster's first entry contains the random cluster id.
            configuration = msgspec.structs.replace(
                self.membership.latest, cluster_id=self._random.randbytes(16)
            )
            self._leader.append([(EntryKind.CONFIG, encode(configuration))])

    def become(self, role: Role, leader: int, reason: str) -> None:
        super().become(role, leader, reason)
        if role is not Role.LEADER:
            self._leader = None
