"""Snapshot files, each of which replaces a prefix of the log.

    file  = header, meta, piece, piece, …, end
    piece = length, crc, payload            end = a piece of length 0

Every CRC includes the previous one, so each piece can be verified separately, and the last CRC
covers the whole file. A file is renamed to `*.snap` only after it is durable and has been verified.
Damage in such a file is therefore never the result of an interrupted write.

A snapshot consists of its file and of the body files that `meta` lists (`bodies.py`). Followers and
backups receive the concatenation of these files, in that order.

A forked child process writes new snapshots (`SnapshotWriter`). Reads for followers and verification
run in a separate thread.
"""

import errno
import struct
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import accumulate, chain
from typing import Annotated, NamedTuple, NoReturn, Protocol
from zlib import crc32

import msgspec

from raftd.common.errors import ADVICE, UNDECODABLE, CorruptionError
from raftd.common.limits import LIMITS, MAX_FRAME_BYTES
from raftd.protocol.schema.levels import Since
from raftd.raft.messages import Configuration, Snapshot
from raftd.raft.ready import NO_BASE, Base
from raftd.server.storage.bodies import (
    BodyFile,
    BodyFiles,
    Read,
    body_path,
    is_intact,
    read_around_bad_sectors,
    read_padded,
)
from raftd.server.storage.disk_worker import Worker, run_operation
from raftd.server.storage.file_check import FileCheck
from raftd.server.storage.filesystem import (
    FileSystem,
    list_by_number,
    recreate_if_removed,
    remove_if_exists,
    remove_other_files,
)

FORMAT = 1
#: The format of a snapshot that has body files. Older versions must not mistake it for complete.
FORMAT_WITH_BODIES = 2

_MAGIC = b"raftdsnp"
_HEADER = struct.Struct("<8sII")  # magic, format, metadata length; then the metadata and a crc
_CRC = struct.Struct("<I")
_PIECE = struct.Struct("<II")  # length, crc
SUFFIX = ".snap"
_TAKEN = "taken.part"


class Meta(msgspec.Struct, frozen=True, omit_defaults=True):
    """Snapshot metadata: cluster, members and last entry. `time_ms` is log time."""

    cluster: str
    configuration: Configuration
    index: int
    term: int
    time_ms: int
    body_files: Annotated[tuple[BodyFile, ...], Since(8)] = ()

    @property
    def base(self) -> Base:
        """The snapshot's last entry, in the form that `Raft` expects."""
        return Base(self.index, self.term, self.time_ms)

    @property
    def body_bytes(self) -> int:
        """The total size of the body files."""
        return sum(file.size_bytes for file in self.body_files)


class SnapshotParts:
    """The positions of a snapshot's files in their concatenation."""

    def __init__(self, snapshot: Snapshot, meta: Meta) -> None:
        self.body_files = meta.body_files
        #: The size of the snapshot file.
        self.state_bytes = snapshot.size_bytes - meta.body_bytes
        sizes = (file.size_bytes for file in meta.body_files)
        self._starts = list(accumulate(sizes, initial=self.state_bytes))

    def find(self, offset: int) -> tuple[BodyFile | None, int]:
        """Return the body file that contains `offset` and its position, or (None, 0)."""
        number = bisect_right(self._starts, offset) - 1
        if 0 <= number < len(self.body_files):
            return self.body_files[number], self._starts[number]
        return None, 0


_encode_meta = msgspec.msgpack.Encoder().encode
_meta_decoder = msgspec.msgpack.Decoder(Meta)


