"""Check the invariants in `docs/rules.md` during a simulation.

The checker independently tracks each node's durable data, the committed entries, and their effects
according to the model. Most checks run after every process step. Full state comparisons are
expensive, so they run less often.

An entry's *chain* is a cumulative checksum of the log through that entry. Two logs with the same
chain at an index are therefore identical up to that index.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple
from zlib import crc32

import msgspec

from raftd.errors import CorruptionError
from raftd.jobs import operations
from raftd.jobs.budget import READ_STEPS, Costs
from raftd.jobs.commands import (
    Batch,
    Forward,
    Payload,
    Put,
    PutMany,
    PutUnique,
    SessionRequest,
    decode_payload,
)
from raftd.jobs.machine import Effects, StateMachine
from raftd.jobs.snapshot import load
from raftd.raft.membership import decode
from raftd.raft.messages import (
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    Snapshot,
)
from raftd.raft.quorum import has_majority
from raftd.raft.ready import NO_BASE, Base, Persist
from raftd.sim.compare import Description, describe_machine, describe_model, difference
from raftd.sim.disk import Disk
from raftd.sim.model import Model
from raftd.sim.process import Process
from raftd.storage.inspect import find_snapshots
from raftd.storage.log import SegmentedLog
from raftd.storage.recovery import recover_log
from raftd.storage.snapshots import SnapshotReader
from raftd.storage.vote import Identity, VoteFile
from raftd.wire.peer import PeerMessage

#: Number of acknowledgements between disk checks, which are expensive.
_DISK_CHECK_INTERVAL = 50
#: Maximum factor by which an election timeout can grow.
_MAX_TIMEOUT_FACTOR = 8
#: Maximum relative rate of a monotonic clock, and the tolerance for rounding in milliseconds.
_FASTEST_CLOCK = 1.02
_CLOCK_SLACK_MS = 500
#: An entry can overrun its budget by one operation, which costs at most this many commands and tube
#: visits.
_MAX_OPERATION_COMMANDS = 4
_MAX_OPERATION_TUBES = 4 * 12
#: A loop iteration can cost this many entries, plus slack (in steps) for one read and one reply
#: that overrun their budgets.
_ITERATION_ENTRIES = 3
_ITERATION_SLACK = 1_000


class Violation(AssertionError):
    """An invariant violation. The message starts with the invariant's number."""


def _require(holds: bool, invariant: str, text: str) -> None:
    if not holds:
        raise Violation(f"{invariant}: {text}")


def _chain(before: int, entry: Entry) -> int:
    head = b"%d %d %d %d" % (entry.term, entry.index, entry.time_ms, entry.kind)
    return crc32(entry.data, crc32(head, before))


class _LoggedConfiguration(NamedTuple):
    """A configuration and the index of its entry."""

    entry_index: int
    configuration: Configuration

    @property
    def voter_sets(self) -> list[tuple[int, ...]]:
        return _voter_sets(self.configuration)


def _voter_sets(configuration: Configuration) -> list[tuple[int, ...]]:
    return [voters for voters in (configuration.voters, configuration.outgoing) if voters]


def _follows(before: Configuration, after: Configuration) -> bool:
    """Return whether `after` may follow `before`: their quorums must always intersect (I10)."""
    if before.outgoing:
        return after.voters == before.voters and not after.outgoing
    return after.outgoing == before.voters or (after.voters == before.voters and not after.outgoing)


class _NodeRecord:
    """Recorded state of a node, preserved across restarts."""

    def __init__(self) -> None:
        #: Term and cumulative hash of each entry reported as durable.
        self.durable: list[tuple[int, int]] = []
        self.durable_term = 0
        #: The candidate that this node voted for, by term.
        self.voted: dict[int, int] = {}
        self.durable_vote = (0, 0)
        #: Index up to which the log was durable and has not been replaced since.
        self.acknowledged_index = 0
        #: Index and cumulative hash of an acknowledged entry that the node may have lost.
        self.uncertain_entry: tuple[int, int] | None = None
        #: The highest incarnation seen in the node's messages.
        self.incarnation = 0
        #: Index of the latest configuration in the log when the node last exited.
        self.configured = 0


