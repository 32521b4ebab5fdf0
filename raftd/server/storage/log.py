"""The log on disk: append-only segments of batches.

Entries that replace others (a conflict, §5.3) are appended too. When the log is read, an entry
whose index has already been seen replaces all entries from that index onward. A segment's file name
contains its number and random id.

While the log is busy, zeros are preallocated at the end of the newest segment, because syncing a
file that does not grow takes half the time. Sealing the log (appending an empty batch) removes the
zeros.
"""

import errno
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftd.common.errors import ADVICE, CorruptionError
from raftd.common.limits import LIMITS, SECTOR_BYTES, Limits
from raftd.raft.messages import Entry, total_bytes
from raftd.raft.ready import NO_BASE, Base
from raftd.server.storage.bodies import read_around_bad_sectors, read_padded
from raftd.server.storage.filesystem import (
    File,
    FileSystem,
    FileView,
    list_by_number,
    recreate_if_removed,
    remove_if_exists,
    write_and_sync,
)
from raftd.server.storage.log_damage import Damage, Scan, scan_segment
from raftd.server.storage.recovered_log import RecoveredLog, Tail
from raftd.server.storage.segment_format import (
    ID_BYTES,
    MIN_ENTRIES_BYTES,
    SEGMENT_HEADER_BYTES,
    ScanError,
    encode_batch,
    find_batch_end,
    read_batch,
    read_batches,
    read_segment_header,
    segment_header,
)
from raftd.server.storage.vote import LogEnd

_SUFFIX = ".log"

#: Bounds on the preallocation size, which is a quarter of the segment's current size so that a
#: small log stays small. Nothing is preallocated for a batch that reaches the preallocation size.
_MIN_PREALLOCATED_BYTES = 4 << 10
_MAX_PREALLOCATED_BYTES = 256 << 10
#: Number of bytes of an unreadable tail that are copied at a time.
_COPY_BYTES = 1 << 20
#: With less free disk space, the log writes neither zeros nor optional copies.
SCARCE_BYTES = 4 << 20


def parse_name(name: str) -> tuple[int, bytes] | None:
    """Parse a segment file name into (number, id). Return None for other names."""
    number, _, rest = name.removesuffix(_SUFFIX).partition("-")
    if not name.endswith(_SUFFIX) or not number.isdigit() or len(rest) != 2 * ID_BYTES:
        return None
    try:
        return int(number), bytes.fromhex(rest)
    except ValueError:
        return None


def view_segment(fs: FileSystem, path: str) -> FileView:
    """Return the bytes of a segment for a tool, with zeros for bad sectors."""
    return FileView(fs, path, read=partial(read_around_bad_sectors, fs))