def encode(meta: Meta, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file."""
    encoded = _encode_meta(meta)
    version = FORMAT_WITH_BODIES if meta.body_files else FORMAT
    head = _HEADER.pack(_MAGIC, version, len(encoded)) + encoded
    crc = crc32(head)
    yield head + _CRC.pack(crc)
    for piece in pieces:
        crc = crc32(piece, crc32(_CRC.pack(len(piece)), crc))
        yield _PIECE.pack(len(piece), crc) + piece
    yield _PIECE.pack(0, crc32(_CRC.pack(0), crc))


def _limit_size(max_bytes: int, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield `parts`. Raises OSError if they exceed `max_bytes`."""
    size = 0
    for part in parts:
        size += len(part)
        if size > max_bytes:
            raise OSError(
                errno.ENOSPC,
                f"the snapshot exceeds the {max(0, max_bytes)} bytes of available disk space",
            )
        yield part


class SnapshotReader:
    """Reads a snapshot file sequentially. Raises CorruptionError if the file is damaged."""

    def __init__(self, fs: FileSystem, path: str, is_cached: bool = True) -> None:
        self._fs = fs
        self._path = path
        read = partial(read_around_bad_sectors, fs)
        self._read = partial(read if is_cached else fs.read_uncached, path)
        head = self._read(0, _HEADER.size)
        if len(head) < _HEADER.size:
            self._raise_damaged(0)
        magic, version, length = _HEADER.unpack(head)
        rest = self._read(len(head), min(length, MAX_FRAME_BYTES) + _CRC.size)
        self._crc = crc32(rest[:length], crc32(head))
        if magic == _MAGIC and version not in (FORMAT, FORMAT_WITH_BODIES):
            raise CorruptionError(
                f"{path}: unsupported snapshot format {version} "
                f"(supported: {FORMAT} and {FORMAT_WITH_BODIES})",
                "Nothing was changed",
            )
        if magic != _MAGIC or rest[length:] != _CRC.pack(self._crc):
            self._raise_damaged(0)
        try:
            self.meta = _meta_decoder.decode(rest[:length])
        except UNDECODABLE:
            self._raise_damaged(0)
        self._offset = len(head) + len(rest)

    def _raise_damaged(self, offset: int) -> NoReturn:
        raise CorruptionError(
            f"{self._path}, offset {offset}: the snapshot is damaged", "Nothing was changed", ADVICE
        )

    def pieces(self) -> Iterator[bytes]:
        """Yield all pieces. They are intact if iteration completes without an exception."""
        while True:
            offset = self._offset
            head = self._read(offset, _PIECE.size)
            if len(head) < _PIECE.size:
                self._raise_damaged(offset)
            length, crc = _PIECE.unpack(head)
            is_valid_length = 0 < length <= MAX_FRAME_BYTES
            piece = self._read(offset + _PIECE.size, length) if is_valid_length else b""
            self._crc = crc32(piece, crc32(_CRC.pack(length), self._crc))
            if crc != self._crc or len(piece) != length:
                self._raise_damaged(offset)
            self._offset += _PIECE.size + length
            if not length:
                return
            yield piece

    def verify_in_steps(self) -> Iterator[int]:
        """Read and verify the whole file, and yield the offset after each piece."""
        for _ in self.pieces():
            yield self._offset
        if self._offset != self._fs.size(self._path):
            self._raise_damaged(self._offset)

    def verify(self) -> Snapshot:
        """Read and verify the whole file, but not its body files."""
        for _ in self.verify_in_steps():
            pass
        size_bytes = self._offset + self.meta.body_bytes
        return Snapshot(self.meta.index, self.meta.term, size_bytes, self._crc)


def snapshot_path(directory: str, snapshot: Snapshot | Meta) -> str:
    """Return the path of a snapshot file."""
    return f"{directory}/{snapshot.index:016d}-{snapshot.term}{SUFFIX}"


class FoundSnapshot(NamedTuple):
    """The newest intact snapshot, if any, and the problem and index of a newer, damaged one."""

    snapshot: Snapshot | None = None
    meta: Meta | None = None
    damage: CorruptionError | None = None
    damaged_index: int = 0

    @property
    def base(self) -> Base:
        """The last entry of the intact snapshot."""
        return self.meta.base if self.meta is not None else NO_BASE


def find_newest(fs: FileSystem, directory: str) -> FoundSnapshot:
    """Find and verify the newest intact snapshot. Raises CorruptionError if it was renamed.

    Body files are not read, because that could take hours.
    """
    found = FoundSnapshot()
    for name in reversed(list_by_number(fs, directory)):
        if not name.endswith(SUFFIX):
            continue
        path, index = f"{directory}/{name}", name.partition("-")[0]
        try:
            reader = SnapshotReader(fs, path)
            snapshot = reader.verify()
        except CorruptionError as damage:
            if not index.isdigit():
                raise
            if found.damage is None:
                found = FoundSnapshot(damage=damage, damaged_index=int(index))
            continue
        if path != snapshot_path(directory, snapshot):
            raise CorruptionError(
                f"{path}: wrong file name for the snapshot of entry {snapshot.index}",
                "Nothing was changed",
            )
        return found._replace(snapshot=snapshot, meta=reader.meta)
    return found


Done = Callable[[BaseException | None], None]
#: Returns the bytes to send for an offset and a size in a body file. It runs in another thread.
BodyFilter = Callable[[BodyFile, Read, int, int], bytes]


class SnapshotWriter(Protocol):
    """Writes files in a forked child process while this process continues."""

    def write(self, path: str, parts: Callable[[], Iterator[bytes]], done: Done) -> None:
        """Durably write the output of `parts()` to a new file at `path`.

        `parts` sees the state as of this call. `done` is called with None on success, or with the
        exception.
        """


class Snapshots:
    """The directory `snap/`.

    `fail` is called if a write fails, and must terminate the process (R17). `on_damage` is called
    with the problem of a damaged snapshot.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        bodies: BodyFiles,
        snapshot_writer: SnapshotWriter,
        worker: Worker,
        fail: Callable[[BaseException], None],
        on_damage: Callable[[str], None],
        chunk_bytes: int = LIMITS.snapshot_chunk_bytes,
    ) -> None:
        self.directory = directory
        #: The newest snapshot and its metadata.
        self.newest: Snapshot | None = None
        self.meta: Meta | None = None
        #: Whether a child process is writing a snapshot.
        self.is_writing = False
        #: The snapshots on disk whose files are damaged. They are not sent.
        self.damaged: set[Snapshot] = set()
        self._on_damage = on_damage
        self._fs = fs
        self._snapshot_writer = snapshot_writer
        self._worker = worker
        self._fail = fail
        self._chunk_bytes = chunk_bytes
        self._bodies = bodies
        # All snapshots on disk.
        self._parts: dict[Snapshot, SnapshotParts] = {}
        # The body files of the snapshot that is being written.
        self._taken_files: tuple[BodyFile, ...] = ()
        # The snapshots, and the numbers of the body files, that are verified and being sent.
        self._verified: set[Snapshot | int] = set()
        # Number of operations in progress on the snapshot writer and the worker.
        self._pending_operations = 0

    def _path(self, snapshot: Snapshot) -> str:
        return snapshot_path(self.directory, snapshot)

    # -- opening ------------------------------------------------------------------------------

    def clean(self) -> None:
        """Remove old, incomplete and temporary files left by earlier processes."""
        self._fs.make_directory(self.directory)
        newest = self._path(self.newest) if self.newest is not None else ""
        remove_other_files(self._fs, self.directory, {newest})

    def pieces(self) -> Iterator[bytes]:
        """Return the pieces of the newest snapshot. Raises CorruptionError."""
        assert self.newest is not None
        return SnapshotReader(self._fs, self._path(self.newest)).pieces()

    # -- creation -----------------------------------------------------------------------------

    def take(
        self,
        meta: Meta,
        pieces: Callable[[], Iterator[bytes]],
        max_bytes: int,
        done: Callable[[Snapshot | None, str], None],
    ) -> None:
        """Write a snapshot of the current state, with a maximum size of `max_bytes`.

        `done` is called with the snapshot once the file is durable and verified, or with None and
        an error message. After an error, the log still has all entries. A snapshot with the same
        index is replaced atomically.
        """
        assert self.newest is None or meta.index >= self.newest.index, "snapshots advance (I9)"
        path = f"{self.directory}/{_TAKEN}"
        self._taken_files = meta.body_files
        with suppress(OSError):  # the write then fails, and reports the error
            recreate_if_removed(self._fs, self.directory)

        def verify() -> Snapshot:
            snapshot = SnapshotReader(self._fs, path).verify()
            self._fs.rename(path, self._path(snapshot))
            self._fs.sync_directory(self.directory)
            return snapshot

        def verified(snapshot: Snapshot) -> None:
            self._taken_files = ()
            self.add(snapshot, meta)
            done(snapshot, "")

        def written(error: BaseException | None) -> None:
            self.is_writing = False
            self._pending_operations -= 1
            if error is not None:
                # The partial snapshot would use space that the log needs.
                self._taken_files = ()
                self._run(
                    lambda: remove_if_exists(self._fs, path), lambda _: done(None, str(error))
                )
            else:
                self._run(verify, verified)

        self.is_writing = True
        self._pending_operations += 1
        self._snapshot_writer.write(
            path, lambda: _limit_size(max_bytes, encode(meta, pieces())), written
        )

    def add(self, snapshot: Snapshot, meta: Meta) -> None:
        """Record that the files of a snapshot are durable."""
        self._forget([other for other in self._parts if other.index == snapshot.index])
        self._parts[snapshot] = SnapshotParts(snapshot, meta)
        # A newer snapshot from the leader may have been installed while this one was written.
        if self.newest is None or self.newest.index <= meta.index:
            self.newest, self.meta = snapshot, meta

    def _forget(self, snapshots: Iterable[Snapshot]) -> None:
        for snapshot in snapshots:
            del self._parts[snapshot]
            self.damaged.discard(snapshot)
            self._verified.discard(snapshot)

    @property
    def stored(self) -> Collection[Snapshot]:
        """All snapshots on disk."""
        return self._parts.keys()

    @property
    def state_bytes(self) -> int:
        """The size of the newest snapshot without its body files, or 0."""
        return self._parts[self.newest].state_bytes if self.newest is not None else 0

    @property
    def body_files(self) -> tuple[BodyFile, ...]:
        """The body files of the newest snapshot."""
        return self.meta.body_files if self.meta is not None else ()

    def list_newest_files(self) -> list[str]:
        """Return the paths of the newest snapshot and its body files."""
        if self.newest is None:
            return []
        numbers = (file.number for file in self.body_files)
        return [self._path(self.newest), *(body_path(self._bodies.directory, n) for n in numbers)]

    def remove_older(
        self, in_use: Collection[Snapshot], files_in_use: Iterable[int], done: Callable[[], None]
    ) -> None:
        """Remove all snapshots except the newest and the intact ones in use, then call `done`.

        Also remove the body files that no remaining snapshot needs, except `files_in_use`.
        """
        newest_index = self.newest.index if self.newest is not None else 0
        older = [
            snapshot
            for snapshot in self._parts
            if snapshot.index < newest_index
            and (snapshot not in in_use or snapshot in self.damaged)
        ]
        self._forget(older)
        needed = chain(self._taken_files, *(parts.body_files for parts in self._parts.values()))
        remove_bodies = self._bodies.drop_unused({*files_in_use, *(file.number for file in needed)})

        def remove() -> None:
            recreate_if_removed(self._fs, self.directory)
            for snapshot in older:
                remove_if_exists(self._fs, self._path(snapshot))
            self._fs.sync_directory(self.directory)
            remove_bodies()

        self._run(remove, lambda _: done())

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being written, verified, read or removed."""
        return self._pending_operations > 0

    def _run[T](self, operation: Callable[[], T], on_result: Callable[[T], None]) -> None:
        def finished(result: T) -> None:
            self._pending_operations -= 1
            on_result(result)

        self._pending_operations += 1
        run_operation(self._worker, operation, finished, self._fail)

    # -- verification -------------------------------------------------------------------------

    def list_checks(self) -> list[FileCheck]:
        """Return a check of each snapshot file, which reads from the disk."""
        return [self._create_check(snapshot, is_cached=False) for snapshot in self._parts]

    def _create_check(self, snapshot: Snapshot, is_cached: bool) -> FileCheck:
        path, parts = self._path(snapshot), self._parts[snapshot]

        def verify() -> Iterator[int]:
            yield from SnapshotReader(self._fs, path, is_cached).verify_in_steps()

        def is_in_use() -> bool:
            return self._parts.get(snapshot) is parts

        def on_damage(problem: str) -> None:
            if snapshot not in self.damaged:
                self.damaged.add(snapshot)
                self._on_damage(problem)

        return FileCheck(path, parts.state_bytes, verify, self._worker, is_in_use, on_damage)

    def verify(self, snapshot: Snapshot, done: Callable[[], None]) -> None:
        """Read the file of a snapshot that is about to be sent, then call `done`."""
        self._verified.add(snapshot)
        self._create_check(snapshot, is_cached=True).advance(snapshot.size_bytes, lambda _: done())

    # -- reads for followers and backups ------------------------------------------------------

    def find_parts(self, snapshot: Snapshot) -> SnapshotParts | None:
        """Return the positions of a snapshot's files, or None if it has been removed."""
        return self._parts.get(snapshot)

    def read_pieces(
        self, snapshot: Snapshot, on_piece: Callable[[bytes], None], done: Callable[[bool], None]
    ) -> None:
        """Pass each piece to `on_piece`, then call `done` with whether all could be read."""

        def read() -> Iterator[bytes]:
            yield from SnapshotReader(self._fs, self._path(snapshot)).pieces()

        def piece_read(piece: bytes | None) -> None:
            if piece is None:
                done(True)
                return
            on_piece(piece)
            run_operation(self._worker, read_next, piece_read, failed)

        def failed(error: BaseException) -> None:
            if snapshot in self._parts:
                self.verify(snapshot, lambda: done(False))  # records any damage
            else:
                done(False)

        pieces = read()

        def read_next() -> bytes | None:
            return next(pieces, None)

        run_operation(self._worker, read_next, piece_read, failed)

    def fetch(
        self,
        snapshot: Snapshot,
        offset: int,
        done: Callable[[bytes], None],
        includes_damaged: bool = True,
        read_through: BodyFilter | None = None,
    ) -> None:
        """Read a chunk and call `done` with it. A chunk does not extend beyond its file.

        The chunk is empty if the snapshot is removed or damaged, after a temporary error, and for a
        damaged body file unless `includes_damaged` is true. A file is verified each time before it
        is sent, so that this node repairs its own damage. Body files pass `read_through`.
        """
        parts = self._parts.get(snapshot)
        if parts is None or snapshot in self.damaged:
            self._run(bytes, done)
            return
        file, start = parts.find(offset)
        if file is not None:
            self._fetch_bodies(file, offset - start, done, includes_damaged, read_through)
            return
        if snapshot not in self._verified:
            self.verify(snapshot, lambda: None)  # the worker finishes this before the read
        size = min(self._chunk_bytes, parts.state_bytes - offset)

        def read() -> bytes:
            try:
                return read_padded(self._fs.read_at, self._path(snapshot), offset, size)
            except OSError, MemoryError:  # the receiver asks again
                return b""

        def finished(chunk: bytes) -> None:
            if offset + size >= parts.state_bytes:
                self._verified.discard(snapshot)
            done(b"" if snapshot in self.damaged else chunk)

        self._run(read, finished)

    def _fetch_bodies(
        self,
        file: BodyFile,
        offset: int,
        done: Callable[[bytes], None],
        includes_damaged: bool,
        read_through: BodyFilter | None,
    ) -> None:
        fs, bodies, number = self._fs, self._bodies, file.number
        path = body_path(bodies.directory, number)
        size = min(self._chunk_bytes, file.size_bytes - offset)
        should_verify = number not in self._verified and number not in bodies.damaged
        read_part: Read = partial(read_padded, fs.read_at, path)
        if read_through is not None:
            read_part = partial(read_through, file, read_part)

        def read() -> tuple[bytes, bool]:
            try:
                is_damaged = should_verify and not is_intact(fs, path, file)
                return read_part(offset, size), is_damaged
            except OSError, MemoryError:  # the receiver asks again
                return b"", False

        def finished(result: tuple[bytes, bool]) -> None:
            chunk, is_damaged = result
            if is_damaged:
                bodies.mark_damaged(number)
            if chunk and offset + size < file.size_bytes:
                self._verified.add(number)
            else:
                self._verified.discard(number)
            done(chunk if includes_damaged or number not in bodies.damaged else b"")

        self._run(read, finished)
