"""Body files, which hold the large job bodies that are not in memory.

A body file is a concatenation of bodies. The snapshot has the offset, size and checksum of each
body, and the size and checksum of each file. A file is appended to until it is closed, and never
changes afterwards. Its number is random, so the file keeps its name when another node receives it.

Appended data need not be durable, because the log or an older file has the same bodies. A file is
closed, and thereby durable, before a snapshot refers to it.

A file that is damaged, short or missing stays in use, because each body has its own checksum. Bytes
that cannot be read count as zeros. An empty marker file records the damage for the next process.
"""

import errno
from collections.abc import Callable, Collection, Iterable, Iterator
from random import Random
from zlib import crc32

import msgspec

from raftd.common.errors import CorruptionError
from raftd.server.storage.disk_worker import Worker, run_operation
from raftd.server.storage.file_check import FileCheck
from raftd.server.storage.filesystem import (
    FileSystem,
    is_temporary,
    remove_if_exists,
    remove_other_files,
)

#: Returns the bytes of a file at an offset, with the given size.
Read = Callable[[int, int], bytes]

BODIES_SUFFIX = ".bodies"
_MARK_SUFFIX = ".damaged"
_VERIFY_BYTES = 1 << 20
#: The unit in which a disk fails to read.
_PAGE_BYTES = 4_096
#: Number of body files from which new files bypass the page cache, because their jobs will not be
#: reserved soon. Filling the cache takes CPU time, and syncing a whole file at once delays the log.
CACHED_FILES = 8


