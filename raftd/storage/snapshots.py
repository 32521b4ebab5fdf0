"""Storage and transfer of snapshot files, each of which replaces a prefix of the log.

    file  = header, meta, piece, piece, …, end
    piece = length, crc, payload            end = a piece of length 0

Every CRC includes the previous one, so each piece can be verified separately, and the last CRC
covers the whole file. A file is renamed to `*.snap` only after it is durable and has been verified.
Damage in such a file is therefore never the result of an interrupted write.

A forked child process writes new snapshots (`SnapshotWriter`). Snapshots from the leader are
written from received chunks. Reads for followers and verification run in a separate thread.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import NoReturn, Protocol, TypeVar
from zlib import crc32

import msgspec

from raftd.errors import ADVICE, UNDECODABLE, CorruptionError
from raftd.limits import LIMITS, MAX_FRAME_BYTES, SNAPSHOT_CHUNKS_IN_FLIGHT
from raftd.raft.messages import Configuration, Snapshot
from raftd.raft.ready import Base
from raftd.storage.filesystem import FileSystem
from raftd.storage.worker import Worker, run_operation

_T = TypeVar("_T")

FORMAT = 1

_MAGIC = b"raftdsnp"
_HEADER = struct.Struct("<8sII")  # magic, format, metadata length; then the metadata and a crc
_CRC = struct.Struct("<I")
_PIECE = struct.Struct("<II")  # length, crc
SUFFIX = ".snap"
_TAKEN = "taken.part"
_RECEIVED = "received.part"


class Meta(msgspec.Struct, frozen=True):
    """Snapshot metadata: cluster, members and last entry. `time_ms` is log time."""

    cluster: str
    configuration: Configuration
    index: int
    term: int
    time_ms: int

    @property
    def base(self) -> Base:
        """The snapshot's last entry, in the form that `Raft` expects."""
        return Base(self.index, self.term, self.time_ms)


_encode_meta = msgspec.msgpack.Encoder().encode
_meta_decoder = msgspec.msgpack.Decoder(Meta)


