"""Consistency checks between the files of a data directory. They do not change any file."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.common.note import Note
from raftd.errors import ADVICE, CorruptionError, Retired, StorageError
from raftd.raft.membership import Membership, format_nodes
from raftd.raft.messages import Configuration, Entry
from raftd.raft.ready import Base
from raftd.storage.filesystem import FileSystem
from raftd.storage.log import RecoveredLog, SegmentedLog, Tail
from raftd.storage.segment_format import Damage
from raftd.storage.snapshots import Meta
from raftd.storage.vote import Identity

#: The remedy for an outdated data directory, without automatic membership.
REPLACE_ADVICE = (
    "Attach the current disk, or replace this node with `raftd member replace` "
    "(see `raftd docs troubleshooting`)"
)


def check_owner(directory: str, found: Identity, expected: Identity) -> None:
    """Raise StorageError if the directory is retired, or belongs to another node or cluster."""
    if found.is_retired:
        raise Retired(
            f"{directory} is an outdated copy of the data of node {found.node}: the disk was "
            f"rolled back or cloned. Nothing was changed. {REPLACE_ADVICE}"
        )
    # Once the cluster is bootstrapped, its log defines the members, and the configuration file may
    # be outdated.
    if (found.node, found.cluster) == (expected.node, expected.cluster) and (
        found.cluster_id or found.voters == expected.voters
    ):
        return
    raise StorageError(
        f"{directory} belongs to node {found.node} of cluster {found.cluster!r} "
        f"with the nodes {format_nodes(found.voters)}, but the configuration is for "
        f"node {expected.node} of {expected.cluster!r} with {format_nodes(expected.voters)}. "
        "Nothing was changed. Use the original configuration or another data directory"
    )


def check_snapshot(directory: str, meta: Meta, identity: Identity) -> None:
    """Raise StorageError if the snapshot belongs to another cluster."""
    cluster_id = meta.configuration.cluster_id
    if meta.cluster != identity.cluster or identity.cluster_id not in (b"", cluster_id):
        raise StorageError(
            f"{directory}/snap contains a snapshot from another cluster "
            f"({meta.cluster!r}, {cluster_id.hex()}). Nothing was changed. "
            "Use the data directory of this node"
        )


def recover_log(
    fs: FileSystem, directory: str, identity: Identity, base: Base, log: SegmentedLog
) -> RecoveredLog:
    """Read the log and check that it is complete according to `identity`.

    Raises CorruptionError.
    """
    if identity.incarnation > 1 and not fs.exists(f"{directory}/log"):
        raise CorruptionError(f"{directory}/log is missing. Nothing was changed. {ADVICE}")
    if base.index < identity.snapshot_index:
        raise CorruptionError(
            f"{directory}/snap: the snapshot of entry {identity.snapshot_index} or later is "
            f"missing. Nothing was changed. {ADVICE}"
        )
    recovered = log.recover(identity.first_segment, base)
    if log.number < identity.segment:
        raise CorruptionError(
            f"{directory}/log: segment {identity.segment}, referenced by the vote file, is "
            f"missing. The last segment is {log.number}. Nothing was changed. {ADVICE}"
        )
    last_term = recovered.newest_entries[-1].term if recovered.newest_entries else base.term
    if last_term > identity.term:
        raise CorruptionError(
            f"{directory}: the vote file is stale: it has term {identity.term}, "
            f"and the log has entries of term {last_term}. Nothing was changed. {ADVICE}"
        )
    if recovered.first_index > base.index + 1:
        raise CorruptionError(
            f"{directory}/log: entries between the newest snapshot ({base.index}) and the log "
            f"({recovered.first_index}) are missing. Nothing was changed. {ADVICE}"
        )
    return recovered


def find_voters(identity: Identity, meta: Meta | None, entries: Sequence[Entry]) -> frozenset[int]:
    """Return the latest voters, including the old voters in a joint configuration."""
    configuration = meta.configuration if meta is not None else Configuration(b"", identity.voters)
    return Membership(configuration, 0, entries).voters


def describe_removed_tail(tail: Tail, copy_name: str, is_only_voter: bool) -> Note:
    """Return the log message for an unreadable log tail that has been removed."""
    if tail.damage is Damage.TORN:
        consequence = "A crash interrupted this write before it was acknowledged"
    elif is_only_voter:
        consequence = (
            "Any acknowledged jobs in the removed data are lost because no other node has a copy"
        )
    else:
        consequence = (
            "The removed entries may have been acknowledged. Until this node has caught up, "
            "candidates that depend on its vote need additional votes"
        )
    copy = f"and saved a copy as log/{copy_name}" if copy_name else "without room for a copy"
    return Note(
        f"removed the last {tail.size} bytes of log/{tail.name} ({tail.reason}) "
        f"{copy}. {consequence}",
        is_warning=tail.damage is not Damage.TORN,
    )
