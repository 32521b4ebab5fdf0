"""Mutants for `raftd.raft`."""

from typing import Any

import msgspec

from raftd.lab.sim.mutants.focus import Focus, LastingFocus
from raftd.lab.sim.mutants.registry import mutant
from raftd.raft.election import Election
from raftd.raft.follower import Follower
from raftd.raft.leader import Leader, PendingReads
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.log import Log
from raftd.raft.logtime import LogClock
from raftd.raft.membership import Membership, leave_joint
from raftd.raft.membership_changes import MembershipChanges
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Entry, InstallSnapshot
from raftd.raft.progress import Progress
from raftd.raft.quorum import majority_value
from raftd.raft.replication import Replication
from raftd.raft.state import RaftState


@mutant("index compared before term", Log, "is_up_to_date", focus=Focus({"fork": 8}))
def _index_before_term(original: Any) -> Any:
    return lambda self, index, term: (index, term) >= (self.last_index, self.last_term)


@mutant(
    "wall clocks count in addition to estimates",
    LogClock,
    "start_as_leader",
    focus=Focus({"wall clock": 12, "kill": 8}),
)
def _wall_clocks_count(original: Any) -> Any:
    def start_as_leader(
        self: LogClock, term: int, stamp: int, estimates: Any, wall_clocks_ms: Any, now_ms: int
    ) -> None:
        wall_clocks_ms = list(wall_clocks_ms)
        original(self, term, stamp, [*estimates, max(wall_clocks_ms)], wall_clocks_ms, now_ms)

    return start_as_leader


@mutant("log time starts at the last time stamp", LogClock, "start_as_leader", seed=377)
def _log_time_starts_at_the_last_time_stamp(original: Any) -> Any:
    return lambda self, term, stamp, estimates, wall_clocks_ms, now_ms: original(
        self, term, stamp, [stamp] if stamp else [], wall_clocks_ms, now_ms
    )


@mutant("vote reset within a term", RaftState, "become")
def _vote_reset_within_a_term(original: Any) -> Any:
    def become(self: RaftState, role: Any, leader: int, reason: str) -> None:
        original(self, role, leader, reason)
        if self.role.value == "follower" and self.voted_for:
            self.voted_for = 0
            self.writes.is_hard_state_new = True

    return become


@mutant("vote without a log check", Log, "is_up_to_date", focus=Focus({"fork": 8}))
def _vote_without_a_log_check(original: Any) -> Any:
    return lambda self, index, term: True


@mutant("CheckQuorum disabled", Leader, "tick", seed=2)
def _check_quorum_disabled(original: Any) -> Any:
    def tick(self: Leader, ticks: int) -> None:
        self._raft.elapsed_ticks = 0
        original(self, ticks)

    return tick


@mutant("candidates disrupt an active leader", Election, "ignores_candidate", seed=5)
def _candidates_disrupt_an_active_leader(original: Any) -> Any:
    return lambda self, sender: False


@mutant(
    "votes with an uncertain log tail count in full",
    Election,
    "vote_reply_received",
    focus=Focus({"damaged disk": 20, "fork": 8, "client put": 50}),
)
def _uncertain_votes_count_in_full(original: Any) -> Any:
    return lambda self, sender, message: original(
        self, sender, msgspec.structs.replace(message, uncertain=False)
    )


@mutant("leader with a stalled disk stays", Leader, "_write_deadline_tick", seed=3137)
def _leader_with_a_stalled_disk_stays(original: Any) -> Any:
    return property(lambda self: None)


@mutant(
    "time stamps from the wall clock",
    Leader,
    "append",
    focus=Focus({"wall clock": 12, "client put": 50}),
)
def _time_stamps_from_the_wall_clock(original: Any) -> Any:
    def append(self: Leader, proposals: Any) -> None:
        raft = self._raft
        # With a stamp behind the log clock, the leader would try to fire a timer forever.
        clocks_ms = [raft.wall_ms, raft.clock_ms()]
        before, raft.clock = raft.clock, LogClock()
        raft.clock.start_as_leader(raft.term, raft.log.last_time_ms, clocks_ms, [], raft.now_ms)
        original(self, proposals)
        raft.clock = before

    return append