@dataclass
class Segment:
    """A segment.

    `last_index` is the highest index of its entries, and `entries_end` the offset after the last
    batch with entries. Both are 0 if it has no entries.
    """

    number: int
    id: bytes
    path: str
    last_index: int = 0
    size_bytes: int = 0
    entries_end: int = 0

    def verify(self, fs: FileSystem, size_bytes: int) -> Iterator[int]:
        """Read the first `size_bytes` from the disk, and yield the end of each batch.

        Raises CorruptionError or OSError.
        """
        data, offset = FileView(fs, self.path, read=fs.read_uncached), SEGMENT_HEADER_BYTES
        try:
            chain = read_segment_header(data, self.number, self.id, None)
            while offset < size_bytes:
                _, chain, offset = read_batch(data, self.id, offset, chain)
                yield offset
        except ScanError as error:
            raise CorruptionError(f"{self.path}, offset {error.first}: {error.reason}") from None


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
        # Offset of the last batch that has been recovered or prepared.
        self._last_batch = 0
        self._file: File | None = None
        self._file_number = 0
        #: Whether the disk has room for preallocated zeros.
        self.can_preallocate = True
        # End of the last batch in the open file.
        self._written = 0
        # Size of the open file, including the preallocated zeros after `_written`.
        self._file_bytes = 0
        self._segments: list[Segment] = []
        # Sparse index, in ascending order, without replaced entries.
        self._sparse_index: list[_SparseIndexEntry] = []
        # Index of the last written entry.
        self._last_index = 0

    # -- recovery -----------------------------------------------------------------------------

    def recover(self, first_number: int = 1, base: Base = NO_BASE) -> RecoveredLog:
        """Read the log, starting with segment `first_number`. Older segments are obsolete.

        The result describes any damage. Raises CorruptionError if a file does not belong to this
        log. No file is modified.
        """
        self.number = first_number - 1
        found = RecoveredLog(base, self._memory_bytes)
        chain: int | None = None
        segments = []
        for name in list_by_number(self._fs, self._directory):
            parsed = parse_name(name)
            if parsed is not None and parsed[0] >= first_number:
                segments.append(Segment(*parsed, f"{self._directory}/{name}"))
            elif parsed is None and name.endswith(_SUFFIX):
                raise CorruptionError(
                    f"{self._directory}/{name}: invalid log segment name. Nothing was changed. "
                    "Restore the original name, or move the file elsewhere if raftd did not "
                    "create it"
                )
        for segment in segments:
            name = segment.path.rpartition("/")[2]
            if segment.number != self.number + 1:
                problem = f"{self._directory}: segment {self.number + 1} is missing before {name}"
                found.add_damage(segment.number - 1, problem)
                chain = None
            scan = self._recover_segment(found, segment, name, chain, segment is segments[-1])
            segment.size_bytes = scan.end
            self._segments.append(segment)
            if scan.end or chain is None:
                chain = scan.chain
            self.number, self._last_name, self._last_batch = segment.number, name, scan.last_batch
            found.size_bytes += scan.end
        self._previous_crc = chain or 0
        self._last_index = found.last_index
        found.segments = len(segments)
        return found

    def _recover_segment(
        self, found: RecoveredLog, segment: Segment, name: str, chain: int | None, is_last: bool
    ) -> Scan:
        """Add the entries and the damage of a segment to `found`. Return its last scan."""

        def add(batch: list[Entry]) -> None:
            for entry in batch:
                found.add(entry, name)
                segment.last_index = max(segment.last_index, entry.index)

        def read(path: str, offset: int, size: int) -> bytes:
            try:
                return self._fs.read_at(path, offset, size)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                read_errors[offset + size] = error
                return read_padded(self._fs.read_at, path, offset, size)

        read_errors: dict[int, OSError] = {}  # by the end of the block
        number, start = segment.number, 0
        data = FileView(self._fs, segment.path, self._mark_bytes, read)
        while True:
            scan = scan_segment(
                data, number, segment.id, chain, is_last, add, self._mark_bytes, start
            )
            if scan.damage is Damage.FOREIGN:
                if chain is None:
                    raise CorruptionError(f"{segment.path}: {scan.reason}. Nothing was changed")
                # The previous segment may have lost its end.
                problem = found.damaged.get(number - 1, f"{segment.path}: {scan.reason}")
                found.add_damage(number - 1, problem)
                chain = None
                continue
            for index, offset in scan.marks:
                self._mark(index, number, offset)
            segment.entries_end = scan.entries_end or segment.entries_end
            if scan.damage is not Damage.NONE:
                self._add_damage(found, segment, name, len(data), scan, is_last)
            if not (start := scan.next_batch):
                break
        if is_last and max(read_errors, default=0) > scan.end:
            found.read_error = read_errors[max(read_errors)]
            found.read_error.filename = segment.path
        if 0 < scan.end < len(data) and not is_last:
            # If only a seal is damaged, the next segment follows the checksum of that seal.
            return scan._replace(chain=encode_batch(segment.id, scan.end, scan.chain, ())[1])
        return scan

    @staticmethod
    def _add_damage(
        found: RecoveredLog, segment: Segment, name: str, size_bytes: int, scan: Scan, is_last: bool
    ) -> None:
        """Record damage as the tail of the log, unless a later write proves it had been synced."""
        if is_last and not scan.next_batch:
            found.tail = Tail(name, scan.end, size_bytes - scan.end, scan.damage, scan.reason)
            return
        proof = "a later batch" if scan.next_batch else "a later segment"
        problem = (
            f"{segment.path}, offset {scan.bad_offset}: {scan.reason}, "
            f"and {proof} shows that this write had been synced to disk"
        )
        stop = scan.next_batch or size_bytes
        is_seal_or_header = stop >= SEGMENT_HEADER_BYTES and stop - scan.end <= MIN_ENTRIES_BYTES
        found.add_damage(segment.number, problem, may_hold_entries=not is_seal_or_header)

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
            for batch in read_batches(view_segment(self._fs, segment.path), segment.id):
                for entry in batch:
                    if entry.index == index and entry.term == recovered.term_at(index):
                        yield entry
                        index += 1
        if index <= recovered.last_index:
            raise self._unreadable(index)

    def _unreadable(self, index: int) -> CorruptionError:
        return CorruptionError(
            f"{self._directory}: cannot read entry {index}: the log is damaged", ADVICE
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

        The function may run in another thread. It returns at least one entry, or an empty list if
        the entries had already been purged. Any entry except the first may have been replaced by a
        later write. It raises CorruptionError if the entry is damaged, or has been purged since.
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
                try:
                    data = FileView(self._fs, segment.path, self._mark_bytes)
                    for batch in read_batches(data, segment.id, offset):
                        new_entries = [entry for entry in batch if entry.index >= first]
                        found += new_entries
                        size += total_bytes(new_entries)
                        if size >= size_bytes:
                            break
                except FileNotFoundError:  # lost, purged in the meantime, or not created yet
                    break
                if size >= size_bytes:
                    break
                offset = SEGMENT_HEADER_BYTES
            # Damaged batches have been skipped.
            if not any(entry.index == first for entry in found):
                raise self._unreadable(first)
            return found

        return read

    def find_segment(self, index: int) -> int:
        """Return the number of the segment that has entry `index`, or 0 if it has been purged."""
        position = bisect_right(self._sparse_index, index, key=lambda mark: mark.first) - 1
        return self._sparse_index[position].segment if position >= 0 else 0

    def list_durable(self, is_writing: bool) -> list[tuple[Segment, int]]:
        """Return the segments with their durable sizes. The last batch may still be written."""
        sizes = [(segment, segment.size_bytes) for segment in self._segments]
        if is_writing and sizes:
            sizes[-1] = (sizes[-1][0], self._last_batch)
        return [(segment, size) for segment, size in sizes if size > SEGMENT_HEADER_BYTES]

    @property
    def end(self) -> LogEnd:
        """The position after the last batch with entries. It is durable unless it is written."""
        for segment in reversed(self._segments):
            if segment.entries_end:
                return LogEnd(segment.number, segment.entries_end, self._last_index)
        return LogEnd()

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
            recreate_if_removed(self._fs, self._directory)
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

    @property
    def next_number(self) -> int:
        """The number of the segment that receives the next batch."""
        has_room = self._file is not None and self._end < self.segment_bytes
        return self.number if has_room else self.number + 1

    def prepare(self, entries: Sequence[Entry]) -> Callable[[], None]:
        """Return a function that writes a batch. Call it once, before the next `prepare`.

        It may run in another thread, and returns when the batch is durable. After an OSError the
        process must exit (R17). Pass an empty batch to seal an idle log.
        """
        if self.next_number == self.number:
            header = b""
        else:
            # All earlier batches are durable, so a new segment may begin.
            self.number += 1
            segment_id = self._new_id()
            self._end = SEGMENT_HEADER_BYTES
            header = segment_header(self.number, segment_id, self._previous_crc)
            path = f"{self._directory}/{self.number:08d}-{segment_id.hex()}{_SUFFIX}"
            self._segments.append(Segment(self.number, segment_id, path))
        segment = self._segments[-1]
        offset = self._last_batch = self._end
        segment.size_bytes = end = find_batch_end(offset, entries)
        if entries:
            if self._needs_mark(entries[0].index):
                self._mark(entries[0].index, self.number, offset)
            segment.entries_end = end
            self._last_index = entries[-1].index
            if entries[-1].index > segment.last_index:  # faster than `max`
                segment.last_index = entries[-1].index
        self._end = end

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
        recreate_if_removed(self._fs, self._directory)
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
