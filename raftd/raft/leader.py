"""The leader role: proposals, heartbeats, commits and reads."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from raftd.common.errors import Overloaded
from raftd.common.limits import TICK_MS
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.membership_changes import MembershipChanges
from raftd.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    AppendEntriesReply,
    Entry,
    EntryKind,
    InstallSnapshotReply,
    ReadIndexReply,
    total_bytes,
)
from raftd.raft.quorum import VoterSets, has_majority, majority_value
from raftd.raft.ready import ReadState, Role
from raftd.raft.replication import Replication
from raftd.raft.state import RaftState

#: A leader's write may take this many times as long as a follower's. On equal disks, it can wait
#: for another write, and each can include the two fsyncs of the vote file.
_SLOWER_DISK_FACTOR = 8
#: Election timeouts after which a write ends leadership even if no follower is faster. The
#: followers may be waiting for entries on the same disk.
_MAX_WRITE_TIMEOUTS = 64


class PendingReads:
    """Reads waiting for their round to be confirmed (ReadIndex, thesis §6.4).

    A read records the current commit index. It may be served at that index once a majority confirms
    that this node was still the leader after the read was requested.

    Confirmations are counted in rounds. Every AppendEntries contains the current round number,
    which the reply echoes. The number only increases, so a late reply cannot confirm a newer read
    (R21). A follower's request counts as its confirmation, so with three voters it needs no round
    (`Leader.read_index_received`). There are no leases: reads do not depend on clocks (R22). With a
    lease, a deposed leader whose clock was slow or paused would serve stale reads.

    `requester` is a node id.
    """

    def __init__(self) -> None:
        self.round = 0
        #: Number of unconfirmed reads.
        self.count = 0
        # (requester, context)
        self._unsent: list[tuple[int, int]] = []
        # (round, index, requester, context)
        self._waiting: deque[tuple[int, int, int, int]] = deque()

    def add(self, requester: int, context: int) -> None:
        self._unsent.append((requester, context))
        self.count += 1

    def start_round(self, commit_index: int) -> bool:
        """Start a round for all new reads. Return whether there are any."""
        if not self._unsent:
            return False
        self.round += 1
        self._waiting.extend(
            (self.round, commit_index, requester, context) for requester, context in self._unsent
        )
        self._unsent.clear()
        return True

    def take_confirmed(
        self, voter_sets: VoterSets, rounds: Mapping[int, int]
    ) -> list[tuple[int, int, int]]:
        """Remove and return the reads whose round has been confirmed by a majority.

        Each item is (requester, context, index).
        """
        if not self._waiting:
            return []
        confirmed = majority_value(voter_sets, rounds)
        done = []
        while self._waiting and self._waiting[0][0] <= confirmed:
            _, index, requester, context = self._waiting.popleft()
            done.append((requester, context, index))
        self.count -= len(done)
        return done


class Leader:
    """Leader state, discarded when the node steps down.

    Until the first commit, `on_majority_replied` is called with the tick of the election.
    """

    def __init__(self, raft: RaftState, on_majority_replied: Callable[[int], None]) -> None:
        self._raft = raft
        self._on_majority_replied = on_majority_replied
        self._elected_tick = raft.tick_count
        # An entry that another voter stored first, and the tick by which it must be durable here.
        self._due_index = self._due_tick = 0
        self.replication = Replication(raft)
        self.leadership = Leadership(raft, self.replication)
        self.changes = MembershipChanges(raft, self.replication, self.leadership, self.append)
        self.reads = PendingReads()
        #: Size of the entries that this leader has appended and not yet committed.
        self.uncommitted_bytes = 0
        self._heartbeat_elapsed_ticks = 0
        self._heartbeat_sent_ms = raft.now_ms
        raft.first_index_in_term = raft.tail_certain_index = raft.log.last_index + 1
        raft.leader_index = raft.first_index_in_term

    # -- proposals ----------------------------------------------------------------------------

    def propose(self, proposals: Sequence[tuple[EntryKind, bytes]], is_own: bool) -> int:
        """Append entries and return the index of the last one. Raises Overloaded (R19)."""
        # R32: new entries would keep the target behind, so it could not win its election.
        if target := self.leadership.transfer_target:
            raise Overloaded(f"leadership is being transferred to node {target}")
        # R19: without a limit, a leader that cannot commit would fill its memory with proposals.
        if (uncommitted := self.uncommitted_bytes) and not is_own:
            size = sum(len(data) + ENTRY_OVERHEAD_BYTES for _, data in proposals)
            if uncommitted + size > self._raft.config.limits.uncommitted_bytes:
                raise Overloaded(f"too many uncommitted proposals: {uncommitted} bytes")
        if self._raft.room.is_limited:
            self._check_room(proposals)
        self.append(proposals)
        return self._raft.log.last_index

    def _check_room(self, proposals: Sequence[tuple[EntryKind, bytes]]) -> None:
        raft = self._raft
        size = sum(len(data) + ENTRY_OVERHEAD_BYTES for _, data in proposals)
        if not raft.room.admit_proposal(size, raft.tick_count):
            raise Overloaded("the disk of the leader is full")

    def append(self, proposals: Sequence[tuple[EntryKind, bytes]]) -> None:
        """Append entries to the log, stamped with log time."""
        raft, log = self._raft, self._raft.log
        assert raft.is_leader, "only the leader creates entries (I4)"
        stamp = max(log.last_time_ms, raft.clock_ms() or 0)
        entries = [
            Entry(raft.term, index, stamp, kind, data)
            for index, (kind, data) in enumerate(proposals, log.last_index + 1)
        ]
        self.uncommitted_bytes += total_bytes(entries)
        log.append(entries)
        if raft.membership.appended(entries):
            self.replication.configuration_changed()

    # -- heartbeats ---------------------------------------------------------------------------

    @property
    def idle_ticks(self) -> int:
        """The number of ticks until `tick` may have an effect."""
        raft = self._raft
        ticks = min(
            raft.config.heartbeat_ticks - self._heartbeat_elapsed_ticks,
            raft.election_ticks - raft.elapsed_ticks,
        )
        if self.leadership.transfer_target:
            ticks = min(ticks, self.leadership.timeout_tick - raft.tick_count)
        if (deadline := self._write_deadline_tick) is not None:
            ticks = min(ticks, deadline - raft.tick_count)
        return ticks

    @property
    def _write_deadline_tick(self) -> int | None:
        """The tick at which the pending writes end this leadership (R34), or None.

        If all disks are slow, another leader would be no better, and an election takes long.
        """
        raft, oldest = self._raft, self._raft.writes.oldest_tick
        if oldest is None:
            return None
        latest = oldest + _MAX_WRITE_TIMEOUTS * raft.config.election_ticks
        return min(self._due_tick, latest) if self._due_index > raft.log.durable_index else latest

    def _follower_stored_first(self, index: int) -> None:
        """Set the deadline for this node's write of entry `index`, from the follower's time."""
        raft = self._raft
        ticks = max(0, (raft.clock_ms() or 0) - raft.log.entry(index).time_ms) // TICK_MS
        allowed_ticks = max(2 * raft.config.election_ticks, _SLOWER_DISK_FACTOR * ticks)
        self._due_index, self._due_tick = index, raft.tick_count - ticks + allowed_ticks

    def tick(self, ticks: int) -> None:
        """Send heartbeats. Step down if the disk is too slow or contact with a majority is lost."""
        raft = self._raft
        self.leadership.tick()
        deadline = self._write_deadline_tick
        if deadline is not None and raft.tick_count >= deadline and raft.peers:
            # R34: the heartbeats of this leader would prevent the election of a better one. The
            # leader of a single-node cluster does not step down.
            raft.become(
                Role.FOLLOWER, 0, "a disk write has taken longer than two election timeouts"
            )
            return
        if raft.elapsed_ticks >= raft.election_ticks:
            raft.elapsed_ticks = 0
            active = self.replication.take_active_peers()
            # R7: a leader without a majority can commit nothing. If it stayed, its clients would
            # keep waiting, and the followers that it still reaches would ignore candidates (R5).
            if not has_majority(raft.membership.voter_sets, active | {raft.node}):
                raft.become(
                    Role.FOLLOWER, 0, "no contact with a majority within the election timeout"
                )
                return
        self._heartbeat_elapsed_ticks += ticks
        # Check the clock too: a busy reactor skips ticks, but must not skip heartbeats.
        interval = raft.config.heartbeat_ticks
        is_overdue = raft.now_ms - self._heartbeat_sent_ms >= interval * TICK_MS
        if is_overdue or self._heartbeat_elapsed_ticks >= interval:
            self._heartbeat_elapsed_ticks = 0
            self._heartbeat_sent_ms = raft.now_ms
            self.replication.schedule_messages(self.replication.progress)
            self.changes.heartbeat_sent()
            self.replication.heartbeat_sent()

    # -- replies and commits ------------------------------------------------------------------

    def append_reply_received(self, sender: int, message: AppendEntriesReply) -> None:
        """Handle a reply from the current term."""
        raft, replication = self._raft, self.replication
        progress = replication.reply_received(sender, message.incarnation)
        if progress is None:
            return
        if message.uncertain and raft.log.last_index == progress.first_contact_index:
            # Without a new entry, the follower's log tail would stay uncertain in an idle cluster.
            self.append([(EntryKind.NOOP, b"")])
        if raft.log.commit_index < raft.first_index_in_term:
            replied = {raft.node, *filter(replication.is_active, raft.voters)}
            if has_majority(raft.membership.voter_sets, replied):
                self._on_majority_replied(self._elected_tick)
        if not replication.append_reply_received(progress, message):
            return
        index = progress.match_index
        if self._due_index <= raft.log.durable_index < index and sender in raft.voters:
            self._follower_stored_first(index)
        if index > raft.log.commit_index:
            self.advance_commit()

    def snapshot_reply_received(self, sender: int, message: InstallSnapshotReply) -> None:
        """Handle a reply from the current term."""
        progress = self.replication.reply_received(sender, message.incarnation)
        if progress is not None:
            self.replication.snapshot_reply_received(progress, message)

    def read_index_received(self, sender: int, context: int) -> None:
        """Handle a follower's read from the current term.

        The request shows that the follower was still in this term after the read began. If both
        nodes together are a majority, a round could prove no more than that (R21).
        """
        raft = self._raft
        if raft.has_committed_in_term and self._is_majority_with(sender):
            self._confirm_read(sender, context, raft.log.commit_index)
            self.replication.notify_commit([sender])  # the follower must apply up to that index
        else:
            self.reads.add(sender, context)

    def _is_majority_with(self, peer: int) -> bool:
        return has_majority(self._raft.membership.voter_sets, (self._raft.node, peer))

    def advance_commit(self) -> None:
        """Commit the entries that a majority has on disk (§5.3).

        Only entries from the current term are committed by counting replicas (§5.4.2, R9). An older
        entry can be on a majority and still be overwritten, by a candidate whose last entry has a
        higher term (figure 8 of the paper).
        """
        raft, log = self._raft, self._raft.log
        match_indexes = {raft.node: log.durable_index}
        for peer, progress in self.replication.progress.items():
            match_indexes[peer] = progress.match_index
        index = majority_value(raft.membership.voter_sets, match_indexes)
        before = log.commit_index
        if index <= before or log.term_at(index) != raft.term:
            return
        log.commit_to(index)
        if index == log.last_index:
            self.uncommitted_bytes = 0
        else:
            committed = log.slice(max(before + 1, raft.first_index_in_term), index)
            self.uncommitted_bytes -= total_bytes(committed)
        assert self.uncommitted_bytes >= 0, "only entries of this term are counted (R19)"
        raft.clear_uncertain_tail()
        self.changes.commit_advanced()

    # -- output -------------------------------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether `advance` may have an effect."""
        return bool(
            self.reads.count
            or self.leadership.transfer_target
            or self.changes.must_step_down
            or self.replication.has_work()
        )

    def advance(self) -> None:
        """Advance reads, leadership transfer and replication."""
        raft, replication = self._raft, self.replication
        if self.reads.count:
            self._release_reads()
            if raft.has_committed_in_term and self.reads.start_round(raft.log.commit_index):
                self._release_reads()
                replication.schedule_messages(raft.peers)
        if self.leadership.transfer_target:
            self.leadership.advance_transfer()
        replication.replicate(self.reads.round)
        if self.changes.must_step_down:
            raft.become(Role.FOLLOWER, 0, "this node is no longer a voter")

    def _release_reads(self) -> None:
        """Confirm the reads whose round has been acknowledged by a majority."""
        raft = self._raft
        rounds = {peer: progress.read_round for peer, progress in self.replication.progress.items()}
        rounds[raft.node] = self.reads.round
        for read in self.reads.take_confirmed(raft.membership.voter_sets, rounds):
            self._confirm_read(*read)

    def _confirm_read(self, requester: int, context: int, index: int) -> None:
        raft = self._raft
        clock_ms = raft.clock_ms() or 0
        if requester == raft.node:
            raft.output.reads.append(ReadState(context, index, clock_ms))
        else:
            raft.send(requester, ReadIndexReply(raft.term, context, index, clock_ms))
