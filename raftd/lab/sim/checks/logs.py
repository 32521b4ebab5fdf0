"""Checks on appended, truncated and committed entries."""

import msgspec

from raftd.lab.sim.checks.records import (
    LoggedConfiguration,
    ProcessRecord,
    RunRecord,
    extend_hash,
    require,
)
from raftd.lab.sim.environment.process import Process
from raftd.raft.membership import decode
from raftd.raft.messages import (
    Configuration,
    Entry,
    EntryKind,
)
from raftd.raft.quorum import has_majority
from raftd.raft.ready import Base


def _is_valid_transition(before: Configuration, after: Configuration) -> bool:
    """Return whether `after` may follow `before`: their quorums must always intersect (I10)."""
    if before.outgoing:
        return after.voters == before.voters and not after.outgoing
    return after.outgoing == before.voters or (after.voters == before.voters and not after.outgoing)


def init_from_snapshot(run: RunRecord, record: ProcessRecord, node: int, base: Base) -> None:
    """Initialize a process's record from its snapshot, which must be committed."""
    index = base.index
    if not index:
        record.configurations = run.configurations[:1]
        return
    known = run.committed.get(index)
    require(
        known is not None and known.term == base.term,
        "I14",
        f"node {node} has a snapshot of uncommitted entry {index} from term {base.term}",
    )
    record.entries = run.committed.copy_up_to(index)
    record.prefix_hashes = run.committed_hashes.copy_up_to(index)
    record.configurations = [logged for logged in run.configurations if logged.entry_index <= index]
    record.applied_index = record.commit_index = index


def log_changed(run: RunRecord, process: Process, record: ProcessRecord) -> None:
    """Check a truncation or an append, and update the recorded log."""
    log = process.node.raft.log
    kept = min(record.entries.last_index, log.last_index)
    while kept > log.evicted_index and log.entry(kept) is not record.entries[kept]:
        kept -= 1
    if kept < record.entries.last_index:
        raft = process.node.raft
        require(
            not (
                raft.is_leader
                and record.leader_since is not None
                and record.leader_since[0] == raft.term
            ),
            "I3",
            f"node {process.node_id} removed an entry from its own term as leader",
        )
        require(
            kept >= record.commit_index,
            "I14",
            f"node {process.node_id} removed committed entries after index {kept}",
        )
        record.entries.truncate(kept)
        record.prefix_hashes.truncate(kept)
        while record.configurations[-1].entry_index > kept:
            record.configurations.pop()
        node = run.nodes[process.node_id]
        node.acknowledged_index = min(node.acknowledged_index, kept)
    for entry in log.slice(kept + 1, log.last_index):
        entry_appended(run, record, entry)


def entry_appended(run: RunRecord, record: ProcessRecord, entry: Entry) -> None:
    """Check a new entry against its predecessor and against the logs of other nodes."""
    require(
        entry.time_ms >= record.entries.last.time_ms,
        "I9",
        f"log time decreased at entry {entry.index}",
    )
    prefix_hash = extend_hash(record.prefix_hashes.last, entry)
    known = run.hashes_by_position.setdefault((entry.index, entry.term), prefix_hash)
    require(
        known == prefix_hash,
        "I4",
        f"two logs differ before entry {entry.index} in term {entry.term}",
    )
    record.entries.append(entry)
    record.prefix_hashes.append(prefix_hash)
    if entry.kind is EntryKind.CONFIG:
        before = record.configurations[-1]
        logged = LoggedConfiguration(entry.index, decode(entry.data))
        require(
            _is_valid_transition(before.configuration, logged.configuration),
            "I10",
            f"configuration {logged} follows {before}: their quorums may not intersect",
        )
        record.configurations.append(logged)


def commit_advanced(run: RunRecord, process: Process, record: ProcessRecord) -> None:
    """Check that newly committed entries are durable on a quorum, and apply them to the model."""
    commit = process.node.raft.log.commit_index
    known = run.committed.last_index
    require(
        record.prefix_hashes[known] == run.committed_hashes[known],
        "I6",
        f"node {process.node_id} committed a conflicting entry at index {known}",
    )
    replicas = [
        node
        for node, node_record in run.nodes.items()
        if node_record.durable.get(commit) == record.entry_id(commit)
    ]
    # A configuration is in effect as soon as it is appended, so the leader may have used this
    # entry's configuration or any later one to commit it.
    first = max(
        position
        for position, configuration in enumerate(record.configurations)
        if configuration.entry_index <= commit
    )
    has_quorum = any(
        has_majority(configuration.voter_sets, replicas)
        for configuration in record.configurations[first:]
    )
    require(
        has_quorum,
        "I7",
        f"entry {commit} is committed, but durable only on nodes {replicas}",
    )
    for index in range(known + 1, commit + 1):
        entry = record.entries[index]
        run.committed.append(entry)
        if entry.kind is EntryKind.CONFIG:
            run.configurations.append(LoggedConfiguration(index, decode(entry.data)))
        run.committed_hashes.append(record.prefix_hashes[index])
        run.commit_terms.append(process.node.raft.term)
        before = run.model.work_units
        replies = run.model.apply_entry(
            entry.time_ms, entry.data if entry.kind is EntryKind.BATCH else b""
        )
        run.expected_units.append(run.model.work_units - before)
        run.expected_users.append({name: dict(user) for name, user in run.model.users.items()})
        run.expected_replies.append([msgspec.msgpack.encode(reply) for reply in replies])
        require(
            not run.model.commands_during_reserve,
            "I21",
            f"a command overtook a waiting reserve: {run.model.commands_during_reserve}",
        )
