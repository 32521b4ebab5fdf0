"""Read-only access to a data directory for tools. Damage is reported, not raised.

The node may be running, in which case its latest write can look incomplete, and files can disappear
(FileNotFoundError).
"""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftd.common.errors import ADVICE, CorruptionError
from raftd.common.limits import Limits
from raftd.raft.membership import decode
from raftd.raft.messages import Configuration, Entry, Snapshot
from raftd.server.storage.bodies import BodyFile, body_path, is_intact, is_present
from raftd.server.storage.consistency import describe_unknown_end, recover_log
from raftd.server.storage.filesystem import FileSystem, FileView, list_by_number
from raftd.server.storage.log import SegmentedLog, parse_name, view_segment
from raftd.server.storage.log_damage import Damage, Scan, scan_segment
from raftd.server.storage.recovered_log import RecoveredLog, Tail
from raftd.server.storage.segment_format import read_batches
from raftd.server.storage.snapshots import SUFFIX, Meta, SnapshotReader, find_newest, snapshot_path
from raftd.server.storage.vote import VOTE_FILES, Identity, VoteFile

_MAX_READS = 5


@dataclass
class EntryRange:
    """Entries of one term with consecutive indexes, which follow each other in a segment."""

    first: int
    last: int
    term: int


class SegmentReport(NamedTuple):
    """A segment of the log. `ranges` describe its valid entries, including replaced ones.

    `problem` describes any damage and its offset. The last segment may end with a torn write, which
    is normal after a crash: `problem` is set, but `is_intact` is true.
    """

    name: str
    size_bytes: int
    ranges: list[EntryRange]
    problem: str
    is_intact: bool

    @property
    def entry_count(self) -> int:
        return sum(entry_range.last - entry_range.first + 1 for entry_range in self.ranges)

    def read_entries(self, fs: FileSystem, directory: str) -> Iterator[Entry]:
        """Yield the entries that `ranges` describe."""
        parsed = parse_name(self.name)
        assert parsed is not None
        batches = read_batches(view_segment(fs, f"{directory}/log/{self.name}"), parsed[1])
        return itertools.islice(itertools.chain.from_iterable(batches), self.entry_count)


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
    vote = VoteFile(fs, directory)
    problems = [
        f"{name} is {'damaged' if fs.exists(f'{directory}/{name}') else 'missing'}"
        for name, slot in zip(VOTE_FILES, vote.read_slots(), strict=True)
        if slot is None
    ]
    return vote.read(), problems


def find_segments(
    fs: FileSystem, directory: str, first_number: int | None
) -> Iterator[SegmentReport]:
    """Yield the log segments starting at `first_number`, or at the oldest if it is None."""
    names = [
        (parsed, name)
        for name in list_by_number(fs, f"{directory}/log")
        if (parsed := parse_name(name)) is not None and parsed[0] >= (first_number or 0)
    ]
    chain: int | None = None
    expected = first_number if first_number is not None or not names else names[0][0][0]
    for position, ((number, id), name) in enumerate(names):
        is_last = position == len(names) - 1
        path = f"{directory}/log/{name}"
        data, scan, ranges = _read_segment(fs, path, number, id, chain, is_last)
        missing = f"segment {expected} is missing before this one" if number != expected else ""
        problem = missing or _describe_damage(scan, is_last)
        is_valid = not missing and (
            scan.damage is Damage.NONE or (is_last and scan.damage is Damage.TORN)
        )
        # The preallocated space is not included.
        size = scan.end if scan.damage is Damage.NONE else len(data)
        yield SegmentReport(name, size, ranges, problem, is_valid)
        chain = scan.chain if scan.end else None
        expected = number + 1


def _read_segment(
    fs: FileSystem, path: str, number: int, id: bytes, chain: int | None, is_last: bool
) -> tuple[FileView, Scan, list[EntryRange]]:
    """Read a segment.

    A running node may be writing to the last segment, and a read may return part of that write.
    Damage is reported only if the next read finds it again.
    """
    previous: Scan | None = None
    for _ in range(_MAX_READS):
        data = view_segment(fs, path)
        ranges: list[EntryRange] = []
        scan = scan_segment(data, number, id, chain, is_last, partial(_extend_ranges, ranges))
        if (
            not is_last
            or scan.damage is Damage.NONE
            or (previous is not None and scan[1:5] == previous[1:5])
        ):
            break
        previous = scan
    return data, scan, ranges


