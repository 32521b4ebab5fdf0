"""The log on disk: append-only segments of batches.

Entries that replace others (a conflict, §5.3) are appended too. When the log is read, an entry
whose index has already been seen replaces all entries from that index onward. A segment's file name
contains its number and random id.

While the log is busy, zeros are preallocated at the end of the newest segment, because syncing a
file that does not grow takes half the time. Sealing the log (appending an empty batch) removes the
zeros.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftd.errors import ADVICE, CorruptionError
from raftd.limits import LIMITS, SECTOR_BYTES, Limits
from raftd.raft.messages import Entry, EntryKind, total_bytes
from raftd.raft.ready import NO_BASE, Base
from raftd.storage.filesystem import (
    File,
    FileSystem,
    FileView,
    list_by_number,
    remove_if_exists,
    write_and_sync,
)
from raftd.storage.log_damage import Damage, Scan, scan_segment
from raftd.storage.segment_format import (
    ID_BYTES,
    SEGMENT_HEADER_BYTES,
    encode_batch,
    find_batch_end,
    read_batches,
    segment_header,
)

_SUFFIX = ".log"

#: Bounds on the preallocation size, which is a quarter of the segment's current size so that a
#: small log stays small. Nothing is preallocated for a batch that reaches the preallocation size.
_MIN_PREALLOCATED_BYTES = 4 << 10
_MAX_PREALLOCATED_BYTES = 256 << 10
#: Number of bytes of an unreadable tail that are copied at a time.
_COPY_BYTES = 1 << 20
#: With less free disk space, the log writes neither zeros nor optional copies.
SCARCE_BYTES = 4 << 20


class Tail(NamedTuple):
    """The unreadable end of the last segment. `damage` is TORN or UNCERTAIN."""

    name: str
    offset: int
    size: int
    damage: Damage
    reason: str


class RecoveredLog:
    """The log as read from the disk, before any repair.

    `base` is the last entry of the snapshot. At most `memory_bytes` of entries are kept.
    """

    def __init__(self, base: Base, memory_bytes: int) -> None:
        self.base = base
        #: The newest entries after `base`. The last entry is kept regardless of its size.
        self.newest_entries: deque[Entry] = deque()
        #: All CONFIG entries after `base`.
        self.config_entries: list[Entry] = []
        #: (first index, term) for each run of entries, including the entries up to `base`.
        self.term_starts: list[tuple[int, int]] = []
        self.last_index = 0
        self.segments = 0
        self.size_bytes = 0
        self.tail: Tail | None = None
        self._remaining_bytes = memory_bytes

    @property
    def first_index(self) -> int:
        """The index of the first entry, or in an empty log the index after `base`."""
        return self.term_starts[0][0] if self.term_starts else self.base.index + 1

    @property
    def contains_base(self) -> bool:
        """Whether the log contains the last entry of the snapshot or starts after it.

        Otherwise the snapshot replaces the whole log (R29).
        """
        base = self.base
        return self.first_index == base.index + 1 or self.term_at(base.index) == base.term

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if the log does not contain it."""
        run = bisect_right(self.term_starts, index, key=lambda start: start[0]) - 1
        return self.term_starts[run][1] if run >= 0 and index <= self.last_index else None

    def add(self, entry: Entry, name: str) -> None:
        """Add the next entry from file `name`, overwriting the log from its index onward."""
        index = entry.index
        if self.last_index and index > self.last_index + 1:
            raise CorruptionError(
                f"log/{name}: entries between {self.last_index} and {index} are missing"
            )
        if index <= self.last_index:
            self._truncate(index)
        self.last_index = index
        if not self.term_starts or self.term_starts[-1][1] != entry.term:
            self.term_starts.append((index, entry.term))
        if index > self.base.index:
            if entry.kind is EntryKind.CONFIG:
                self.config_entries.append(entry)
            self.newest_entries.append(entry)
            self._remaining_bytes -= entry.size_bytes
            while self._remaining_bytes < 0 and len(self.newest_entries) > 1:
                self._remaining_bytes += self.newest_entries.popleft().size_bytes

    def _truncate(self, index: int) -> None:
        """Remove entry `index` and all later ones."""
        while self.newest_entries and self.newest_entries[-1].index >= index:
            self._remaining_bytes += self.newest_entries.pop().size_bytes
        while self.config_entries and self.config_entries[-1].index >= index:
            self.config_entries.pop()
        while self.term_starts and self.term_starts[-1][0] >= index:
            self.term_starts.pop()


def parse_name(name: str) -> tuple[int, bytes] | None:
    """Parse a segment file name into (number, id). Return None for other names."""
    number, _, rest = name.removesuffix(_SUFFIX).partition("-")
    if not name.endswith(_SUFFIX) or not number.isdigit() or len(rest) != 2 * ID_BYTES:
        return None
    try:
        return int(number), bytes.fromhex(rest)
    except ValueError:
        return None


