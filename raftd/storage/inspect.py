"""Read-only access to a data directory for tools. Damage is reported, not raised.

The node may be running, in which case its latest write can look incomplete, and files can disappear
(FileNotFoundError).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeVar

from raftd.errors import ADVICE, CorruptionError
from raftd.raft.messages import Entry, Snapshot
from raftd.raft.ready import NO_BASE
from raftd.storage.filesystem import FileSystem, FileView
from raftd.storage.log import SegmentedLog, Tail, parse_name
from raftd.storage.records import Damage, Scan, scan_segment
from raftd.storage.recovery import recover_log
from raftd.storage.snapshots import SUFFIX, Meta, SnapshotReader
from raftd.storage.vote import VOTE_FILES, Identity, VoteFile, decode_slot

_T = TypeVar("_T")
_MAX_READS = 5


class SegmentReport(NamedTuple):
    """A segment of the log.

    `problem` describes any damage and its offset. The last segment may end with a torn write, which
    is normal after a crash: `problem` is set, but `is_intact` is true.
    """

    name: str
    size_bytes: int
    entries: list[Entry]
    problem: str
    is_intact: bool


class SnapshotReport(NamedTuple):
    """A snapshot file.

    `meta` is None if the header is unreadable. `snapshot` is None if the file was not verified or
    is damaged.
    """

    name: str
    size_bytes: int
    meta: Meta | None
    snapshot: Snapshot | None
    problem: str


def find_identity(fs: FileSystem, directory: str) -> tuple[Identity | None, list[str]]:
    """Return the contents of the vote file, or None, and a list of problems."""
    problems = []
    for slot in VOTE_FILES:
        path = f"{directory}/{slot}"
        if not fs.exists(path):
            problems.append(f"{slot} is missing")
        elif decode_slot(fs.read(path)) is None:
            problems.append(f"{slot} is damaged")
    return VoteFile(fs, directory).read(), problems


def find_segments(
    fs: FileSystem, directory: str, first_number: int | None
) -> Iterator[SegmentReport]:
    """Yield the log segments starting at `first_number`, or at the oldest if it is None."""
    names = [
        (parsed, name)
        for name in fs.names(f"{directory}/log")
        if (parsed := parse_name(name)) is not None and parsed[0] >= (first_number or 0)
    ]
    chain: int | None = None
    expected = first_number if first_number is not None or not names else names[0][0][0]
    for position, ((number, id), name) in enumerate(names):
        is_last = position == len(names) - 1
        path = f"{directory}/log/{name}"
        data, scan, entries = _read_segment(fs, path, number, id, chain, is_last)
        missing = f"segment {expected} is missing before this one" if number != expected else ""
        problem = missing or _describe_damage(scan, is_last)
        is_intact = not missing and (
            scan.damage is Damage.NONE or (is_last and scan.damage is Damage.TORN)
        )
        # The preallocated space is not included.
        size = scan.end if scan.damage is Damage.NONE else len(data)
        yield SegmentReport(name, size, entries, problem, is_intact)
        chain = scan.chain if scan.end else None
        expected = number + 1


def _read_segment(
    fs: FileSystem, path: str, number: int, id: bytes, chain: int | None, is_last: bool
) -> tuple[FileView, Scan, list[Entry]]:
    """Read a segment.

    A running node may be writing to the last segment, and a read may return part of that write.
    Damage is reported only if the next read finds it again.
    """
    previous: Scan | None = None
    for _ in range(_MAX_READS):
        data = FileView(fs, path)
        entries: list[Entry] = []
        scan = scan_segment(data, number, id, chain, is_last, entries.extend)
        if (
            not is_last
            or scan.damage is Damage.NONE
            or (previous is not None and scan[1:5] == previous[1:5])
        ):
            break
        previous = scan
    return data, scan, entries


def _describe_damage(scan: Scan, is_last: bool) -> str:
    if scan.damage is Damage.NONE:
        return ""
    where = f"offset {scan.bad_offset}: {scan.reason}"
    if scan.damage is Damage.FOREIGN:
        return scan.reason
    if scan.damage is Damage.CORRUPT or not is_last:
        return f"{where}; later data shows that this write had been synced to disk"
    if scan.damage is Damage.TORN:
        return f"{where}: an interrupted or in-progress write that was never acknowledged"
    return f"{where}: this write may have been acknowledged"


def find_snapshots(fs: FileSystem, directory: str, verify: bool) -> Iterator[SnapshotReport]:
    """Yield the snapshots, oldest first. If `verify` is true, verify each file in full."""
    for name in fs.names(f"{directory}/snap"):
        if not name.endswith(SUFFIX):
            continue
        path = f"{directory}/snap/{name}"
        size = fs.size(path)
        meta, snapshot = None, None
        try:
            reader = SnapshotReader(fs, path)
            meta = reader.meta
            if verify:
                snapshot = reader.verify()
        except CorruptionError as damage:
            yield SnapshotReport(name, size, meta, None, str(damage))
        else:
            yield SnapshotReport(name, size, meta, snapshot, "")


class StoredLog(NamedTuple):
    """The log in a data directory.

    `entries` has no gaps and no replaced entries, `meta` describes the newest snapshot, and `tail`
    is the unreadable end of the log, if any. The last entries may be uncommitted; commit status is
    not stored.
    """

    identity: Identity
    entries: list[Entry]
    meta: Meta | None
    tail: Tail | None


def read_log(fs: FileSystem, directory: str) -> StoredLog:
    """Read the log as on startup. Raises CorruptionError if the node would fail to start."""
    identity, _ = find_identity(fs, directory)
    if identity is None:
        raise CorruptionError(
            f"{directory}: neither vote.a nor vote.b is readable: "
            f"not a data directory, or its votes are lost. {ADVICE}"
        )
    meta = None
    for found in find_snapshots(fs, directory, verify=True):
        if found.problem:
            raise CorruptionError(found.problem)
        meta = found.meta
    base = meta.base if meta is not None else NO_BASE
    log = SegmentedLog(fs, f"{directory}/log", bytes)
    recovered = recover_log(fs, directory, identity, base, log)
    # The snapshot replaces a log that does not contain its last entry (R29).
    entries = list(log.read_recovered(recovered)) if recovered.contains_base else []
    return StoredLog(identity, entries, meta, recovered.tail)


def read_consistently(
    fs: FileSystem, directory: str, read: Callable[[], _T], is_consistent: Callable[[_T], bool]
) -> _T:
    """Call `read` and return its result, retrying if the files change concurrently.

    A running node may change the files between two reads. If `read` fails or `is_consistent`
    rejects its result, retry if the vote file changed in the meantime. The first call that raises
    an error is always retried. The number of retries is limited.
    """
    failed = False  # a concurrent write can cause one failure
    for _ in range(_MAX_READS):
        before = VoteFile(fs, directory).read()
        try:
            found = read()
            if is_consistent(found) or VoteFile(fs, directory).read() == before:
                return found
        except (CorruptionError, OSError):
            if failed and VoteFile(fs, directory).read() == before:
                raise
            failed = True
    return read()