def encode(meta: Meta, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file."""
    encoded = _encode_meta(meta)
    head = _HEADER.pack(_MAGIC, FORMAT, len(encoded)) + encoded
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
                f"the snapshot exceeds the {max_bytes} bytes of available disk space",
            )
        yield part


class SnapshotReader:
    """Reads a snapshot file sequentially. Raises CorruptionError if the file is damaged."""

    def __init__(self, fs: FileSystem, path: str) -> None:
        self._fs = fs
        self._path = path
        head = fs.read_at(path, 0, _HEADER.size)
        if len(head) < _HEADER.size:
            self._raise_damaged(0)
        magic, version, length = _HEADER.unpack(head)
        if magic == _MAGIC and version != FORMAT:
            raise CorruptionError(
                f"{path}: unsupported snapshot format {version} (supported: {FORMAT})",
                "Nothing was changed",
            )
        rest = fs.read_at(path, len(head), min(length, MAX_FRAME_BYTES) + _CRC.size)
        self._crc = crc32(rest[:length], crc32(head))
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
            head = self._fs.read_at(self._path, offset, _PIECE.size)
            if len(head) < _PIECE.size:
                self._raise_damaged(offset)
            length, crc = _PIECE.unpack(head)
            piece = (
                self._fs.read_at(self._path, offset + _PIECE.size, length)
                if 0 < length <= MAX_FRAME_BYTES
                else b""
            )
            self._crc = crc32(piece, crc32(_CRC.pack(length), self._crc))
            if crc != self._crc or len(piece) != length:
                self._raise_damaged(offset)
            self._offset += _PIECE.size + length
            if not length:
                return
            yield piece

    def verify(self) -> Snapshot:
        """Read and verify the whole file."""
        for _ in self.pieces():
            pass
        if self._offset != self._fs.size(self._path):
            self._raise_damaged(self._offset)
        return Snapshot(self.meta.index, self.meta.term, self._offset, self._crc)


def snapshot_path(directory: str, snapshot: Snapshot | Meta) -> str:
    """Return the path of a snapshot file."""
    return f"{directory}/{snapshot.index:016d}-{snapshot.term}{SUFFIX}"


Done = Callable[[BaseException | None], None]


class SnapshotWriter(Protocol):
    """Writes files in a forked child process while this process continues."""

    def write(self, path: str, parts: Callable[[], Iterator[bytes]], done: Done) -> None:
        """Durably write the output of `parts()` to a new file at `path`.

        `parts` sees the state as of this call. `done` is called with None on success, or with the
        exception.
        """


class Snapshots:
    """The directory `snap/`.

    `fail` is called on the first disk error and must terminate the process (R17).
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        snapshot_writer: SnapshotWriter,
        worker: Worker,
        fail: Callable[[BaseException], None],
        chunk_bytes: int = LIMITS.snapshot_chunk_bytes,
    ) -> None:
        self.directory = directory
        #: The newest snapshot and its metadata.
        self.newest: Snapshot | None = None
        self.meta: Meta | None = None
        self._fs = fs
        self._snapshot_writer = snapshot_writer
        self._worker = worker
        self._fail = fail
        self._chunk_bytes = chunk_bytes
        self._receiving: Snapshot | None = None
        self._received_path = f"{directory}/{_RECEIVED}"
        self._received_bytes = 0
        # Number of operations in progress on the snapshot writer and the worker.
        self._pending_operations = 0
        self._is_writing_chunk = False
        # Chunks received while another chunk was being written.
        self._queued_chunks: list[tuple[Snapshot, int, bytes, Callable[[int], None]]] = []

    def _path(self, snapshot: Snapshot) -> str:
        return snapshot_path(self.directory, snapshot)

    # -- opening ------------------------------------------------------------------------------

    def recover(self) -> Meta | None:
        """Find and verify the newest snapshot. Raises CorruptionError. No file is changed."""
        names = [name for name in self._fs.names(self.directory) if name.endswith(SUFFIX)]
        if not names:
            return None
        path = f"{self.directory}/{names[-1]}"
        reader = SnapshotReader(self._fs, path)
        if path != snapshot_path(self.directory, reader.meta):
            raise CorruptionError(
                f"{path}: wrong file name for the snapshot of entry {reader.meta.index}",
                "Nothing was changed",
            )
        self.newest, self.meta = reader.verify(), reader.meta
        return self.meta

    def clean(self) -> None:
        """Remove old, incomplete and temporary files left by earlier processes."""
        self._fs.make_directory(self.directory)
        newest = self._path(self.newest) if self.newest is not None else ""
        for name in self._fs.names(self.directory):
            if f"{self.directory}/{name}" != newest:
                self._fs.remove(f"{self.directory}/{name}")
        self._fs.sync_directory(self.directory)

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
        an error message. After an error, the log still has all entries.
        """
        path = f"{self.directory}/{_TAKEN}"

        def verify() -> Snapshot:
            snapshot = SnapshotReader(self._fs, path).verify()
            self._fs.rename(path, self._path(snapshot))
            self._fs.sync_directory(self.directory)
            return snapshot

        def verified(snapshot: Snapshot) -> None:
            # A newer snapshot from the leader may have been installed in the meantime.
            if self.newest is None or self.newest.index < meta.index:
                self.newest, self.meta = snapshot, meta
            done(snapshot, "")

        def written(error: BaseException | None) -> None:
            self._pending_operations -= 1
            if error is not None:
                # The partial snapshot would use space that the log needs.
                self._run(lambda: self._remove_if_exists(path), lambda _: done(None, str(error)))
            else:
                self._run(verify, verified)

        self._pending_operations += 1
        self._snapshot_writer.write(
            path, lambda: _limit_size(max_bytes, encode(meta, pieces())), written
        )

    def _remove_if_exists(self, path: str) -> None:
        if self._fs.exists(path):
            self._fs.remove(path)

    def remove_older(self, in_use: Iterable[Snapshot], done: Callable[[], None]) -> None:
        """Remove all snapshots except the newest and those in use, then call `done`."""
        assert self.newest is not None
        newest = self._path(self.newest)
        keep = {self._path(snapshot) for snapshot in in_use}

        def remove() -> None:
            for name in self._fs.names(self.directory):
                path = f"{self.directory}/{name}"
                if name.endswith(SUFFIX) and path < newest and path not in keep:
                    self._fs.remove(path)
            self._fs.sync_directory(self.directory)

        self._run(remove, lambda _: done())

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being written, verified, received or removed."""
        return self._pending_operations > 0 or self._receiving is not None

    def _run(self, operation: Callable[[], _T], on_result: Callable[[_T], None]) -> None:
        def finished(result: _T) -> None:
            self._pending_operations -= 1
            on_result(result)

        self._pending_operations += 1
        run_operation(self._worker, operation, finished, self._fail)

    # -- sending to followers -----------------------------------------------------------------

    def fetch(self, snapshot: Snapshot, offset: int, done: Callable[[bytes], None]) -> None:
        """Read a chunk and call `done` with it.

        If the file has been removed, `done` is not called: no follower needs the chunk.
        """
        path = self._path(snapshot)

        def read() -> bytes | None:
            return (
                self._fs.read_at(path, offset, self._chunk_bytes) if self._fs.exists(path) else None
            )

        def finished(chunk: bytes | None) -> None:
            if chunk is not None:
                done(chunk)

        self._run(read, finished)

    # -- receiving from the leader ------------------------------------------------------------

    def store_chunk(
        self, snapshot: Snapshot, offset: int, data: bytes, done: Callable[[int], None]
    ) -> None:
        """Store a chunk of the leader's snapshot. Call `done` with the total bytes stored."""
        # Queue as many chunks as can be in flight. The leader resends any others.
        if self._is_writing_chunk:
            if len(self._queued_chunks) < SNAPSHOT_CHUNKS_IN_FLIGHT:
                self._queued_chunks.append((snapshot, offset, data, done))
            return
        if snapshot != self._receiving:
            self._receiving, self._received_bytes = snapshot, 0
        if offset != self._received_bytes or not data or offset + len(data) > snapshot.size_bytes:
            done(self._received_bytes)
            return
        self._is_writing_chunk = True

        def write() -> None:
            if offset == 0:
                self._remove_if_exists(self._received_path)
            with closing(self._fs.open(self._received_path)) as file:
                file.write(offset, data)

        def written(_: None) -> None:
            self._is_writing_chunk = False
            self._received_bytes += len(data)
            done(self._received_bytes)
            queued, self._queued_chunks = self._queued_chunks, []
            for chunk in queued:
                self.store_chunk(*chunk)

        self._run(write, written)

    @property
    def is_receiving(self) -> bool:
        """Whether an incoming snapshot exists, either partial or complete."""
        return self._receiving is not None

    @property
    def is_incomplete(self) -> bool:
        """Whether a snapshot has been only partially received."""
        return self._receiving is not None and 0 < self._received_bytes < self._receiving.size_bytes

    def discard_received(self, index: int) -> None:
        """Remove the received snapshot if it contains no entries after `index`."""
        if (
            self._receiving is not None
            and self._receiving.index <= index
            and not self._is_writing_chunk
        ):
            self._receiving, self._received_bytes = None, 0
            self._run(lambda: self._remove_if_exists(self._received_path), lambda _: None)

    def is_complete(self, snapshot: Snapshot) -> bool:
        """Return whether `snapshot` has been received completely."""
        return (
            snapshot == self._receiving
            and self._received_bytes >= snapshot.size_bytes > 0
            and not self._is_writing_chunk
        )

    def verify_received(self, done: Callable[[Meta | None], None]) -> None:
        """Make the received snapshot durable and verify it, then call `done` with its metadata.

        If the snapshot is corrupt, discard it so that the leader resends it, and call `done` with
        None.
        """
        received = self._receiving
        assert received is not None
        self._is_writing_chunk = True

        def verify() -> Meta | None:
            with closing(self._fs.open(self._received_path)) as file:
                file.sync()
            with suppress(CorruptionError):
                reader = SnapshotReader(self._fs, self._received_path)
                if reader.verify() == received:
                    return reader.meta
            return None

        def verified(meta: Meta | None) -> None:
            self._is_writing_chunk = False
            self._queued_chunks.clear()
            if meta is None:
                self._receiving = None
            done(meta)

        self._run(verify, verified)

    def received_pieces(self) -> Iterator[bytes]:
        """Return the pieces of the received snapshot. Raises CorruptionError."""
        return SnapshotReader(self._fs, self._received_path).pieces()

    def rename_received(self, snapshot: Snapshot) -> None:
        """Give the received file its final name, durably.

        This blocks: call it in the writer thread.
        """
        self._fs.rename(self._received_path, self._path(snapshot))
        self._fs.sync_directory(self.directory)

    def received_installed(self, snapshot: Snapshot, meta: Meta) -> None:
        """Record that the received snapshot is now the newest."""
        self.newest, self.meta = snapshot, meta
        self._receiving = None