@mutant("log time estimate decreases", LogClock, "estimate_ms", detected_by_simulator=False)
def _estimate_decreases(original: Any) -> Any:
    def estimate_ms(self: LogClock, now_ms: int) -> int | None:
        return (
            None
            if self._received_ms is None
            else self._received_ms + max(0, now_ms - self._received_at_ms)
        )

    return estimate_ms


@mutant(
    "leader does not wait for a log time estimate",
    Election,
    "_conclude",
    detected_by_simulator=False,
)
def _leader_does_not_wait_for_an_estimate(original: Any) -> Any:
    def conclude(self: Election) -> None:
        if self._tally.won:
            self._become_leader()
        else:
            original(self)

    return conclude


@mutant("repeated vote sent before it is durable", Election, "request_vote_received", seed=20)
def _repeated_vote_sent_early(original: Any) -> Any:
    def request_vote_received(self: Election, sender: int, message: Any) -> None:
        raft, output = self._raft, self._raft.output
        is_repeat = raft.voted_for == sender and message.term == raft.term
        waiting = len(output.send_after_persist)
        original(self, sender, message)
        if is_repeat and len(output.send_after_persist) > waiting:
            output.send_now.append(output.send_after_persist.pop())

    return request_vote_received


@mutant(
    "entries of an old term committed by counting",
    Leader,
    "advance_commit",
    focus=Focus({"fork": 12}, {"limits": {"append_bytes": 1}}),
)
def _old_term_committed(original: Any) -> Any:
    def advance(self: Leader) -> None:
        raft, log = self._raft, self._raft.log
        followers = self.replication.progress
        matches = {peer: progress.match_index for peer, progress in followers.items()}
        matches[raft.node] = log.durable_index
        index, before = majority_value(raft.membership.voter_sets, matches), log.commit_index
        if log.commit_to(index):
            committed = (
                log.slice(max(before + 1, raft.first_index_in_term), index)
                if index >= raft.first_index_in_term
                else []
            )
            self.uncommitted_bytes -= sum(entry.size_bytes for entry in committed)
            raft.clear_uncertain_tail()

    return advance


@mutant(
    "commit after the last entry of the message",
    Follower,
    "append_entries_received",
    focus=Focus({"fork": 8}, {"limits": {"append_bytes": 1}}),
)
def _commit_after_the_message(original: Any) -> Any:
    def append_entries_received(self: Follower, sender: int, message: AppendEntries) -> None:
        raft = self._raft
        original(self, sender, message)
        if message.term == raft.term and raft.leader == sender:
            raft.log.commit_to(min(message.leader_commit, raft.log.last_index))

    return append_entries_received


@mutant("stale AppendEntries truncates", Log, "merge")
def _stale_append_truncates(original: Any) -> Any:
    def merge(self: Log, entries: Any) -> None:
        original(self, entries)
        if entries and self.commit_index <= entries[-1].index < self.last_index:
            self._truncate(entries[-1].index + 1)

    return merge


@mutant("match index of an earlier incarnation counts", Leader, "append_reply_received")
def _match_index_of_an_earlier_incarnation(original: Any) -> Any:
    def append_reply_received(self: Leader, sender: int, message: Any) -> None:
        progress = self.replication.progress.get(sender)
        if progress is not None and progress.incarnation:
            message = msgspec.structs.replace(message, incarnation=progress.incarnation)
        original(self, sender, message)

    return append_reply_received


@mutant("durable index not reduced by a truncation", Log, "_truncate")
def _durable_index_not_reduced(original: Any) -> Any:
    def truncate(self: Log, index: int) -> None:
        durable, writes = self.durable_index, [list(write) for write in self._writes]
        original(self, index)
        self.durable_index = durable
        for write, claimed in zip(self._writes, writes, strict=True):
            write[1] = claimed[1]

    return truncate


@mutant(
    "whole durable log acknowledged",
    Follower,
    "append_entries_received",
    detected_by_simulator=False,
)
def _whole_durable_log_acknowledged(original: Any) -> Any:
    def append_entries_received(self: Follower, sender: int, message: AppendEntries) -> None:
        messages, log = self._raft.output.send_now, self._raft.log
        waiting = len(messages)
        original(self, sender, message)
        for position, (to, reply) in enumerate(messages[waiting:], waiting):
            if type(reply) is AppendEntriesReply and reply.success:
                index = max(reply.index, log.durable_index)
                messages[position] = (to, msgspec.structs.replace(reply, index=index))

    return append_entries_received


