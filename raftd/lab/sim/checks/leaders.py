"""Checks on elections and leaders."""

from collections.abc import Callable

from raftd.common.limits import TICK_MS
from raftd.lab.sim.checks.records import (
    ProcessRecord,
    RunRecord,
    Violation,
    require,
)
from raftd.lab.sim.environment.process import Process
from raftd.protocol.schema.levels import MIN_LEVEL
from raftd.raft.messages import (
    AppendEntriesReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
)
from raftd.raft.quorum import has_majority
from raftd.raft.ready import Role

#: Maximum relative rate of a monotonic clock, and the tolerance for rounding in milliseconds.
_MAX_CLOCK_RATE = 1.02
_CLOCK_SLACK_MS = 500


def check_leader(run: RunRecord, process: Process, record: ProcessRecord) -> None:
    """Check a leader's election, configurations and replication progress."""
    raft = process.node.raft
    if record.leader_since is None or record.leader_since[0] != raft.term:
        other = run.leaders.setdefault(raft.term, process.node_id)
        require(
            other == process.node_id,
            "I1",
            f"nodes {other} and {process.node_id} are both leader in term {raft.term}",
        )
        _check_votes(run, process.node_id, raft.term, record.configurations[-1].voter_sets)
        _check_clock(run, process)
        record.leader_since = (raft.term, raft.tick_count)
        # Consider only entries that were committed in earlier terms: a resumed node may still
        # win an election for an old term.
        terms = enumerate(run.commit_terms, run.commit_terms.first_index)
        known = max(index for index, term in terms if term < raft.term)
        require(
            record.prefix_hashes.get(known) == run.committed_hashes[known],
            "I5",
            f"node {process.node_id} is leader, but its log lacks committed entry {known}",
        )
    node, configurations = process.node_id, record.configurations
    if len(configurations) > 1 and configurations[-2].entry_index > run.committed.last_index:
        uncommitted = [
            logged.entry_index
            for logged in configurations
            if logged.entry_index > run.committed.last_index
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
    if record.last_majority_check != now:
        record.last_majority_check = now
        ahead_ms = raft.log.last_time_ms - (raft.clock_ms() or 0)
        require(ahead_ms <= 0, "I22", f"leader {node} has a time stamp ahead of its log time")
        _check_majority(run, process, record, record.leader_since[1])
        _check_reports(process, record, record.leader_since[1])


def _check_reports(process: Process, record: ProcessRecord, leader_since_tick: int) -> None:
    """Check that a leader that can append entries reports the nodes that do not reply (I62)."""
    raft, machine = process.node.raft, process.node.machine
    is_able = (
        machine.level >= MIN_LEVEL
        and machine.applied_index == raft.log.last_index
        and not (raft.room.is_limited or raft.diverged_index or raft.leadership.transfer_target)
    )
    for peer, progress in raft.progress.items():
        gateway, report = machine.gateways.get(peer), machine.unreachable.get(peer)
        silent_ticks = raft.tick_count - (progress.last_active_tick or leader_since_tick)
        is_due = gateway is not None and gateway.clients and silent_ticks > raft.election_ticks
        if is_able and is_due and not (report and report.since_ms):
            late_ticks = raft.tick_count - record.unreported.setdefault(peer, raft.tick_count)
            text = f"leader {process.node_id} has not reported that node {peer} is unreachable"
            require(late_ticks <= raft.election_ticks, "I62", text)
        else:
            record.unreported.pop(peer, None)


def _check_majority(
    run: RunRecord, process: Process, record: ProcessRecord, leader_since_tick: int
) -> None:
    """Check that a leader steps down if it loses its quorum (R7) or its disk stalls (R34)."""
    raft, node = process.node.raft, process.node_id
    index = record.configurations[-1].entry_index
    # New voters get a full timeout, starting when their configuration is appended.
    if record.configured_at[0] != index:
        record.configured_at = (index, raft.tick_count)
    max_ticks = 3 * min(raft.election_ticks, run.max_election_ticks)
    active = {node}
    for peer, progress in raft.progress.items():
        last_tick = (
            progress.last_active_tick
            if progress.last_active_tick is not None
            else leader_since_tick
        )
        if raft.tick_count - max(last_tick, record.configured_at[1]) <= max_ticks:
            active.add(peer)
    voter_sets = record.configurations[-1].voter_sets
    if not has_majority(voter_sets, active):
        raise Violation(
            f"R7: node {node} is still leader after three election timeouts with no majority"
        )
    term, unstored_index, since_tick = record.outpaced
    is_outpaced = term == raft.term and unstored_index > raft.log.durable_index and raft.peers
    if is_outpaced and raft.tick_count - since_tick > max_ticks:
        raise Violation(f"R34: node {node} is still leader, but its disk is stalled")


def _record_fast_follower(process: Process, record: ProcessRecord) -> None:
    """Record that a voter has stored the leader's oldest pending entry, if it did so promptly."""
    raft = process.node.raft
    index = raft.log.durable_index + 1
    age_ms = (raft.clock_ms() or 0) - raft.log.entry(index).time_ms
    is_prompt = age_ms <= raft.config.election_ticks * TICK_MS // 4
    if is_prompt and record.outpaced[:2] != (raft.term, index):
        record.outpaced = (raft.term, index, raft.tick_count)


def _check_votes(run: RunRecord, leader: int, term: int, voter_sets: list[tuple[int, ...]]) -> None:
    """Check that a leader's votes guarantee that it has all committed entries (I5).

    This requires either votes from a majority of nodes, all with intact logs, or votes from enough
    nodes that every possible majority includes at least two of them.
    """
    if voter_sets == [(leader,)]:
        return
    uncertain = run.votes.get((term, leader), {})
    for voters in voter_sets:
        granted = [voter for voter in voters if voter in uncertain]
        certain = sum(not uncertain[voter] for voter in granted)
        majority = len(voters) // 2 + 1
        has_quorum = certain >= majority or len(granted) >= len(voters) - majority + 2
        require(
            has_quorum,
            "I5",
            f"node {leader} is leader in term {term} with {certain} full votes and "
            f"{len(granted) - certain} uncertain votes",
        )


def _check_clock(run: RunRecord, process: Process) -> None:
    """Check that log time is continuous across an election if any voter had an estimate.

    The new leader's log time must not exceed that of the most advanced earlier leader. If all
    voters sent an estimate, it must also be no earlier than the lowest estimate.
    `log_time.py` covers elections with no estimates.
    """
    node, raft, now_us = process.node_id, process.node.raft, process.world.scheduler.now_us
    clock_ms = raft.clock_ms() or 0
    votes = run.processes[process].votes
    estimates = [
        run.log_time_estimates[raft.term, node, voter] for term, voter in votes if term == raft.term
    ]
    known = [estimate for estimate in estimates if estimate is not None]
    at_ms, at_us = run.highest_log_time
    max_log_time_ms = at_ms + (now_us - at_us) * _MAX_CLOCK_RATE / 1_000
    if known:
        ahead_ms = round(clock_ms - max_log_time_ms)
        require(
            ahead_ms <= _CLOCK_SLACK_MS,
            "I22",
            f"log time of new leader {node} is {ahead_ms} ms ahead of all earlier leaders",
        )
    if known and len(known) == len(estimates):
        behind_ms = min(known) - clock_ms
        require(
            behind_ms <= _CLOCK_SLACK_MS,
            "I22",
            f"log time of new leader {node} is {behind_ms} ms behind all its voters",
        )
    if clock_ms > max_log_time_ms:
        run.highest_log_time = (clock_ms, now_us)


def watch_messages(run: RunRecord, process: Process) -> None:
    """Check that a node with an active leader ignores candidates (R5)."""
    raft = process.node.raft
    step: Callable[[int, Message], None] = raft.step

    def checked(sender: int, message: Message) -> None:
        # Ignore votes that arrive after the node has won the election.
        if type(message) is RequestVoteReply and message.granted and not raft.is_leader:
            run.processes[process].votes.add((message.term, sender))
        if type(message) is AppendEntriesReply:
            match_index = raft.progress[sender].match_index if sender in raft.progress else 0
            step(sender, message)
            progress = raft.progress.get(sender)
            known_index = max(match_index, raft.log.durable_index)
            if (
                progress is not None
                and progress.match_index > known_index
                and sender in raft.voters
            ):
                _record_fast_follower(process, run.processes[process])
            active = (
                progress is None
                or message.term < raft.term
                or progress.incarnation >= message.incarnation
            )
            require(
                active,
                "R12",
                f"leader {process.node_id} did not record the new incarnation of node {sender}",
            )
            return
        if type(message) not in (PreVote, RequestVote) or (
            type(message) is RequestVote and message.transfer
        ):
            step(sender, message)
            return
        has_active_leader = (
            raft.role is Role.FOLLOWER
            and raft.leader not in (0, sender)
            and raft.elapsed_ticks < raft.election_ticks
        )
        term, waiting = raft.term, len(raft.output.send_now)
        step(sender, message)
        last = raft.output.send_now[waiting:]
        granted = (
            bool(last)
            and last[0][0] == sender
            and isinstance(last[0][1], PreVoteReply)
            and last[0][1].granted
        )
        require(
            not has_active_leader
            or (raft.term == term and not (type(message) is PreVote and granted)),
            "R5",
            f"node {process.node_id} changed its term or granted a pre-vote for candidate "
            f"{sender} while leader {raft.leader} was active",
        )

    # Patch the instance, so that production code needs no hooks for the simulator.
    raft.step = checked  # type: ignore[method-assign]