class _ProcessRecord:
    """Recorded state of a process."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.prefix_hashes: list[int] = []
        #: Term in which this process is leader, and the tick at which it was elected.
        self.leader_since: tuple[int, int] | None = None
        self.commit = 0
        self.applied = 0
        #: Total number of steps.
        self.used = 0
        #: Steps spent on single-request entries since the last loop iteration.
        self.request_steps = 0
        #: Term and voter of each vote received before the election.
        self.votes: set[tuple[int, int]] = set()
        #: Term, incarnation and match index of each peer, while this process is leader.
        self.matches: dict[int, tuple[int, int, int]] = {}
        self.configurations: list[_LoggedConfiguration] = []
        #: Index of the newest configuration, and the tick at which this leader appended it.
        self.configured = (-1, 0)
        #: Term, tick and index of the newest configuration at the last check.
        self.checked_majority = (0, 0, 0)


class Checks:
    """The invariant checker for one run."""

    def __init__(
        self, disks: dict[int, Disk], voters: Collection[int], election_ticks: int, costs: Costs
    ) -> None:
        self.committed: list[Entry] = []
        self.costs = costs
        self.model = Model(msgspec.structs.asdict(costs))
        #: The highest index acknowledged to a client.
        self.acknowledged = 0
        #: Upper bound on the election timeout, including any extension for slow votes.
        self._max_election_ticks = _MAX_TIMEOUT_FACTOR * election_ticks
        self._disks = disks
        #: Committed configurations.
        self._configurations = [_LoggedConfiguration(0, Configuration(b"", tuple(voters)))]
        self._nodes = {node: _NodeRecord() for node in disks}
        self._acknowledgements = 0
        #: Votes by term and candidate: for each voter, whether its log tail is uncertain.
        self._grants: dict[tuple[int, int], dict[int, bool]] = {}
        self._records: dict[Process, _ProcessRecord] = {}
        #: Leader of each term.
        self._leaders: dict[int, int] = {}
        #: Chain of each committed entry.
        self._chains: list[int] = []
        #: Log time in each vote, by term, candidate and voter.
        self._log_time_estimates: dict[tuple[int, int, int], int | None] = {}
        #: The most advanced starting log time of any leader, and the simulated time in µs at which
        #: it was observed.
        self._clock = (0.0, 0)
        #: Term of the leader that committed each entry.
        self._committed_in: list[int] = []
        #: Chain by index and term.
        self._prefixes: dict[tuple[int, int], int] = {}
        #: The model's replies for each entry.
        self._replies: list[list[bytes]] = []
        #: The model's step count for each entry.
        self._steps: list[int] = []
        #: Number of reads completed since the last process step.
        self._reads = 0
        #: Digest of the state in each snapshot, by index.
        self._digests: dict[int, str] = {}

    # -- membership ---------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        """The newest committed configuration."""
        return self._configurations[-1].configuration

    @property
    def voter_sets(self) -> list[tuple[int, ...]]:
        """The sets of voters. A quorum needs a majority of each."""
        return self._configurations[-1].voter_sets

    @property
    def members(self) -> set[int]:
        """All members, including learners and, in a joint configuration, the old voters."""
        return {
            *self.configuration.voters,
            *self.configuration.outgoing,
            *self.configuration.learners,
        }

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress.

        This is the case if the committed configuration is joint, or if any log contains an
        uncommitted configuration, even on a node that is down.
        """
        newest = (
            max(record.configurations[-1].entry_index for record in self._records.values())
            if self._records
            else 0
        )
        newest = max(newest, *(node.configured for node in self._nodes.values()))
        return newest > len(self.committed) or bool(self.configuration.outgoing)

    # -- process startup and exit -------------------------------------------------------------

    def started(self, process: Process) -> None:
        """Check the state that a process loaded from disk at startup.

        The disk must contain everything that the node has acknowledged, unless the node reports an
        uncertain log tail.
        """
        node, opened = self._nodes[process.node_id], process.opened
        node.configured = 0
        record = self._records[process] = _ProcessRecord()
        self._init_from_snapshot(record, process.node_id, opened.base)
        if opened.base.index:
            self._compare_restored(process)
        _require(
            opened.identity.term >= node.durable_term,
            "I9",
            f"node {process.node_id} has lost term {node.durable_term}",
        )
        for entry in opened.entries:
            self._extend(record, entry)
        voted = node.voted.get(opened.identity.term, 0)
        _require(
            voted in (0, opened.identity.voted_for),
            "I2",
            f"node {process.node_id} has lost its vote for node {voted}",
        )
        incarnation = opened.identity.incarnation
        _require(
            incarnation > node.incarnation,
            "I9",
            f"node {process.node_id} reuses incarnation {incarnation}",
        )
        node.incarnation = incarnation
        if node.acknowledged_index:
            expected_chain = node.durable[node.acknowledged_index - 1][1]
            # A snapshot at or after this index contains all committed entries. Uncommitted entries
            # may have been replaced.
            kept = opened.base.index >= node.acknowledged_index or record.prefix_hashes[
                node.acknowledged_index - 1 : node.acknowledged_index
            ] == [expected_chain]
            if (
                not kept
                and opened.identity.uncertain
                and (
                    node.uncertain_entry is None
                    or node.uncertain_entry[0] <= node.acknowledged_index
                )
            ):
                node.uncertain_entry = (node.acknowledged_index, expected_chain)
            _require(
                kept or opened.identity.uncertain,
                "I8",
                f"node {process.node_id} has lost acknowledged entry {node.acknowledged_index}",
            )
        node.durable = [
            (entry.term, chain)
            for entry, chain in zip(record.entries, record.prefix_hashes, strict=True)
        ]
        node.acknowledged_index = min(node.acknowledged_index, len(node.durable))
        node.durable_term, node.durable_vote = (
            opened.identity.term,
            (opened.identity.term, opened.identity.voted_for),
        )
        self._watch_apply(process)
        self._watch_step(process)
        self._watch_snapshots(process)

    def _init_from_snapshot(self, record: _ProcessRecord, node: int, base: Base) -> None:
        """Initialize a process's record from its snapshot, which must be committed."""
        index = base.index
        known = self.committed[index - 1].term if 0 < index <= len(self.committed) else 0
        _require(
            known == base.term,
            "I14",
            f"node {node} has a snapshot of uncommitted entry {index} from term {base.term}",
        )
        record.entries, record.prefix_hashes = self.committed[:index], self._chains[:index]
        record.configurations = [
            place for place in self._configurations if place.entry_index <= index
        ]
        record.applied = record.commit = index

    def ended(self, process: Process) -> None:
        record = self._records.pop(process, None)
        if record is not None:
            self._nodes[process.node_id].configured = record.configurations[-1].entry_index

    # -- after each step ----------------------------------------------------------------------

    def stepped(self, process: Process) -> None:
        record = self._records[process]
        raft = process.node.raft
        iteration_steps = process.node.budgets.used
        used, record.used = iteration_steps - record.used, iteration_steps
        if self._reads:
            used, self._reads = max(used, self._reads * READ_STEPS), 0
        if used:
            _require(
                process.node.machine.level < 2
                or used
                <= _ITERATION_ENTRIES * self.costs.entry + _ITERATION_SLACK + record.request_steps,
                "cost",
                f"a loop iteration on node {process.node_id} takes {used} steps",
            )
            record.request_steps = 0
        log = raft.log
        entries, last_index, commit_index = record.entries, log.last_index, log.commit_index
        if len(entries) != last_index or (
            last_index > log.evicted_index and log.entry(last_index) is not entries[-1]
        ):
            self._log_changed(process, record)
        if commit_index > len(self.committed):
            self._commit_advanced(process, record)
        record.commit = commit_index
        node, durable_index = self._nodes[process.node_id], log.durable_index
        if durable_index > node.acknowledged_index:
            node.acknowledged_index = durable_index
        if node.uncertain_entry is not None and not raft.uncertain:
            self._check_recovered_tail(process, node, *node.uncertain_entry)
        if raft.is_leader:
            self._check_leader(process, record)
        elif record.leader_since is not None:
            record.leader_since = None
            record.matches.clear()

    def _check_recovered_tail(
        self, process: Process, node: _NodeRecord, index: int, chain: int
    ) -> None:
        """Check that a node has recovered a possibly lost entry, if that entry was committed."""
        node.uncertain_entry = None
        if self._chains[index - 1 : index] == [chain]:
            is_durable = [durable for _, durable in node.durable[index - 1 : index]]
            _require(
                is_durable == [chain],
                "I7",
                f"node {process.node_id} has not recovered committed entry {index}",
            )

    def _log_changed(self, process: Process, record: _ProcessRecord) -> None:
        log = process.node.raft.log
        kept = min(len(record.entries), log.last_index)
        while kept > log.evicted_index and log.entry(kept) is not record.entries[kept - 1]:
            kept -= 1
        if kept < len(record.entries):
            raft = process.node.raft
            _require(
                not (
                    raft.is_leader
                    and record.leader_since is not None
                    and record.leader_since[0] == raft.term
                ),
                "I3",
                f"node {process.node_id} removed an entry from its own term as leader",
            )
            _require(
                kept >= record.commit,
                "I14",
                f"node {process.node_id} removed committed entries after {kept}",
            )
            del record.entries[kept:], record.prefix_hashes[kept:]
            while record.configurations[-1].entry_index > kept:
                record.configurations.pop()
            node = self._nodes[process.node_id]
            node.acknowledged_index = min(node.acknowledged_index, kept)
        for entry in log.slice(kept + 1, log.last_index):
            self._extend(record, entry)

    def _extend(self, record: _ProcessRecord, entry: Entry) -> None:
        last = record.entries[-1] if record.entries else None
        _require(
            last is None or entry.time_ms >= last.time_ms,
            "I9",
            f"log time decreases at entry {entry.index}",
        )
        chain = _chain(record.prefix_hashes[-1] if record.prefix_hashes else 0, entry)
        known = self._prefixes.setdefault((entry.index, entry.term), chain)
        _require(
            known == chain, "I4", f"two logs differ before entry {entry.index} in term {entry.term}"
        )
        record.entries.append(entry)
        record.prefix_hashes.append(chain)
        if entry.kind is EntryKind.CONFIG:
            before, place = (
                record.configurations[-1],
                _LoggedConfiguration(entry.index, decode(entry.data)),
            )
            _require(
                _follows(before.configuration, place.configuration),
                "I10",
                f"{place} follows {before}: their quorums may not intersect",
            )
            record.configurations.append(place)

    def _commit_advanced(self, process: Process, record: _ProcessRecord) -> None:
        commit = process.node.raft.log.commit_index
        known = len(self.committed)
        _require(
            not known or record.prefix_hashes[known - 1] == self._chains[known - 1],
            "I6",
            f"node {process.node_id} committed a different entry {known}",
        )
        holders = [
            node
            for node, node_record in self._nodes.items()
            if node_record.durable[commit - 1 : commit] == [self._entry_id(record, commit)]
        ]
        # A configuration is in effect as soon as it is appended, so the leader may have used this
        # entry's configuration or any later one to commit it.
        first = max(
            place
            for place, configuration in enumerate(record.configurations)
            if configuration.entry_index <= commit
        )
        enough = any(
            has_majority(configuration.voter_sets, holders)
            for configuration in record.configurations[first:]
        )
        _require(
            enough,
            "I7",
            f"entry {commit} is committed, but durable only on {holders}",
        )
        for index in range(known + 1, commit + 1):
            entry = record.entries[index - 1]
            self.committed.append(entry)
            if entry.kind is EntryKind.CONFIG:
                self._configurations.append(_LoggedConfiguration(index, decode(entry.data)))
            self._chains.append(record.prefix_hashes[index - 1])
            self._committed_in.append(process.node.raft.term)
            before = self.model.steps
            replies = self.model.apply_entry(
                entry.time_ms, entry.data if entry.kind is EntryKind.BATCH else b""
            )
            self._steps.append(self.model.steps - before)
            self._replies.append([msgspec.msgpack.encode(reply) for reply in replies])
            _require(
                not self.model.overtaking_commands,
                "I21",
                f"a command overtakes a waiting reserve: {self.model.overtaking_commands}",
            )

    @staticmethod
    def _entry_id(record: _ProcessRecord, index: int) -> tuple[int, int]:
        return record.entries[index - 1].term, record.prefix_hashes[index - 1]

    def _check_leader(self, process: Process, record: _ProcessRecord) -> None:
        raft = process.node.raft
        if record.leader_since is None or record.leader_since[0] != raft.term:
            other = self._leaders.setdefault(raft.term, process.node_id)
            _require(
                other == process.node_id,
                "I1",
                f"nodes {other} and {process.node_id} are both leader in term {raft.term}",
            )
            self._check_votes(process.node_id, raft.term, record.configurations[-1].voter_sets)
            self._check_clock(process)
            record.leader_since = (raft.term, raft.tick_count)
            # Consider only entries that were committed in earlier terms: a resumed node may still
            # win an election for an old term.
            known = max(
                (index for index, term in enumerate(self._committed_in, 1) if term < raft.term),
                default=0,
            )
            _require(
                not known
                or record.prefix_hashes[known - 1 : known] == self._chains[known - 1 : known],
                "I5",
                f"node {process.node_id} is leader without committed entry {known}",
            )
        node, configurations = process.node_id, record.configurations
        if len(configurations) > 1 and configurations[-2].entry_index > len(self.committed):
            uncommitted = [
                place.entry_index
                for place in configurations
                if place.entry_index > len(self.committed)
            ]
            raise Violation(f"I10: leader {node} has uncommitted configurations {uncommitted}")
        for peer, progress in raft.progress.items():
            match = (raft.term, progress.incarnation, progress.match_index)
            before = record.matches.get(peer)
            if match != before:
                record.matches[peer] = match
                if before is not None and match[2] < before[2] and match[:2] == before[:2]:
                    raise Violation(
                        f"R12: node {node}: match index for peer {peer} decreased "
                        f"from {before[2]} to {match[2]}"
                    )
            if match[2] >= progress.next_index:
                raise Violation(
                    f"R12: node {node}: next index for peer {peer} is {progress.next_index}, "
                    f"not above match index {match[2]}"
                )
        now = (raft.term, raft.tick_count, configurations[-1].entry_index)
        if record.checked_majority != now:
            record.checked_majority = now
            self._check_majority(process, record, record.leader_since[1])

    def _check_majority(
        self, process: Process, record: _ProcessRecord, leader_since_tick: int
    ) -> None:
        """Check that a leader steps down if it loses its quorum (R7) or its disk stalls (R34)."""
        raft, node = process.node.raft, process.node_id
        index = record.configurations[-1].entry_index
        # New voters get a full timeout, starting when their configuration is appended.
        if record.configured[0] != index:
            record.configured = (index, raft.tick_count)
        longest_ticks = 3 * min(raft.election_ticks, self._max_election_ticks)
        active = {node}
        for peer, progress in raft.progress.items():
            last_tick = (
                progress.last_active_tick
                if progress.last_active_tick is not None
                else leader_since_tick
            )
            if raft.tick_count - max(last_tick, record.configured[1]) <= longest_ticks:
                active.add(peer)
        voter_sets = record.configurations[-1].voter_sets
        if not has_majority(voter_sets, active):
            raise Violation(
                f"R7: node {node} is still leader after three election timeouts with no majority"
            )
        if process.unfinished and voter_sets != [(node,)]:
            stalled = raft.tick_count - max(process.unfinished[0], leader_since_tick)
            if stalled > longest_ticks:
                raise Violation(f"R34: node {node} is still leader, but its disk is stalled")

    def _check_votes(self, leader: int, term: int, voter_sets: list[tuple[int, ...]]) -> None:
        """Check that a leader's votes guarantee that it has all committed entries (I5).

        This requires either a majority of votes from nodes with intact logs, or enough votes that
        every committed entry is certain to be on at least one of those nodes.
        """
        if voter_sets == [(leader,)]:
            return
        uncertain = self._grants.get((term, leader), {})
        for voters in voter_sets:
            granted = [voter for voter in voters if voter in uncertain]
            sound = sum(not uncertain[voter] for voter in granted)
            majority = len(voters) // 2 + 1
            enough = sound >= majority or len(granted) >= len(voters) - majority + 2
            _require(
                enough,
                "I5",
                f"node {leader} is leader in term {term} with {sound} full votes and "
                f"{len(granted) - sound} uncertain votes",
            )

    def _check_clock(self, process: Process) -> None:
        """Check that log time is continuous across an election if any voter had an estimate.

        The new leader must not be ahead of every earlier leader or behind every voter's estimate.
        `log_time.py` covers elections with no estimates.
        """
        node, raft, now_us = process.node_id, process.node.raft, process.world.scheduler.now_us
        clock_ms = raft.clock_ms() or 0
        votes = self._records[process].votes
        estimates = [
            self._log_time_estimates[raft.term, node, voter]
            for term, voter in votes
            if term == raft.term
        ]
        known = [estimate for estimate in estimates if estimate is not None]
        at_ms, at_us = self._clock
        furthest_ms = at_ms + (now_us - at_us) * _FASTEST_CLOCK / 1_000
        if known:
            ahead_ms = round(clock_ms - furthest_ms)
            _require(
                ahead_ms <= _CLOCK_SLACK_MS,
                "I22",
                f"node {node} starts with log time {ahead_ms} ms ahead of all earlier leaders",
            )
        if known and len(known) == len(estimates):
            behind_ms = min(known) - clock_ms
            _require(
                behind_ms <= _CLOCK_SLACK_MS,
                "I22",
                f"node {node} starts with log time {behind_ms} ms behind all its voters",
            )
        if clock_ms > furthest_ms:
            self._clock = (clock_ms, now_us)

    # -- messages and durable state -----------------------------------------------------------

    def leaving(self, process: Process, to: int, message: PeerMessage) -> None:
        """Check that an outgoing message acknowledges only durable state (I8)."""
        node = self._nodes[process.node_id]
        if isinstance(message, AppendEntriesReply | Forward):
            self._check_incarnation(process.node_id, message.incarnation)
        if type(message) is AppendEntriesReply:
            if message.success and message.index:
                record = self._records[process]
                if message.term < process.node.raft.term:
                    # The entries that this message acknowledges may have been replaced since it was
                    # created.
                    _require(
                        len(node.durable) >= message.index,
                        "I8",
                        f"node {process.node_id} acknowledges entry {message.index} too early",
                    )
                elif len(record.prefix_hashes) >= message.index:
                    place = self._entry_id(record, message.index)
                    _require(
                        node.durable[message.index - 1 : message.index] == [place],
                        "I8",
                        f"node {process.node_id} acknowledges non-durable entry {message.index}",
                    )
                    self._acknowledgements += 1
                    if self._acknowledgements % _DISK_CHECK_INTERVAL == 0:
                        self._check_log_file(process, message.index)
            _require(
                node.durable_term >= message.term or not message.success,
                "I8",
                f"node {process.node_id} acknowledges an entry in a term that is not durable",
            )
        elif type(message) is RequestVote:
            self._check_vote(
                process.node_id, message.term, process.node_id, process.node.raft.uncertain
            )
        elif type(message) is RequestVoteReply and message.granted:
            self._check_vote(process.node_id, message.term, to, process.node.raft.uncertain)
            # Use the estimate in the message: the node's own estimate may have advanced while the
            # vote was being written to disk.
            self._log_time_estimates[message.term, to, process.node_id] = message.clock_ms

    def _check_incarnation(self, node: int, incarnation: int) -> None:
        """Check that an incarnation is durable before any message contains it.

        Otherwise the next process could reuse the number.
        """
        node_record = self._nodes[node]
        if incarnation <= node_record.incarnation:
            return
        found = VoteFile(self._disks[node].after_power_loss(), f"data/{node}").read()
        known = found.incarnation if found is not None else 0
        _require(
            known >= incarnation,
            "I8",
            f"node {node} uses incarnation {incarnation}, but {known} is on disk",
        )
        node_record.incarnation = incarnation

    def _check_vote(self, voter: int, term: int, candidate: int, uncertain: bool) -> None:
        node = self._nodes[voter]
        self._grants.setdefault((term, candidate), {})[voter] = uncertain
        _require(
            node.voted.setdefault(term, candidate) == candidate,
            "I2",
            f"node {voter} voted for two nodes in term {term}",
        )
        self._check_vote_file(voter, term, candidate)
        # A later durable term also suffices, because it prevents another vote in this term.
        durable = node.durable_vote == (term, candidate) or node.durable_term > term
        _require(
            durable,
            "I8",
            f"node {voter} voted for node {candidate} in term {term} before the vote is durable",
        )

    def _check_vote_file(self, voter: int, term: int, candidate: int) -> None:
        """Inspect the simulated disk to verify that a vote would survive a power failure."""
        found = VoteFile(self._disks[voter].after_power_loss(), f"data/{voter}").read()
        remaining = (found.term, found.voted_for) if found is not None else (0, 0)
        holds = remaining == (term, candidate) or remaining[0] > term
        _require(
            holds,
            "I8",
            f"node {voter} voted for node {candidate} in term {term}, "
            f"but its vote file contains {remaining}",
        )

    def _check_log_file(self, process: Process, index: int) -> None:
        node, record = process.node_id, self._records[process]
        disk, directory = self._disks[node].after_power_loss(), f"data/{node}"
        identity = VoteFile(disk, directory).read() or Identity()
        base = NO_BASE
        for snapshot in find_snapshots(disk, directory, verify=False):
            if snapshot.meta is None:
                raise Violation(f"I8: node {node} has an unreadable snapshot: {snapshot.problem}")
            base = snapshot.meta.base
        try:
            log = SegmentedLog(disk, f"{directory}/log", bytes)
            remaining = recover_log(disk, directory, identity, base, log)
        except CorruptionError as error:
            raise Violation(
                f"I8: node {node} acknowledges entry {index}, "
                f"but could not start after a power failure: {error}"
            ) from None
        place = index - remaining.base.index - 1
        is_durable = place < 0 or (
            remaining.contains_base
            and remaining.entries[place : place + 1] == record.entries[index - 1 : index]
        )
        _require(
            is_durable,
            "I8",
            f"node {node} acknowledges entry {index}, "
            f"but only {remaining.last_index} entries are on disk",
        )

    def durable(self, node_id: int, persist: Persist) -> None:
        node = self._nodes[node_id]
        if persist.hard_state is not None:
            state = persist.hard_state
            _require(
                state.term >= node.durable_term,
                "I9",
                f"node {node_id} reverts to term {state.term}",
            )
            node.durable_term = state.term
            node.durable_vote = (state.term, state.voted_for)
        if persist.entries:
            first = persist.entries[0].index
            del node.durable[first - 1 :]
            before = node.durable[-1][1] if node.durable else 0
            for entry in persist.entries:
                before = _chain(before, entry)
                node.durable.append((entry.term, before))

    # -- applied entries ----------------------------------------------------------------------

    def _watch_apply(self, process: Process) -> None:
        machine = process.node.machine
        apply: Callable[[int, int, bytes], Effects] = machine.apply
        record = self._records[process]

        def checked(index: int, time_ms: int, data: bytes) -> Effects:
            self.stepped(process)
            _require(
                index == record.applied + 1,
                "I6",
                f"node {process.node_id} applies entry {index} after {record.applied}",
            )
            _require(
                index <= len(self.committed)
                and record.prefix_hashes[index - 1] == self._chains[index - 1],
                "I6",
                f"node {process.node_id} applies an uncommitted version of entry {index}",
            )
            record.applied = index
            steps = machine.steps
            effects = apply(index, time_ms, data)
            steps = machine.steps - steps
            max_steps = (
                self.costs.entry
                + _MAX_OPERATION_COMMANDS * self.costs.command
                + _MAX_OPERATION_TUBES * self.costs.tube
            )
            if steps > max_steps:
                extra_steps = self._steps_beyond_budget(decode_payload(data) if data else None)
                record.request_steps += extra_steps
                max_steps += extra_steps
            _require(
                machine.level < 2 or steps <= max_steps,
                "cost",
                f"entry {index} takes {steps} steps on node {process.node_id}",
            )
            wanted_steps = self._steps[index - 1]
            _require(
                steps == wanted_steps,
                "cost",
                f"entry {index} counts {steps} steps on node {process.node_id}, not {wanted_steps}",
            )
            replies = [msgspec.msgpack.encode(reply) for reply in effects.answers]
            if replies != self._replies[index - 1]:
                ours = [msgspec.msgpack.decode(reply) for reply in replies]
                expected = [msgspec.msgpack.decode(reply) for reply in self._replies[index - 1]]
                raise Violation(
                    f"I20: the replies to entry {index} on node {process.node_id} are {ours}, "
                    f"not {expected}"
                )
            return effects

        machine.apply = checked  # type: ignore[method-assign]

    def _steps_beyond_budget(self, payload: Payload | None) -> int:
        """Return the number of steps by which an entry may exceed its budget.

        An expensive request gets a batch to itself and may exceed the budget. In addition, each put
        into a full tube can evict a job, which can in turn evict one from the dead letter tube.
        """
        if not isinstance(payload, Batch):
            return 0
        requested = [
            command.what for command in payload.commands if isinstance(command, SessionRequest)
        ]
        alone = (
            self.costs.operation_cost(requested[0])
            if len(payload.commands) == len(requested) == 1
            else 0
        )
        puts = sum(isinstance(command, Put | PutUnique) for command in payload.commands)
        puts += sum(
            len(command.jobs) * (1 + len(getattr(command, "copy_to", ())))
            for command in [*payload.commands, *requested]
            if isinstance(command, PutMany | operations.Put)
        )
        return alone + 2 * puts * self.costs.died

    def _watch_snapshots(self, process: Process) -> None:
        """Check that all snapshots restore the state from which they were taken (I11)."""
        compaction, raft, node, record = (
            process.node.compaction,
            process.node.raft,
            process.node_id,
            self._records[process],
        )
        take, replace, installed = compaction.take, compaction.replace_state, raft.installed

        def checked_take(machine: StateMachine, is_due: bool) -> None:
            digest = machine.digest()
            _require(
                self._digests.setdefault(machine.applied_index, digest) == digest,
                "I12",
                f"node {node} takes a snapshot of a different state",
            )
            process.world.count_event("(snapshot written)")
            take(machine, is_due)

        def checked_installed(snapshot: Snapshot, base: Base, configuration: Configuration) -> None:
            _require(
                base.index > record.commit,
                "R29",
                f"node {node} installs snapshot {base.index}, but has committed {record.commit}",
            )
            kept = (
                record.prefix_hashes[base.index - 1 : base.index]
                == self._chains[base.index - 1 : base.index]
            )
            _require(
                not kept,
                "R29",
                f"node {node} discards a log that matches snapshot {base.index}",
            )
            installed(snapshot, base, configuration)
            self._init_from_snapshot(record, node, base)
            self._nodes[node].durable = [
                (entry.term, chain)
                for entry, chain in zip(record.entries, record.prefix_hashes, strict=True)
            ]
            self._nodes[node].acknowledged_index = base.index
            process.world.count_event("(snapshot of the leader installed)")

        def checked_replace(machine: StateMachine) -> None:
            replace(machine)
            self._watch_apply(process)
            self._compare_restored(process)

        compaction.take = checked_take  # type: ignore[method-assign]
        compaction.replace_state = checked_replace
        raft.installed = checked_installed  # type: ignore[method-assign]

    def _compare_restored(self, process: Process) -> None:
        machine = process.node.machine
        digest = self._digests.get(machine.applied_index)
        _require(
            machine.digest() == digest,
            "I11",
            f"node {process.node_id} restores a different state at entry {machine.applied_index}",
        )

    def _watch_step(self, process: Process) -> None:
        """Check that a node with an active leader ignores candidates (R5)."""
        raft = process.node.raft
        step: Callable[[int, Message], None] = raft.step

        def checked(sender: int, message: Message) -> None:
            if (
                type(message) is RequestVoteReply and message.granted and not raft.is_leader
            ):  # ignore votes that arrive after the election
                self._records[process].votes.add((message.term, sender))
            if type(message) is AppendEntriesReply:
                step(sender, message)
                progress = raft.progress.get(sender)
                active = (
                    progress is None
                    or message.term < raft.term
                    or progress.incarnation >= message.incarnation
                )
                _require(
                    active,
                    "R12",
                    f"node {process.node_id} does not detect the restart of node {sender}",
                )
                return
            if type(message) not in (PreVote, RequestVote) or (
                type(message) is RequestVote and message.transfer
            ):
                step(sender, message)
                return
            has_active_leader = raft.has_active_leader and raft.leader != sender
            term, waiting = raft.term, len(raft.output.send_now)
            step(sender, message)
            last = raft.output.send_now[waiting:]
            granted = (
                bool(last)
                and last[0][0] == sender
                and isinstance(last[0][1], PreVoteReply)
                and last[0][1].granted
            )
            _require(
                not has_active_leader
                or (raft.term == term and not (type(message) is PreVote and granted)),
                "R5",
                f"node {process.node_id} follows active leader {raft.leader}, "
                f"but reacts to candidate {sender}",
            )

        raft.step = checked  # type: ignore[method-assign]

    # -- clients ------------------------------------------------------------------------------

    def answered(self, index: int, is_read: bool, known_at_request: int) -> None:
        """Check the index of a reply to a client.

        `known_at_request` is the highest acknowledged index at the time of the request.
        """
        if is_read:
            self._reads += 1
            _require(
                index >= known_at_request,
                "I13",
                f"a read at {index} misses entry {known_at_request}, acknowledged earlier",
            )
        else:
            _require(
                index <= len(self.committed),
                "I14",
                f"entry {index} is acknowledged but not committed",
            )
            self.acknowledged = max(self.acknowledged, index)

    def backed_up(self, index: int, data: bytes) -> None:
        """Check that a backup is complete and contains the state at its index (I11)."""
        disk = Disk(512)
        disk.open("backup").write(0, data)
        reader = SnapshotReader(disk, "backup")
        machine = load(reader.pieces(), max(process.node.config.level for process in self._records))
        known = self._digests.get(index)
        holds = reader.meta.index == machine.applied_index == index and known in (
            None,
            machine.digest(),
        )
        _require(holds, "I11", f"a backup of entry {index} contains a different state")

    # -- complete states ----------------------------------------------------------------------

    def compare_states(self) -> None:
        """Check that nodes with the same applied index have the same state (I12).

        Nodes that have applied all committed entries must also match the model (I17 to I24).
        """
        digests: dict[int, tuple[str, int]] = {}
        model: list[Description] = []
        for process in self._records:
            if not process.alive:
                continue
            machine = process.node.machine
            digest = machine.digest()
            other = digests.setdefault(machine.applied_index, (digest, process.node_id))
            _require(
                other[0] == digest,
                "I12",
                f"nodes {other[1]} and {process.node_id} have different states "
                f"at entry {machine.applied_index}",
            )
            if machine.applied_index == len(self.committed):
                model = model or describe_model(self.model)
                self._compare_with_model(machine, model, process.node_id)
        self._compare_job_events()

    def _compare_job_events(self) -> None:
        """Check that all nodes have stored the same job events (I12).

        This lets a client resume its event stream on another node.
        """
        alive = [process for process in self._records if process.alive]
        if not alive:
            return
        last = min(process.node.machine.applied_index for process in alive)
        first = max(process.node.job_events.known_from for process in alive)
        events = [
            [
                recent[place]
                for place in range(recent.after((first, 0)), recent.after((last + 1, 0)))
            ]
            for recent in (process.node.job_events for process in alive)
        ]
        for process, own in zip(alive, events, strict=True):
            node, other = process.node_id, alive[0].node_id
            _require(
                own == events[0],
                "I12",
                f"nodes {other} and {node} have different job events for entries {first} to {last}",
            )

    @staticmethod
    def _compare_with_model(machine: StateMachine, model: list[Description], node: int) -> None:
        for machine_part, model_part in zip(describe_machine(machine), model, strict=True):
            if machine_part != model_part:
                difference_at, own, expected = difference(machine_part, model_part)
                raise Violation(
                    f"I17 to I24: node {node} at entry {machine.applied_index} has "
                    f"{difference_at} {own}, not {expected}"
                )