@mutant("match index decreases", Progress, "acknowledged")
def _match_index_decreases(original: Any) -> Any:
    def acknowledged(self: Progress, index: int, first_index: int) -> bool:
        has_advanced: bool = original(self, index, first_index)
        self.match_index = index
        return has_advanced

    return acknowledged


@mutant(
    "reads served before the first commit of the term", RaftState, "has_committed_in_term", seed=611
)
def _reads_served_before_the_first_commit(original: Any) -> Any:
    return property(lambda self: self.is_leader)


@mutant(
    "read without confirmation by a quorum",
    PendingReads,
    "take_confirmed",
    focus=Focus({"deaf leader": 8}),
)
def _read_without_confirmation(original: Any) -> Any:
    return lambda self, voter_sets, rounds: original(
        self, voter_sets, {voter: self.round for voters in voter_sets for voter in voters}
    )


@mutant(
    "any follower confirms its own read",
    Leader,
    "_is_majority_with",
    focus=Focus({"partition": 12}, {"nodes": 5}),
)
def _follower_confirms_its_own_read(original: Any) -> Any:
    return lambda self, peer: True


@mutant("read round reused", PendingReads, "start_round", focus=Focus({"deaf leader": 8}))
def _read_round_reused(original: Any) -> Any:
    def start_round(self: PendingReads, commit_index: int) -> bool:
        if not original(self, commit_index):
            return False
        if self.round > 1:
            self.round = 1
            for position, (_, index, requester, context) in enumerate(self._waiting):
                self._waiting[position] = (1, index, requester, context)
        return True

    return start_round


@mutant(
    "snapshot removes a matching log tail",
    Follower,
    "install_snapshot_received",
    detected_by_simulator=False,
)
def _snapshot_removes_a_matching_tail(original: Any) -> Any:
    def install_snapshot_received(self: Follower, sender: int, message: InstallSnapshot) -> None:
        raft = self._raft
        if (
            message.snapshot.index > raft.log.commit_index
            and not raft.is_installing
            and message.term == raft.term
        ):
            raft.output.chunks.append((sender, message))
        else:
            original(self, sender, message)

    return install_snapshot_received


@mutant("replaced entries sent from the disk", Log, "select_current", detected_by_simulator=False)
def _replaced_entries_sent(original: Any) -> Any:
    def select_current(self: Log, first: int, entries: Any) -> list[Entry]:
        found: list[Entry] = []
        for entry in entries:
            if entry.index == first + len(found):
                found.append(entry)
        return found

    return select_current


@mutant(
    "replaced entries applied from the disk",
    Log,
    "entries_fetched",
    focus=Focus({"fork": 8}, {"limits": {"log_memory_bytes": 0}}),
)
def _replaced_entries_applied(original: Any) -> Any:
    def entries_fetched(self: Log, fetch: Any, entries: Any) -> None:
        original(self, fetch, entries)
        oldest = {entry.index: entry for entry in reversed(entries)}
        self._fetched = [oldest.get(entry.index, entry) for entry in self._fetched]

    return entries_fetched


@mutant("leadership transfer never times out", Leadership, "tick")
def _transfer_never_times_out(original: Any) -> Any:
    return lambda self: None


@mutant(
    "learner counts for commits",
    Leader,
    "advance_commit",
    focus=Focus({"add": 6, "client put": 200, "stalled disk": 6}, {"spares": 4}),
)
def _learner_counts(original: Any) -> Any:
    def advance(self: Leader) -> None:
        raft, followers = self._raft, self.replication.progress
        voter_sets = raft.membership.voter_sets
        learners = frozenset(raft.membership.latest.learners)
        voters = len(voter_sets[0])
        try:
            if learners:
                # A learner takes the place of the voter with the lowest match index.
                slowest = min(
                    voter_sets[0] - {raft.node},
                    key=lambda peer: followers[peer].match_index,
                    default=0,
                )
                if learners & followers.keys() and voters > 1 and slowest:
                    raft.membership.voter_sets = (
                        frozenset(voter_sets[0] - {slowest} | {min(learners)}),
                    )
            original(self)
        finally:
            if raft.membership.latest.learners:
                raft.membership.voter_sets = voter_sets

    return advance


