"""The reception of a snapshot from the leader.

The chunks arrive in order: first those of the snapshot file, then those of its body files. A body
file is verified and closed as soon as it is complete. Body files that this node already has are
skipped, so a transfer resumes after a restart, and after the leader has taken a newer snapshot.

A body file with a wrong checksum is requested once more. If it is wrong again, the leader's copy is
damaged. The file is then kept and marked, because the cluster may need this node to commit.

While the rest of the snapshot does not fit on the disk, chunks get no reply. The leader then stops
sending data, and asks again after an election timeout.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

from raftd.common.errors import CorruptionError
from raftd.common.limits import LIMITS, SNAPSHOT_CHUNKS_IN_FLIGHT
from raftd.raft.messages import Snapshot
from raftd.server.storage.bodies import BodyFile, BodyFiles, body_path, is_intact
from raftd.server.storage.disk_worker import Worker, run_operation
from raftd.server.storage.filesystem import (
    FileSystem,
    recreate_if_removed,
    remove_if_exists,
    write_and_sync,
)
from raftd.server.storage.snapshots import Meta, SnapshotParts, SnapshotReader, snapshot_path

_RECEIVED = "received.part"


class IncomingSnapshot:
    """The snapshot that is being received into `directory` and `bodies`, if any.

    `fail` is called on the first disk error other than a lack of space, and must terminate the
    process (R17).
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        bodies: BodyFiles,
        worker: Worker,
        fail: Callable[[BaseException], None],
        chunk_bytes: int = LIMITS.snapshot_chunk_bytes,
    ) -> None:
        #: The body files of the latest snapshot whose header has arrived.
        self.body_files: tuple[BodyFile, ...] = ()
        #: Returns whether the disk has room for this many more bytes of a snapshot.
        self.has_room: Callable[[Snapshot, int], bool] = lambda snapshot, size_bytes: True
        #: Number of chunks that this process has received.
        self.received_chunks = 0
        self._fs = fs
        self._directory = directory
        self._bodies = bodies
        self._worker = worker
        self._terminate = fail
        self._chunk_bytes = chunk_bytes
        self._path = f"{directory}/{_RECEIVED}"
        self._body_path = f"{bodies.directory}/{_RECEIVED}"
        self._snapshot: Snapshot | None = None
        # None until the header of the snapshot file has arrived.
        self._parts: SnapshotParts | None = None
        self._stored_bytes = 0
        # The number of the body file that is being requested for the second time.
        self._repeated_file: int | None = None
        self._is_writing = False
        # Chunks received while another chunk was being written.
        self._queued_chunks: list[tuple[Snapshot, int, bytes, Callable[[int], None]]] = []

    def recover(self) -> None:
        """Set `body_files` from the transfer that an earlier process has left unfinished."""
        meta = self._read_meta() if self._fs.exists(self._path) else None
        self.body_files = meta.body_files if meta is not None else ()

    def _read_meta(self) -> Meta | None:
        with suppress(CorruptionError):
            return SnapshotReader(self._fs, self._path).meta
        return None

    @property
    def is_receiving(self) -> bool:
        """Whether an incoming snapshot exists, either partial or complete."""
        return self._snapshot is not None

    @property
    def is_incomplete(self) -> bool:
        """Whether a snapshot has been only partially received."""
        return self._snapshot is not None and 0 < self._stored_bytes < self._snapshot.size_bytes

    def is_complete(self, snapshot: Snapshot) -> bool:
        """Return whether `snapshot` has been received completely."""
        return (
            snapshot == self._snapshot
            and self._stored_bytes >= snapshot.size_bytes > 0
            and not self._is_writing
        )

    def store_chunk(
        self, snapshot: Snapshot, offset: int, data: bytes, done: Callable[[int], None]
    ) -> None:
        """Store a chunk of the leader's snapshot. Call `done` with the offset of the next chunk."""
        self.received_chunks += 1
        # Queue as many chunks as can be in flight. The leader resends any others.
        if self._is_writing:
            if len(self._queued_chunks) < SNAPSHOT_CHUNKS_IN_FLIGHT:
                self._queued_chunks.append((snapshot, offset, data, done))
            return
        if snapshot != self._snapshot:
            self._snapshot, self._parts, self._stored_bytes = snapshot, None, 0
        if not self.has_room(snapshot, self._count_missing_bytes(snapshot)):
            if self._parts is None:  # the files of an earlier transfer may be in the way
                self._abandon()
                self._snapshot, self._stored_bytes = snapshot, 0
            return
        if offset != self._stored_bytes or not data or offset + len(data) > snapshot.size_bytes:
            done(self._stored_bytes)
            return

        def stored(next_offset: int) -> None:
            self._is_writing = False
            self._stored_bytes = self._skip_closed(next_offset)
            done(self._stored_bytes)
            queued, self._queued_chunks = self._queued_chunks, []
            for chunk in queued:
                self.store_chunk(*chunk)

        self._is_writing = True
        file, start = self._parts.find(offset) if self._parts is not None else (None, 0)
        if file is None:
            self._store_in_snapshot_file(snapshot, offset, data, stored)
        else:
            self._store_in_body_file(file, start, offset - start, data, stored)

    def _count_missing_bytes(self, snapshot: Snapshot) -> int:
        """Return the size of the data that is known to be missing."""
        parts, stored_bytes = self._parts, self._stored_bytes
        if parts is None:
            return min(self._chunk_bytes, snapshot.size_bytes - stored_bytes)
        closed = self._bodies.closed
        file, start = parts.find(stored_bytes)
        missing_bytes = sum(f.size_bytes for f in parts.body_files if closed.get(f.number) != f)
        if file is not None:
            return max(0, missing_bytes - (stored_bytes - start))
        return missing_bytes + max(0, parts.state_bytes - stored_bytes)

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, OSError) or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            self._terminate(error)
            return
        # Nothing depends on the partial files. The complete body files are kept.
        body_files, self._is_writing = self.body_files, False
        self._queued_chunks.clear()
        self._abandon()
        self.body_files = body_files

    def _skip_closed(self, offset: int) -> int:
        while self._parts is not None:
            file, start = self._parts.find(offset)
            if file is None or self._bodies.closed.get(file.number) != file:
                break
            offset = start + file.size_bytes
        return offset

    def _write(self, path: str, offset: int, data: bytes, should_sync: bool = False) -> None:
        if offset == 0:
            recreate_if_removed(self._fs, self._directory)
            remove_if_exists(self._fs, path)
        with closing(self._fs.open(path)) as file:
            file.write(offset, data)
            if should_sync:
                file.sync()

    def _store_in_snapshot_file(
        self, snapshot: Snapshot, offset: int, data: bytes, stored: Callable[[int], None]
    ) -> None:
        needs_meta = self._parts is None

        def write() -> Meta | None:
            self._write(self._path, offset, data)
            meta = self._read_meta() if needs_meta else None
            if meta is not None and meta.body_files:  # for `recover` after a power failure
                write_and_sync(self._fs, self._path, offset, data)
                self._fs.sync_directory(self._directory)
            return meta

        def written(meta: Meta | None) -> None:
            if meta is not None:
                self._parts, self.body_files = SnapshotParts(snapshot, meta), meta.body_files
            stored(offset + len(data))

        run_operation(self._worker, write, written, self._fail)

    def _store_in_body_file(
        self, file: BodyFile, start: int, offset: int, data: bytes, stored: Callable[[int], None]
    ) -> None:
        """Store a chunk at `offset` of `file`, which begins at `start` of the snapshot."""
        fs, directory = self._fs, self._bodies.directory
        is_last = offset + len(data) >= file.size_bytes
        is_repeated = file.number == self._repeated_file

        def write() -> bool:
            if offset == 0:
                fs.make_directory(directory)
            self._write(self._body_path, offset, data, should_sync=is_last)
            is_valid = is_last and is_intact(fs, self._body_path, file)
            if is_valid or (is_last and is_repeated):
                fs.rename(self._body_path, body_path(directory, file.number))
                fs.sync_directory(directory)
            return is_valid

        def written(is_valid: bool) -> None:
            if is_valid or (is_last and is_repeated):
                self._bodies.closed[file.number] = file
                if not is_valid:
                    self._bodies.mark_damaged(file.number)
            elif is_last:
                self._repeated_file = file.number
            stored(start if is_last else start + offset + len(data))

        run_operation(self._worker, write, written, self._fail)

    def discard(self, index: int) -> None:
        """Remove the received snapshot if it contains no entries after `index`."""
        if self._snapshot is not None and self._snapshot.index <= index and not self._is_writing:
            self._abandon()

    def remove_leftovers(self) -> None:
        """Give up the files of an interrupted transfer, unless a transfer is in progress."""
        if self._snapshot is None:
            self._abandon()

    def _abandon(self) -> None:
        self.forget()
        run_operation(self._worker, self._remove, lambda _: None, self._terminate)

    def _remove(self) -> None:
        remove_if_exists(self._fs, self._path)
        remove_if_exists(self._fs, self._body_path)

    def forget(self) -> None:
        """End the transfer. Its body files are no longer protected from removal."""
        self._snapshot, self.body_files = None, ()

    def verify(self, done: Callable[[Meta | None], None]) -> None:
        """Make the complete snapshot durable and verify it, then call `done` with its metadata.

        If the snapshot is corrupt, discard it so that the leader resends it, and call `done` with
        None.
        """
        received = self._snapshot
        assert received is not None
        self._is_writing = True

        def verify() -> Meta | None:
            with closing(self._fs.open(self._path)) as file:
                file.sync()
            with suppress(CorruptionError):
                reader = SnapshotReader(self._fs, self._path)
                if reader.verify() == received:
                    return reader.meta
            return None

        def verified(meta: Meta | None) -> None:
            self._is_writing = False
            self._queued_chunks.clear()
            if meta is None:
                self._snapshot = None
            done(meta)

        run_operation(self._worker, verify, verified, self._fail)

    def pieces(self) -> Iterator[bytes]:
        """Return the pieces of the received snapshot. Raises CorruptionError."""
        return SnapshotReader(self._fs, self._path).pieces()

    def rename(self, snapshot: Snapshot) -> None:
        """Give the received file its final name, durably. Call this in the writer thread."""
        self._fs.rename(self._path, snapshot_path(self._directory, snapshot))
        self._fs.sync_directory(self._directory)
        remove_if_exists(self._fs, self._body_path)  # from the transfer of an older snapshot