def _extend_ranges(ranges: list[EntryRange], entries: list[Entry]) -> None:
    for entry in entries:
        if ranges and (ranges[-1].last + 1, ranges[-1].term) == (entry.index, entry.term):
            ranges[-1].last = entry.index
        else:
            ranges.append(EntryRange(entry.index, entry.index, entry.term))


def _describe_damage(scan: Scan, is_last: bool) -> str:
    if scan.damage is Damage.NONE:
        return ""
    where = f"offset {scan.bad_offset}: {scan.reason}"
    if scan.damage is Damage.FOREIGN:
        return scan.reason
    if scan.damage is Damage.CORRUPT or not is_last:
        return f"{where}; later data shows that this write had been synced to disk"
    if scan.damage is Damage.TORN:
        return f"{where}: this looks like an interrupted or in-progress write"
    return f"{where}: this write may have been acknowledged"


def find_snapshots(fs: FileSystem, directory: str, verify: bool) -> Iterator[SnapshotReport]:
    """Yield the snapshots, oldest first. If `verify` is true, verify each file in full."""
    for name in list_by_number(fs, f"{directory}/snap"):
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


def find_body_files(
    fs: FileSystem, directory: str, meta: Meta | None, verify: bool
) -> Iterator[tuple[BodyFile, bool]]:
    """Yield each body file of the snapshot `meta`, if any, and whether it is intact.

    Unless `verify` is true, only the sizes are checked. Files that a running node removes together
    with the snapshot are skipped.
    """
    if meta is None:
        return
    bodies, snapshot = f"{directory}/bodies", snapshot_path(f"{directory}/snap", meta)
    for file in meta.body_files:
        path = body_path(bodies, file.number)
        is_valid = is_intact(fs, path, file) if verify else is_present(fs, bodies, file)
        if is_valid or fs.exists(path) or fs.exists(snapshot):
            yield file, is_valid


class StoredLog(NamedTuple):
    """The log in a data directory.

    `meta` describes the newest snapshot, and `tail` is the unreadable end of the log, if any.
    `configuration` is the newest one. `read_entries()` yields the entries from `first_index` to
    `last_index`, without replaced entries. The last entries may be uncommitted; commit status is
    not stored. If the log is empty, `last_index` and `last_term` are those of the snapshot.

    `loss` describes damage because of which entries are or may be missing, apart from `tail`.
    `problems` describe damage that has cost no entries.
    """

    identity: Identity
    meta: Meta | None
    tail: Tail | None
    configuration: Configuration
    first_index: int
    last_index: int
    last_term: int
    read_entries: Callable[[], Iterator[Entry]]
    loss: str
    problems: list[str]

    @property
    def has_diverged(self) -> bool:
        """Whether the state differed from that of a majority, and has not been rebuilt."""
        return self.identity.has_diverged(self.meta.index if self.meta is not None else 0)


def read_log(fs: FileSystem, directory: str, accepts_loss: bool = False) -> StoredLog:
    """Read the log as on startup. Raises CorruptionError if the node could not start.

    With `accepts_loss`, a log that has lost entries is read up to the damage.
    """
    identity, _ = find_identity(fs, directory)
    if identity is None:
        raise CorruptionError(
            f"{directory}: neither vote.a nor vote.b is readable: "
            f"not a data directory, or its votes are lost. {ADVICE}"
        )
    found = find_newest(fs, f"{directory}/snap")
    meta, base = found.meta, found.base
    log = SegmentedLog(fs, f"{directory}/log", bytes, Limits(log_memory_bytes=0))
    recovered = recover_log(fs, directory, identity, found, log, accepts_loss)
    tail = recovered.tail
    loss = describe_unknown_end(recovered) if recovered.is_end_unknown else recovered.loss
    problems = [] if loss else list(recovered.damaged.values())
    if found.damage is not None:
        problems.append(found.damage.problem)
    if not recovered.contains_base:  # the snapshot replaces the log (R29)
        recovered = RecoveredLog(base, 0)
    configuration = meta.configuration if meta else Configuration(b"", identity.voters)
    if recovered.config_entries:
        configuration = decode(recovered.config_entries[-1].data)
    last = recovered.newest_entries[-1] if recovered.newest_entries else base
    return StoredLog(
        identity,
        meta,
        tail,
        configuration,
        recovered.first_index,
        last.index,
        last.term,
        partial(log.read_recovered, recovered),
        loss,
        problems,
    )


def read_consistently[T](
    fs: FileSystem, directory: str, read: Callable[[], T], is_consistent: Callable[[T], bool]
) -> T:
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
        except CorruptionError, OSError:
            if failed and VoteFile(fs, directory).read() == before:
                raise
            failed = True
    return read()