@mutant(
    "old and new voters counted together",
    Membership,
    "_update",
    focus=Focus(
        {"remove": 2, "add": 2, "client put": 300},
        {"nodes": 4, "spares": 2, "disk_us": (1_000, 100_000)},
    ),
)
def _old_and_new_voters_counted_together(original: Any) -> Any:
    def update(self: Membership) -> None:
        original(self)
        self.voter_sets = (self.voters,)

    return update


@mutant(
    "joint configuration left before it is committed",
    MembershipChanges,
    "commit_advanced",
    focus=Focus({"remove": 6, "client put": 600}, {"disk_us": (20_000, 60_000)}),
)
def _joint_configuration_left_early(original: Any) -> Any:
    def commit_advanced(self: MembershipChanges) -> None:
        membership = self._raft.membership
        if membership.latest.outgoing and membership.index > self._raft.log.commit_index:
            self._append(leave_joint(membership.latest))
        else:
            original(self)

    return commit_advanced


@mutant("concurrent membership changes", MembershipChanges, "change", seed=21)
def _concurrent_changes(original: Any) -> Any:
    def change(self: MembershipChanges, make: Any) -> int:
        return self._append(make(self._raft.membership.latest))

    return change


@mutant("node being removed never campaigns", Election, "_is_promotable", seed=1048)
def _never_campaigns(original: Any) -> Any:
    return property(lambda self: self._raft.node in self._raft.voters)


@mutant("removal effective with the joint configuration", Membership, "is_removed", seed=25)
def _removed_while_joint(original: Any) -> Any:
    def is_removed(self: Membership, node: int, commit_index: int) -> bool:
        removed = self.configuration_at(commit_index).removed
        return node in removed and node not in self.members

    return is_removed


@mutant(
    "truncated configuration stays in effect", Membership, "truncated", detected_by_simulator=False
)
def _truncated_configuration_stays(original: Any) -> Any:
    return lambda self, index: None


@mutant("low disk space never ends", Replication, "append_reply_received", seed=35)
def _low_disk_space_never_ends(original: Any) -> Any:
    def append_reply_received(
        self: Replication, progress: Progress, message: AppendEntriesReply
    ) -> bool:
        was_low = progress.is_low_on_disk
        has_advanced: bool = original(self, progress, message)
        progress.is_low_on_disk |= was_low
        return has_advanced

    return append_reply_received


@mutant(
    "snapshot transfer counts as a full disk",
    Leadership,
    "has_space",
    focus=Focus(
        {"client put": 200, "kill": 14},
        {
            "snapshot_log_bytes": 2_000,
            "limits": {"snapshot_min_bytes": 0, "segment_bytes": 1_000, "snapshot_factor": 0},
            "disk_us": (5_000, 40_000),
        },
    ),
)
def _transfer_counts_as_a_full_disk(original: Any) -> Any:
    def has_space(self: Leadership) -> bool | None:
        value: bool | None = original.fget(self)
        is_sending = any(each.transfer for each in self._replication.progress.values())
        return False if value is None and is_sending else value

    return property(has_space)


_SLOW_LINKS, _SLOW_DISKS = LastingFocus("all links slow"), LastingFocus("all disks slow")


@mutant(
    "long message not counted as contact",
    Replication,
    "partial_message_received",
    focus=_SLOW_LINKS,
)
@mutant("long message not counted as contact", Follower, "report_receiving")
def _long_message_is_no_contact(original: Any) -> Any:
    return lambda self, *peer: None


@mutant(
    "leader steps down although all disks are slow",
    Leader,
    "_write_deadline_tick",
    focus=_SLOW_DISKS,
)
def _fixed_write_deadline(original: Any) -> Any:
    def find_deadline(self: Leader) -> int | None:
        oldest = self._raft.writes.oldest_tick
        return None if oldest is None else oldest + 2 * self._raft.election_ticks

    return property(find_deadline)


@mutant("election times out while votes are stored", Election, "is_storing_vote", focus=_SLOW_DISKS)
def _stored_votes_not_awaited(original: Any) -> Any:
    return property(lambda self: False)


@mutant("election times out while votes are stored", Election, "_resume_candidacy")
def _late_votes_ignored(original: Any) -> Any:
    return lambda self, voter: None
