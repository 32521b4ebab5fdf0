"""Checks that nodes acknowledge only durable state, and recover it after a restart."""

from raftd.common.errors import CorruptionError
from raftd.common.limits import Limits
from raftd.lab.sim.checks.logs import entry_appended
from raftd.lab.sim.checks.records import (
    NodeRecord,
    ProcessRecord,
    RunRecord,
    Violation,
    extend_hash,
    require,
)
from raftd.lab.sim.environment.process import Process
from raftd.protocol.wire.peer import FileCheckRequest, Forward, PeerMessage
from raftd.raft.messages import (
    AppendEntriesReply,
    Entry,
    RequestVote,
    RequestVoteReply,
)
from raftd.raft.ready import Persist
from raftd.server.storage.consistency import recover_log
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.snapshots import find_newest
from raftd.server.storage.vote import Identity, VoteFile

#: Number of acknowledgements between disk checks, which are expensive.
_DISK_CHECK_INTERVAL = 50
#: Limits with which recovery keeps all entries in memory.
_WHOLE_LOG = Limits(log_memory_bytes=1 << 40)


def check_recovery(run: RunRecord, process: Process, record: ProcessRecord) -> None:
    """Check that a restarted node has recovered everything that it acknowledged.

    Entries may be missing only if the node reports an uncertain log tail.
    """
    node, opened = run.nodes[process.node_id], process.opened
    run.damaged_nodes.discard(process.node_id)
    require(
        opened.identity.term >= node.durable_term,
        "I9",
        f"node {process.node_id} has lost term {node.durable_term}",
    )
    evicted_index = process.node.raft.log.evicted_index
    if evicted_index > opened.base.index:
        for entry in _read_durable_entries(run, process.node_id)[1]:
            if entry.index <= evicted_index:
                entry_appended(run, record, entry)
    for entry in opened.entries:
        entry_appended(run, record, entry)
    voted = node.voted.get(opened.identity.term, 0)
    require(
        voted in (0, opened.identity.voted_for),
        "I2",
        f"node {process.node_id} has lost its vote for node {voted}",
    )
    incarnation = opened.identity.incarnation
    require(
        incarnation > node.incarnation,
        "I9",
        f"node {process.node_id} reused incarnation {incarnation}",
    )
    node.incarnation = incarnation
    if node.acknowledged_index:
        expected_hash = node.durable[node.acknowledged_index][1]
        # A snapshot at or after this index covers every committed entry up to the index.
        # Uncommitted entries may have been replaced.
        kept = (
            opened.base.index >= node.acknowledged_index
            or record.prefix_hashes.get(node.acknowledged_index) == expected_hash
        )
        if (
            not kept
            and opened.identity.uncertain
            and (node.uncertain_entry is None or node.uncertain_entry[0] <= node.acknowledged_index)
        ):
            node.uncertain_entry = (node.acknowledged_index, expected_hash)
        require(
            kept or opened.identity.uncertain,
            "I8",
            f"node {process.node_id} has lost acknowledged entry {node.acknowledged_index}",
        )
    node.durable = record.list_entry_ids()
    node.acknowledged_index = min(node.acknowledged_index, node.durable.last_index)
    node.durable_term = opened.identity.term
    node.durable_vote = (opened.identity.term, opened.identity.voted_for)


def check_recovered_tail(
    run: RunRecord, process: Process, node: NodeRecord, index: int, prefix_hash: int
) -> None:
    """If the entry that the node may have lost was committed, check that it is durable again."""
    node.uncertain_entry = None
    if run.committed_hashes.get(index) == prefix_hash:
        durable = node.durable.get(index)
        require(
            durable is not None and durable[1] == prefix_hash,
            "I7",
            f"node {process.node_id} has not recovered committed entry {index}",
        )


def check_message(run: RunRecord, process: Process, to: int, message: PeerMessage) -> None:
    """Check that an outgoing message acknowledges only durable state (I8)."""
    node = run.nodes[process.node_id]
    run.has_checked_files |= type(message) is FileCheckRequest
    if isinstance(message, AppendEntriesReply | Forward):
        _check_incarnation(run, process.node_id, message.incarnation)
    if type(message) is AppendEntriesReply:
        if message.success and message.index:
            record = run.processes[process]
            if message.term < process.node.raft.term:
                # The entries that this message acknowledges may have been replaced since it was
                # created.
                require(
                    node.durable.last_index >= message.index,
                    "I8",
                    f"node {process.node_id} acknowledged non-durable entry {message.index}",
                )
            elif record.prefix_hashes.last_index >= message.index:
                entry_id = record.entry_id(message.index)
                require(
                    node.durable.get(message.index) == entry_id,
                    "I8",
                    f"node {process.node_id} acknowledged non-durable entry {message.index}",
                )
                run.acknowledgements += 1
                if run.acknowledgements % _DISK_CHECK_INTERVAL == 0:
                    _check_log_file(run, process, message.index)
        require(
            node.durable_term >= message.term or not message.success,
            "I8",
            f"node {process.node_id} acknowledged an entry in a term that is not durable",
        )
    elif type(message) is RequestVote:
        _check_vote(
            run, process.node_id, message.term, process.node_id, process.node.raft.uncertain
        )
    elif type(message) is RequestVoteReply and message.granted:
        _check_vote(run, process.node_id, message.term, to, process.node.raft.uncertain)
        # Use the estimate in the message: the node's own estimate may have advanced while the
        # vote was being written to disk.
        run.log_time_estimates[message.term, to, process.node_id] = message.clock_ms


