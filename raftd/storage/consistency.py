"""Consistency checks between the files of a data directory. They do not change any file."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.common.note import Note
from raftd.errors import ADVICE, CorruptionError
from raftd.raft.membership import Membership
from raftd.raft.messages import Configuration, Entry
from raftd.raft.ready import Base
from raftd.storage.filesystem import FileSystem
from raftd.storage.log import RecoveredLog, SegmentedLog, Tail
from raftd.storage.log_damage import Damage
from raftd.storage.snapshots import Meta
from raftd.storage.vote import Identity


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
