"""Consistency checks between the files of a data directory. They do not change any file."""

from collections.abc import Sequence

from raftd.common.errors import ADVICE, CorruptionError
from raftd.common.note import Note
from raftd.raft.membership import Membership
from raftd.raft.messages import Configuration, Entry
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.log_damage import Damage
from raftd.server.storage.recovered_log import RecoveredLog, Tail
from raftd.server.storage.snapshots import FoundSnapshot, Meta
from raftd.server.storage.vote import Identity

#: The explanation of a torn write. A cut after the recorded end of the log looks the same.
TORN_WRITE = (
    "This is normal after a crash: the write was not acknowledged, unless the disk has lost data "
    "that it had synced"
)
_REPLACE = "Replace this node (see `raftd docs members`). If no other node has its data,"
_SNAPSHOT_REMEDY = f"{_REPLACE} restore a backup"
_LOG_REMEDY = (
    f"{_REPLACE} keep the entries before the damage with "
    "`raftd recover --new-cluster --drop-damaged-jobs`"
)


def recover_log(
    fs: FileSystem,
    directory: str,
    identity: Identity,
    snapshot: FoundSnapshot,
    log: SegmentedLog,
    accepts_loss: bool = False,
) -> RecoveredLog:
    """Read the log, and check that it and `snapshot` are complete according to `identity`.

    Raises CorruptionError. With `accepts_loss`, the log may end at damage (`RecoveredLog.loss`).
    """
    if identity.incarnation > 1 and not fs.exists(f"{directory}/log") and not accepts_loss:
        raise CorruptionError(f"{directory}/log is missing. Nothing was changed. {ADVICE}")
    base = snapshot.base
    recovered = log.recover(identity.first_segment, base)
    if recovered.read_error is not None:  # R16: the zeros must not pass for the end
        if not accepts_loss:
            raise recovered.read_error
        recovered.add_damage(log.number, str(recovered.read_error))
    _check_end(directory, identity, log, recovered)
    # The log replaces a damaged or missing snapshot if it still has all of its entries.
    needed_index = max(identity.snapshot_index, snapshot.damaged_index)
    if base.index < needed_index and not (
        recovered.contains_base and recovered.last_index >= needed_index
    ):
        problem = f"{directory}/snap: the snapshot of entry {needed_index} or later is missing"
        if snapshot.damage is not None:
            problem = snapshot.damage.problem
        raise CorruptionError(problem, "Nothing was changed", _SNAPSHOT_REMEDY, ADVICE)
    if recovered.loss and not accepts_loss:
        raise CorruptionError(recovered.loss, "Nothing was changed", _LOG_REMEDY, ADVICE)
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


def _check_end(
    directory: str, identity: Identity, log: SegmentedLog, recovered: RecoveredLog
) -> None:
    """Add the damage to `recovered` that only the vote file reveals."""
    if log.number < identity.segment:
        problem = (
            f"{directory}/log: segment {identity.segment}, referenced by the vote file, is "
            f"missing. The last segment is {log.number}"
        )
        recovered.add_damage(identity.segment, problem)
    end, found = identity.log_end, log.end
    is_reached = (found.segment, found.offset) >= (end.segment, end.offset)
    if is_reached or end.segment < identity.first_segment:
        return
    problem = (
        f"{directory}/log: segment {end.segment} is cut short or damaged at its end: the entries "
        f"up to {end.index} had been synced to disk, but the last readable entry is {found.index}"
    )
    recovered.add_damage(end.segment, problem)
    recovered.tail = None
    if end.index <= recovered.base.index and not recovered.has_skipped_entries:
        recovered.loss, recovered.is_end_unknown = "", True
        log.number = max(log.number, identity.segment)  # the numbers of lost segments stay used


def describe_unknown_end(recovered: RecoveredLog) -> str:
    """Return the description of a log whose end is unknown."""
    return (
        f"{recovered.damaged[max(recovered.damaged)]}. The snapshot has all entries that the log "
        "is known to have had, but the last entries before a crash may be missing"
    )


def find_voters(identity: Identity, meta: Meta | None, entries: Sequence[Entry]) -> frozenset[int]:
    """Return the latest voters, including the old voters in a joint configuration."""
    configuration = meta.configuration if meta is not None else Configuration(b"", identity.voters)
    return Membership(configuration, 0, entries).voters


def describe_removed_tail(tail: Tail, copy_name: str, is_only_voter: bool) -> Note:
    """Return the log message for an unreadable log tail that has been removed."""
    if tail.damage is Damage.TORN:
        consequence = TORN_WRITE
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