@dataclass
class _Segment:
    """A segment. `last_index` is the highest index of its entries, or 0."""

    number: int
    id: bytes
    path: str
    last_index: int = 0
    size_bytes: int = 0


class _SparseIndexEntry(NamedTuple):
    """An entry in the log's sparse index: the position of a batch where reading can start."""

    first: int
    segment: int
    offset: int


class SegmentedLog:
    """The directory `log/`.

    Call `recover` first, then `truncate_tail` if it finds an unreadable tail. For each batch, call
    `prepare` and then the function that it returns.
    """

    def __init__(
        self, fs: FileSystem, directory: str, new_id: Callable[[], bytes], limits: Limits = LIMITS
    ) -> None:
        """`new_id` returns 16 random bytes, of which the first is never 0.

        A new segment begins when the current one exceeds `limits.segment_bytes`.
        """
        self.segment_bytes = limits.segment_bytes
        self._mark_bytes = limits.log_mark_bytes
        self._memory_bytes = limits.log_memory_bytes
        self._fs = fs
        self._directory = directory
        self._new_id = new_id
        #: Number of the newest segment, or 0.
        self.number = 0
        self._previous_crc = 0
        self._end = 0
        self._last_name = ""
        # Offset of the last valid batch in the last recovered segment.
        self._last_batch = 0
        self._file: File | None = None
        self._file_number = 0
        #: Whether the disk has room for preallocated zeros.
        self.can_preallocate = True
        # End of the last batch in the open file.
        self._written = 0
        # Size of the open file, including the preallocated zeros after `_written`.
        self._file_bytes = 0
        self._segments: list[_Segment] = []
        # Sparse index, in ascending order, without replaced entries.
        self._sparse_index: list[_SparseIndexEntry] = []
        # Index of the last written entry.
        self._last_index = 0

    # -- recovery -----------------------------------------------------------------------------

    def recover(self, first_number: int = 1, base: Base = NO_BASE) -> RecoveredLog:
        """Read the log, starting with segment `first_number`. Older segments are obsolete.

        Raises CorruptionError if the log is corrupt. No file is modified.
        """
        self.number = first_number - 1
        found = RecoveredLog(base, self._memory_bytes)

        def add(segment: _Segment, name: str, batch: list[Entry]) -> None:
            for entry in batch:
                found.add(entry, name)
                segment.last_index = max(segment.last_index, entry.index)

        chain: int | None = None
        segments = []
        for name in list_by_number(self._fs, self._directory):
            parsed = parse_name(name)
            if parsed is not None and parsed[0] >= first_number:
                segments.append((*parsed, name))
            elif parsed is None and name.endswith(_SUFFIX):
                raise CorruptionError(
                    f"{self._directory}/{name}: invalid log segment name. "
                    f"Nothing was changed. Restore the original name or remove the file"
                )
        for position, (number, segment_id, name) in enumerate(segments):
            if number != self.number + 1:
                raise CorruptionError(
                    f"{self._directory}: segment {self.number + 1} is missing before {name}. "
                    f"Nothing was changed. {ADVICE}"
                )
            path = f"{self._directory}/{name}"
            data = FileView(self._fs, path, self._mark_bytes)
            segment = _Segment(number, segment_id, path)
            on_batch = partial(add, segment, name)
            is_last = position == len(segments) - 1
            scan = scan_segment(
                data, number, segment_id, chain, is_last, on_batch, self._mark_bytes
            )
            if scan.damage is Damage.FOREIGN:
                raise CorruptionError(f"{path}: {scan.reason}. Nothing was changed")
            if scan.damage is not Damage.NONE:
                found.tail = self._tail(name, len(data), scan, is_last)
            segment.size_bytes = scan.end
            self._segments.append(segment)
            for index, offset in scan.marks:
                self._mark(index, number, offset)
            if scan.end or chain is None:
                chain = scan.chain
            self.number, self._last_name, self._last_batch = number, name, scan.last_batch
            found.size_bytes += scan.end
        self._previous_crc = chain or 0
        self._last_index = found.last_index
        found.segments = len(segments)
        return found

    def _tail(self, name: str, size_bytes: int, scan: Scan, is_last: bool) -> Tail:
        """Return the unreadable end of a segment.

        Raises CorruptionError if a later write proves that the damaged data had been synced.
        """
        if scan.damage is Damage.CORRUPT or not is_last:
            proof = "a later batch" if scan.damage is Damage.CORRUPT else "a later segment"
            raise CorruptionError(
                f"{self._directory}/{name}, offset {scan.bad_offset}: {scan.reason}, "
                f"and {proof} shows that this write had been synced to disk. "
                f"Nothing was changed. {ADVICE}"
            )
        return Tail(name, scan.end, size_bytes - scan.end, scan.damage, scan.reason)

    def truncate_tail(self, tail: Tail, needs_copy: bool = True) -> str:
        """Truncate the unreadable tail after saving a copy. Return the copy's file name.

        Unless `needs_copy` is set, a nearly full disk keeps no copy, and the name is empty. The
        operation is durable and idempotent.
        """
        path = f"{self._directory}/{tail.name}"
        copy = f"{tail.name}.{tail.damage.value}-at-{tail.offset}"
        if needs_copy or self._fs.free(self._directory) >= tail.size + SCARCE_BYTES:
            with closing(self._fs.open(f"{self._directory}/{copy}")) as file:
                for start in range(0, tail.size, _COPY_BYTES):
                    file.write(start, self._fs.read_at(path, tail.offset + start, _COPY_BYTES))
                file.sync()
        else:
            remove_if_exists(self._fs, f"{self._directory}/{copy}")  # of an earlier attempt
            copy = ""
        self._fs.sync_directory(self._directory)
        if tail.offset:
            self._fs.truncate(path, tail.offset)
        else:  # the header was never written completely, so the segment is empty
            self._fs.remove(path)
            self._segments.pop()
            self.number -= 1
            self._last_name = ""
        self._fs.sync_directory(self._directory)
        return copy

    def sync_recovered(self) -> None:
        """Rewrite the last batch to make the recovered log durable.

        The log may have been read from the page cache. A killed process leaves written data there,
        and a failed fsync marks the pages as clean, so another fsync would not write them. Only the
        last batch can be affected.
        """
        if self._last_name:
            path = f"{self._directory}/{self._last_name}"
            end = self._segments[-1].size_bytes
            batch = self._fs.read_at(path, self._last_batch, end - self._last_batch)
            write_and_sync(self._fs, path, self._last_batch, batch)
            if self._fs.size(path) > end:
                self._fs.truncate(path, end)
        self._fs.sync_directory(self._directory)

    def read_recovered(self, recovered: RecoveredLog) -> Iterator[Entry]:
        """Read the entries that `recover` has found again, and yield those that were not replaced.

        Raises CorruptionError if they are no longer readable.
        """
        index = recovered.first_index
        for segment in self._segments:
            for batch in read_batches(FileView(self._fs, segment.path), segment.id):
                for entry in batch:
                    if entry.index == index and entry.term == recovered.term_at(index):
                        yield entry
                        index += 1
        if index <= recovered.last_index:
            raise self._unreadable(index)

    def _unreadable(self, index: int) -> CorruptionError:
        return CorruptionError(
            f"{self._directory}: cannot read entry {index}: the log is damaged. {ADVICE}"
        )

    # -- reading evicted entries --------------------------------------------------------------

    def _mark(self, index: int, number: int, offset: int) -> None:
        """Add an entry to the sparse index."""
        while self._sparse_index and self._sparse_index[-1].first >= index:
            self._sparse_index.pop()  # the entries there have been replaced
        self._sparse_index.append(_SparseIndexEntry(index, number, offset))

    def _needs_mark(self, index: int) -> bool:
        """Return whether a batch that starts with entry `index` needs a mark in the sparse index.

        This is the case if the previous mark is too far back, or if the batch replaces entries.
        Without a mark, a reader could reach its size limit while reading only replaced entries.
        """
        if not self._sparse_index or index <= self._last_index:
            return True
        last = self._sparse_index[-1]
        return last.segment != self.number or self._end - last.offset >= self._mark_bytes

    def reader(self, first: int, size_bytes: int) -> Callable[[], list[Entry]]:
        """Return a function that reads about `size_bytes` of entries, starting with `first`.

        Call the function soon, before the entries are purged; it may run in another thread. It
        returns at least one entry, or an empty list if the entries have been purged. Any entry
        except the first may have been replaced by a later write. The function raises
        CorruptionError if the log is damaged.
        """
        position = bisect_right(self._sparse_index, first, key=lambda mark: mark.first) - 1
        if position < 0:
            return list
        mark = self._sparse_index[position]
        segments = [segment for segment in self._segments if segment.number >= mark.segment]

        def read() -> list[Entry]:
            found: list[Entry] = []
            size = 0
            offset = mark.offset
            for segment in segments:
                if not self._fs.exists(segment.path):  # purged, or not created yet
                    return found
                try:
                    data = FileView(self._fs, segment.path, self._mark_bytes)
                    for batch in read_batches(data, segment.id, offset):
                        new_entries = [entry for entry in batch if entry.index >= first]
                        found += new_entries
                        size += total_bytes(new_entries)
                        if size >= size_bytes:
                            break
                except FileNotFoundError:  # purged by the writer thread in the meantime
                    return []
                if size >= size_bytes:
                    break
                offset = SEGMENT_HEADER_BYTES
            # After a damaged batch, reading continues with the next segment and skips entries.
            if not any(entry.index == first for entry in found):
                raise self._unreadable(first)
            return found

        return read

    @property
    def size_bytes(self) -> int:
        """The size of all segments."""
        return sum(segment.size_bytes for segment in self._segments)

    # -- purging ------------------------------------------------------------------------------

    def purgeable(self, index: int) -> tuple[int, int]:
        """Determine which segments can be deleted once entries up to `index` are obsolete.

        The result is the number of the first segment to keep and the last index before it.
        """
        last = 0
        is_last_full = self._end >= self.segment_bytes
        for segment in self._segments if is_last_full else self._segments[:-1]:
            if segment.last_index > index:
                return segment.number, last
            last = max(last, segment.last_index)
        return self.number + is_last_full, last

    def drop(self, first_number: int) -> Callable[[], None]:
        """Stop using the segments before `first_number`.

        Return a function that deletes their files. It may run in another thread.
        """
        self._segments = [segment for segment in self._segments if segment.number >= first_number]
        self._sparse_index = [mark for mark in self._sparse_index if mark.segment >= first_number]

        def remove() -> None:
            if self._file_number < first_number:
                self.close()  # a deleted file keeps its space while it is open
            for name in self._fs.names(self._directory):
                number = name.partition("-")[0]
                if number.isdigit() and int(number) < first_number:  # includes saved tails
                    self._fs.remove(f"{self._directory}/{name}")
            self._fs.sync_directory(self._directory)

        return remove

    def end_segment(self) -> int:
        """Make the next batch start a new segment, and return that segment's number."""
        self._end = self.segment_bytes  # treat the open segment as full
        return self.number + 1

    # -- appending ----------------------------------------------------------------------------

    def prepare(self, entries: Sequence[Entry]) -> Callable[[], None]:
        """Return a function that writes a batch. Call it once, before the next `prepare`.

        It may run in another thread, and returns when the batch is durable. After an OSError the
        process must exit (R17). Pass an empty batch to seal an idle log.
        """
        if self._file is not None and self._end < self.segment_bytes:
            header = b""
        else:
            # All earlier batches are durable, so a new segment may begin.
            self.number += 1
            segment_id = self._new_id()
            self._end = SEGMENT_HEADER_BYTES
            header = segment_header(self.number, segment_id, self._previous_crc)
            path = f"{self._directory}/{self.number:08d}-{segment_id.hex()}{_SUFFIX}"
            self._segments.append(_Segment(self.number, segment_id, path))
        segment = self._segments[-1]
        if entries:
            if self._needs_mark(entries[0].index):
                self._mark(entries[0].index, self.number, self._end)
            self._last_index = entries[-1].index
            if entries[-1].index > segment.last_index:  # faster than `max`
                segment.last_index = entries[-1].index
        offset = self._end
        segment.size_bytes = self._end = find_batch_end(offset, entries)

        def write() -> None:
            # A lagging follower's batch has many megabytes. Encoding it would pause the reactor.
            data, self._previous_crc = encode_batch(segment.id, offset, self._previous_crc, entries)
            if header:
                self._create_segment(segment.path, header)
                self._file_number = segment.number
            assert self._file is not None
            self._written = offset + len(data)
            if entries and self._written > self._file_bytes:
                self._preallocate(self._file, len(data))
            self._file.write(offset, data)
            if entries or not self._remove_preallocated(self._file):
                self._file.sync()
                if self._written > self._file_bytes:
                    self._file_bytes = self._written

        return write

    def _preallocate(self, file: File, batch_bytes: int) -> None:
        extra_bytes = min(max(self._written // 4, _MIN_PREALLOCATED_BYTES), _MAX_PREALLOCATED_BYTES)
        if batch_bytes < extra_bytes and self.can_preallocate:
            self._file_bytes = self._written + extra_bytes
            # A sector-aligned file size identifies a preallocated file (`segment_format.py`).
            self._file_bytes += -self._file_bytes % SECTOR_BYTES
            file.write(self._written, bytes(self._file_bytes - self._written))

    def _remove_preallocated(self, file: File) -> bool:
        """Remove preallocated zeros, which also syncs the file. Return whether there were any."""
        if self._file_bytes <= self._written:
            return False
        file.truncate(self._written)
        self._file_bytes = self._written
        return True

    def _create_segment(self, path: str, header: bytes) -> None:
        self.close()
        self._file = self._fs.open(path)
        self._file.write(0, header)
        self._file.sync()
        self._fs.sync_directory(self._directory)
        self._written = self._file_bytes = len(header)

    def close(self) -> None:
        """Close the newest segment."""
        if self._file is not None:
            self._remove_preallocated(self._file)
            self._file.close()
            self._file = None