class BodyFile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A closed body file, or the written part of an open file."""

    since = 8

    number: int
    size_bytes: int
    crc: int


def body_path(directory: str, number: int) -> str:
    """Return the path of a body file."""
    return f"{directory}/{number:016x}{BODIES_SUFFIX}"


def read_padded(read: Callable[[str, int, int], bytes], path: str, offset: int, size: int) -> bytes:
    """Return `size` bytes of a file, with zeros for those that are missing or unreadable.

    Raises OSError if the error is temporary.
    """
    try:
        return read(path, offset, size).ljust(size, b"\0")
    except OSError as error:
        if is_temporary(error):
            raise
        # One bad sector must not cost the bodies around it.
        pages = size // _PAGE_BYTES + 2 if error.errno == errno.EIO else 0
    data = bytearray(size)
    for page in range(offset // _PAGE_BYTES, offset // _PAGE_BYTES + pages):
        start, end = max(offset, page * _PAGE_BYTES), min(offset + size, (page + 1) * _PAGE_BYTES)
        try:
            part = read(path, start, end - start) if start < end else b""
        except OSError as error:
            if is_temporary(error):
                raise
        else:
            data[start - offset : start - offset + len(part)] = part
    return bytes(data)


def read_around_bad_sectors(fs: FileSystem, path: str, offset: int, size: int) -> bytes:
    """Like `fs.read_at`, but with zeros for bad sectors, which a checksum then shows as damage."""
    try:
        return fs.read_at(path, offset, size)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    return read_padded(fs.read_at, path, offset, min(size, fs.size(path) - offset))


def is_intact(fs: FileSystem, path: str, file: BodyFile) -> bool:
    """Return whether `path` has the content of `file`. Raises OSError if that is not known."""
    if not fs.exists(path) or fs.size(path) != file.size_bytes:
        return False
    crc = 0
    for offset in range(0, file.size_bytes, _VERIFY_BYTES):
        size = min(_VERIFY_BYTES, file.size_bytes - offset)
        crc = crc32(read_padded(fs.read_at, path, offset, size), crc)
    return crc == file.crc


def is_present(fs: FileSystem, directory: str, file: BodyFile) -> bool:
    """Return whether the file exists and has the right size."""
    path = body_path(directory, file.number)
    return fs.exists(path) and fs.size(path) == file.size_bytes


class BodyFileWriter:
    """A new body file in `directory`. The constructor does no I/O; the methods block."""

    def __init__(self, fs: FileSystem, directory: str, random: Random) -> None:
        self.number = random.getrandbits(63)
        self.size_bytes = 0
        self._fs = fs
        self._directory = directory
        self._crc = 0

    def append(self, data: bytes, should_cache: bool = True) -> int:
        """Append `data` and return its offset. Raises OSError."""
        offset = self.size_bytes
        if not offset:
            self._fs.make_directory(self._directory)
            self._file = self._fs.open(body_path(self._directory, self.number))
        self._file.write(offset, data)
        if not should_cache:
            self._file.evict()
        self._crc = crc32(data, self._crc)
        self.size_bytes += len(data)
        return offset

    @property
    def written(self) -> BodyFile:
        """The size and checksum of the data so far."""
        return BodyFile(self.number, self.size_bytes, self._crc)

    def close(self) -> BodyFile:
        """Make the file durable and close it. It must not be empty. Raises OSError."""
        self._file.sync()
        self._file.close()
        self._fs.sync_directory(self._directory)
        return self.written


class BodyFiles:
    """The directory `bodies/`.

    `worker` writes and removes files, and `reader` reads bodies. `fail` is called if a write fails,
    and must terminate the process (R17).
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        random: Random,
        worker: Worker,
        reader: Worker,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.directory = directory
        #: The complete and durable files, by number.
        self.closed: dict[int, BodyFile] = {}
        #: The numbers of the files in which damage has been found.
        self.damaged: set[int] = set()
        #: Number of damaged files that this process has found, including those since removed.
        self.damage_count = 0
        #: The part of the file that is being appended to, as of the last completed write.
        self.open_file: BodyFile | None = None
        self._writer: BodyFileWriter | None = None
        self._is_writing = False
        self._fs = fs
        self._random = random
        self._worker = worker
        self._reader = reader
        self._fail = fail

    def clean(self, needed: Iterable[BodyFile], received: Iterable[BodyFile] = ()) -> None:
        """Remove all files except those that a snapshot needs, or that a transfer has received."""
        fs, directory = self._fs, self.directory
        self.closed = {file.number: file for file in received if is_present(fs, directory, file)}
        self.closed.update((file.number, file) for file in needed)
        self.damaged = {
            number
            for number, file in self.closed.items()
            if fs.exists(self._mark_path(number)) or not is_present(fs, directory, file)
        }
        self.damage_count = len(self.damaged)
        kept = {body_path(directory, number) for number in self.closed}
        kept.update(map(self._mark_path, self.damaged))
        if fs.names(directory):
            remove_other_files(fs, directory, kept)

    def _mark_path(self, number: int) -> str:
        return f"{self.directory}/{number:016x}{_MARK_SUFFIX}"

    def append(self, data: bytes, done: Callable[[tuple[int, int]], None]) -> None:
        """Append `data` to the open file or to a new file. Call `done` with (number, offset)."""
        writer = self._writer or BodyFileWriter(self._fs, self.directory, self._random)
        self._writer = writer
        should_cache = len(self.closed) < CACHED_FILES

        def appended(offset: int) -> None:
            self.open_file = writer.written
            done((writer.number, offset))

        self._write(lambda: writer.append(data, should_cache), appended)

    def close(self, done: Callable[[None], None]) -> None:
        """Close the open file, then call `done`."""
        assert self._writer is not None

        def closed(file: BodyFile) -> None:
            self.open_file = self._writer = None
            self.closed[file.number] = file
            done(None)

        self._write(self._writer.close, closed)

    def _write[T](self, operation: Callable[[], T], on_result: Callable[[T], None]) -> None:
        assert not self._is_writing, "one body file is written at a time"

        def finished(result: T) -> None:
            self._is_writing = False
            on_result(result)

        self._is_writing = True
        run_operation(self._worker, operation, finished, self._fail)

    def read(
        self,
        number: int,
        offset: int,
        size: int,
        done: Callable[[bytes], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        """Call `done` with `size` bytes of a file, or `on_error` with a temporary error."""
        path = body_path(self.directory, number)
        run_operation(
            self._reader, lambda: read_padded(self._fs.read_at, path, offset, size), done, on_error
        )

    def list_checks(self, block_bytes: int) -> list[FileCheck]:
        """Return a check of each file, which reads `block_bytes` at a time from the disk."""
        files = [*self.closed.values(), *([self.open_file] if self.open_file is not None else [])]
        return [self._create_check(file, block_bytes) for file in files]

    def _create_check(self, file: BodyFile, block_bytes: int) -> FileCheck:
        path = body_path(self.directory, file.number)

        def verify() -> Iterator[int]:
            crc = 0
            for offset in range(0, file.size_bytes, block_bytes):
                size = min(block_bytes, file.size_bytes - offset)
                crc = crc32(read_padded(self._fs.read_uncached, path, offset, size), crc)
                yield offset + size
            if crc != file.crc or file.number in self.damaged:
                raise CorruptionError(f"{path} is damaged")

        return FileCheck(
            path,
            file.size_bytes,
            verify,
            self._reader,
            lambda: self.is_in_use(file.number),
            lambda problem: self.mark_damaged(file.number),
        )

    @property
    def numbers(self) -> set[int]:
        """The numbers of all files, including a file whose first write is in progress."""
        return {*self.closed, *([self._writer.number] if self._writer is not None else [])}

    def is_in_use(self, number: int) -> bool:
        """Return whether a file is closed or open, and has not been dropped."""
        open_file = self.open_file
        return number in self.closed or (open_file is not None and open_file.number == number)

    def mark_damaged(self, number: int) -> None:
        """Record that a file does not have the content that was written."""
        if number in self.damaged or not self.is_in_use(number):
            return
        self.damage_count += 1
        self.damaged.add(number)
        # Without the mark, the next process finds the damage when it reads or scrubs the file.
        self._worker.run(lambda: self._fs.open(self._mark_path(number)).close(), lambda error: None)

    def give_up(self, numbers: list[int]) -> None:
        """Remove closed files although jobs may need them. They then count as damaged."""
        self.damaged.update(numbers)

        def remove() -> None:
            for number in numbers:
                remove_if_exists(self._fs, body_path(self.directory, number))

        run_operation(self._worker, remove, lambda _: None, self._fail)

    @property
    def is_busy(self) -> bool:
        """Whether a file is being written, or a backlog causes large reads and removals."""
        return self._is_writing or len(self.closed) > 1

    @property
    def size_bytes(self) -> int:
        """The total size of the files."""
        open_bytes = self.open_file.size_bytes if self.open_file is not None else 0
        return open_bytes + sum(file.size_bytes for file in self.closed.values())

    def drop_unused(self, in_use: Collection[int]) -> Callable[[], None]:
        """Stop using the closed files whose numbers are not in `in_use`.

        Return a function that removes them, to be run by the worker.
        """
        numbers = [number for number in self.closed if number not in in_use]
        for number in numbers:
            del self.closed[number]
            self.damaged.discard(number)

        def remove() -> None:
            # The removal need not be durable, because `clean` repeats it.
            for number in numbers:
                remove_if_exists(self._fs, body_path(self.directory, number))
                remove_if_exists(self._fs, self._mark_path(number))

        return remove
