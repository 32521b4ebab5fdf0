"""Entries and snapshots that a follower receives from its leader."""

from msgspec.structs import replace

from raftd.raft.membership import is_valid_sequence
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    total_bytes,
)
from raftd.raft.ready import Role
from raftd.raft.state import RaftState

_FOLLOWER = Role.FOLLOWER  # avoids a slow enum lookup


class Follower:
    """Handlers for AppendEntries and InstallSnapshot."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        #: The sender and the term of the last AppendEntries, while its connection lasts.
        self.confirmed_leader = (0, 0)
        # Tick of the last complete message from the leader, or of the last report since then.
        self._contact_tick = 0

    def _accept_leader(self, sender: int, term: int) -> None:
        """Follow `sender` as the leader of `term`, which must be at least the current term."""
        raft = self._raft
        if term > raft.term:
            raft.adopt_term(term, f"node {sender} is the leader of a higher term")
        if raft.is_leader:
            raise AssertionError(f"term {raft.term} has two leaders: {raft.node} and {sender}")
        if raft.leader != sender or raft.role is not _FOLLOWER:
            raft.become(Role.FOLLOWER, sender, f"node {sender} is the leader")
        raft.elapsed_ticks = 0
        self._contact_tick = raft.tick_count

    def report_receiving(self) -> None:
        """Reply in place of the heartbeats that wait behind a long message from the leader (R7).

        Leaders of all versions count a reply about no snapshot as contact, and otherwise ignore it.
        An acknowledgement would end a probe, and the leader would send the long message again.
        """
        raft = self._raft
        if raft.tick_count - self._contact_tick >= raft.config.heartbeat_ticks:
            self._contact_tick = raft.tick_count
            raft.send(raft.leader, InstallSnapshotReply(raft.term, 0, 0, raft.incarnation))

    def append_entries_received(self, sender: int, message: AppendEntries) -> None:
        raft = self._raft
        if message.term < raft.term:
            # R8: the higher term in the reply makes the sender step down. Without it, this node
            # could stay cut off: it rejects the leader's entries, and the other voters ignore its
            # campaigns while they have a leader (R5).
            self._refuse(sender, message)
            return
        self._accept_leader(sender, message.term)
        self.confirmed_leader = (sender, message.term)
        raft.leader_index = max(raft.leader_index, message.leader_commit, message.prev_log_index)
        raft.clock.leader_clock_received(message.term, message.clock_ms, raft.now_ms)
        if raft.is_installing:
            self.acknowledge(sender, message.read_round)
            return
        if message.known_incarnation == raft.incarnation:
            raft.tail_certain_index = message.first_contact_index + 1

        log = raft.log
        prev = message.prev_log_index
        if prev < 0 or not is_valid_sequence(prev, message.entries):
            return  # a correct node never sends this
        # R16: the logs match up to the commit index, even if the entry was purged locally. A
        # refusal would make the leader search backward for a match that it can never find.
        if prev > log.commit_index and log.term_at(prev) != message.prev_log_term:
            self._refuse(sender, message)
            return
        if raft.room.is_limited and not self._has_room(message):
            # R37: refuse the entries before the disk is full. A failed write would stop this node
            # (R17), and without its reserve it could not write the snapshot that frees the log.
            log.commit_to(min(message.leader_commit, prev))
            reply = self._reply(False, prev, message.read_round, prev, message.prev_log_term)
            raft.send(sender, replace(reply, is_low_on_disk=True))
            return
        appended = log.merge(message.entries)
        if appended:
            raft.membership.truncated(appended[0].index)
            raft.membership.appended(appended)
        last_new = prev + len(message.entries)
        # R11: this message confirms the log only up to `last_new`. Later entries may come from a
        # deposed leader; committing them would apply commands that the cluster has replaced.
        log.commit_to(min(message.leader_commit, last_new))
        index = max(last_new, min(log.commit_index, log.durable_index))
        if not message.entries:
            # The reply to a heartbeat does not wait for the disk, so it acknowledges only durable
            # entries.
            index = min(index, log.durable_index)
        reply = self._reply(True, index, message.read_round)
        is_durable = index <= log.durable_index and raft.writes.is_hard_state_durable
        output = raft.output
        (output.send_now if is_durable else output.send_after_persist).append((sender, reply))
        raft.clear_uncertain_tail()

    def _has_room(self, message: AppendEntries) -> bool:
        raft, log = self._raft, self._raft.log
        size_bytes = total_bytes(
            entry
            for entry in message.entries
            if entry.index > log.commit_index and log.term_at(entry.index) != entry.term
        )
        is_behind = message.leader_commit > log.last_index
        return raft.room.admit(size_bytes, is_behind, raft.tick_count, raft.election_ticks)

    def acknowledge(self, leader: int, read_round: int = 0) -> None:
        """Acknowledge the highest index that is both committed and durable on this node.

        Do nothing if the current term is not durable yet.
        """
        raft, log = self._raft, self._raft.log
        if raft.writes.is_hard_state_durable:
            index = min(log.commit_index, log.durable_index)
            raft.send(leader, self._reply(True, index, read_round))

    def _refuse(self, sender: int, message: AppendEntries) -> None:
        """Refuse an AppendEntries and report the last index at which the logs may match (R13).

        Without this hint, the leader would need a round trip for each entry that differs.
        """
        log, prev = self._raft.log, message.prev_log_index
        hint_index = log.find_conflict_by_term(message.prev_log_term, prev)
        hint_term = log.term_at(hint_index) or 0
        reply = self._reply(False, prev, message.read_round, hint_index, hint_term)
        self._raft.send(sender, reply)

    def _reply(
        self, success: bool, index: int, read_round: int, hint_index: int = 0, hint_term: int = 0
    ) -> AppendEntriesReply:
        raft = self._raft
        return AppendEntriesReply(
            raft.term,
            success,
            index,
            hint_index,
            hint_term,
            read_round,
            raft.incarnation,
            raft.uncertain,
            raft.is_low_on_disk or raft.is_low_on_memory,
        )

    def install_snapshot_received(self, sender: int, message: InstallSnapshot) -> None:
        raft, snapshot = self._raft, message.snapshot
        if message.term < raft.term:
            # R8: as for AppendEntries, the higher term in the reply makes the sender step down.
            reply = InstallSnapshotReply(raft.term, snapshot.index, 0, raft.incarnation)
            raft.send(sender, reply)
            return
        self._accept_leader(sender, message.term)
        raft.leader_index = max(raft.leader_index, snapshot.index)
        if raft.is_installing:
            return
        raft.commit_snapshot(snapshot)
        if snapshot.index <= raft.reachable_index:
            self.acknowledge(sender)
            return
        # R31: a chunk does not change the commit index. The transfer may still fail, and this node
        # would then count entries as committed that it lacks, or that differ from the leader's.

        raft.output.chunks.append((sender, message))