def _check_incarnation(run: RunRecord, node: int, incarnation: int) -> None:
    """Check that an incarnation is durable before any message contains it.

    Otherwise the next process could reuse the number.
    """
    node_record = run.nodes[node]
    if incarnation <= node_record.incarnation:
        return
    found = VoteFile(run.disks[node].after_power_loss(), f"data/{node}").read()
    known = found.incarnation if found is not None else 0
    require(
        known >= incarnation,
        "I8",
        f"node {node} used incarnation {incarnation}, but its vote file has incarnation {known}",
    )
    node_record.incarnation = incarnation


def _check_vote(run: RunRecord, voter: int, term: int, candidate: int, uncertain: bool) -> None:
    """Check that a vote is durable, and is the voter's only vote in its term."""
    node = run.nodes[voter]
    run.votes.setdefault((term, candidate), {})[voter] = uncertain
    require(
        node.voted.setdefault(term, candidate) == candidate,
        "I2",
        f"node {voter} voted for two nodes in term {term}",
    )
    _check_vote_file(run, voter, term, candidate)
    # A later durable term also suffices, because it prevents another vote in this term.
    durable = node.durable_vote == (term, candidate) or node.durable_term > term
    require(
        durable,
        "I8",
        f"node {voter} voted for node {candidate} in term {term} before the vote was durable",
    )


def _check_vote_file(run: RunRecord, voter: int, term: int, candidate: int) -> None:
    """Inspect the simulated disk to verify that a vote would survive a power failure."""
    found = VoteFile(run.disks[voter].after_power_loss(), f"data/{voter}").read()
    on_disk = (found.term, found.voted_for) if found is not None else (0, 0)
    is_valid = on_disk == (term, candidate) or on_disk[0] > term
    require(
        is_valid,
        "I8",
        f"node {voter} voted for node {candidate} in term {term}, "
        f"but its vote file contains {on_disk}",
    )


def _read_durable_entries(run: RunRecord, node: int) -> tuple[int, list[Entry]]:
    """Return the snapshot index and the later entries that would survive a power failure."""
    disk, directory = run.disks[node].after_power_loss(), f"data/{node}"
    identity = VoteFile(disk, directory).read() or Identity()
    try:
        snapshot = find_newest(disk, f"{directory}/snap")
        log = SegmentedLog(disk, f"{directory}/log", bytes, _WHOLE_LOG)
        on_disk = recover_log(disk, directory, identity, snapshot, log)
        return snapshot.base.index, list(on_disk.newest_entries) if on_disk.contains_base else []
    except CorruptionError as error:
        raise Violation(f"I8: node {node} could not start after a power failure: {error}") from None


def _check_log_file(run: RunRecord, process: Process, index: int) -> None:
    """Inspect the simulated disk to verify that an entry would survive a power failure."""
    node, record = process.node_id, run.processes[process]
    if node in run.damaged_nodes:
        return
    base_index, entries = _read_durable_entries(run, node)
    position = index - base_index - 1
    require(
        position < 0 or entries[position : position + 1] == [record.entries[index]],
        "I8",
        f"node {node} acknowledged entry {index}, "
        f"but only {base_index + len(entries)} entries are on disk",
    )


def write_completed(run: RunRecord, node_id: int, persist: Persist) -> None:
    """Record a write that storage has reported as durable."""
    node = run.nodes[node_id]
    if persist.hard_state is not None:
        state = persist.hard_state
        require(
            state.term >= node.durable_term,
            "I9",
            f"node {node_id} reverted to earlier term {state.term}",
        )
        node.durable_term = state.term
        node.durable_vote = (state.term, state.voted_for)
    if persist.entries:
        first = persist.entries[0].index
        node.durable.truncate(first - 1)
        before = node.durable.last[1]
        for entry in persist.entries:
            before = extend_hash(before, entry)
            node.durable.append((entry.term, before))
