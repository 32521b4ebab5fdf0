"""The backup that a running node serves, and its state if it has damaged body files."""

import math
import time
from collections.abc import Callable, Collection
from typing import Protocol

import msgspec

from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.reporting import describe_jobs
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import (
    BackupJobRequest,
    BackupReply,
    BackupRequest,
    Chunk,
    ChunkRequest,
    JobFound,
    Request,
)
from raftd.server.backups.backup_file import locate_body_files
from raftd.server.backups.saved_state import SavedState
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.node.bodies.reader import is_content
from raftd.server.storage.bodies import BodyFile
from raftd.server.storage.filesystem import FileSystem, RealFileSystem
from raftd.server.storage.snapshots import Meta, SnapshotReader

#: The name of a served backup in error messages.
SERVED_PATH = "the node's backup"
#: Maximum time in seconds to repeat the request for a chunk that the node cannot read, and the
#: interval between the requests.
_RETRY_S, _RETRY_INTERVAL_S = 10.0, 0.2
#: Seconds between the reads that make the node keep the backup, which it does for a minute.
_KEEP_ALIVE_S = 10.0


class BackupSource(Protocol):
    """A running cluster, with a connection to one of its nodes."""

    #: The path of the cluster's configuration file, if it is known.
    config: str | None

    @property
    def connection(self) -> AdminConnection:
        """The connection to the current node."""

    def request[T](self, request: Request, reply_type: type[T]) -> T:
        """Send a request to the current node and return its reply. Raises RaftdError."""

    def use_next_node(self) -> bool:
        """Connect to the next reachable node. Return whether there is one."""


class ServedBackup(RealFileSystem):
    """A file system in which every path is a new backup that a node serves.

    The constructor and the reads raise RaftdError.
    """

    def __init__(self, cluster: BackupSource) -> None:
        self._cluster = cluster
        self._reply = cluster.request(BackupRequest(1), BackupReply)
        self._chunk_offset, self._chunk = 0, b""
        self._read_s = time.monotonic()

    def size(self, path: str) -> int:
        return self._reply.size_bytes

    def read_chunk(self, offset: int) -> bytes:
        """Return the bytes from `offset` that the node sends in one reply."""
        request = ChunkRequest(2, self._reply.index, offset)
        deadline_s = time.monotonic() + _RETRY_S
        while not (data := self._cluster.request(request, Chunk).data):
            if time.monotonic() >= deadline_s:
                raise CommandRefused(
                    "the node cannot read one of its files: check its log, and run the command "
                    "again or use another node"
                )
            time.sleep(_RETRY_INTERVAL_S)  # the node does not signal the end of a read error
        self._read_s = time.monotonic()
        return data

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        parts, end = [], offset + size
        while offset < end:
            if not 0 <= offset - self._chunk_offset < len(self._chunk):
                self._chunk_offset, self._chunk = offset, self.read_chunk(offset)
            parts.append(self._chunk[offset - self._chunk_offset : end - self._chunk_offset])
            offset += len(parts[-1])
        return b"".join(parts)

    def keep_alive(self) -> None:
        """Prevent the backup from expiring. Call this regularly during work that does not read.

        An error is left to the next read, because the node may not be needed again.
        """
        if time.monotonic() - self._read_s >= _KEEP_ALIVE_S:
            try:
                self._cluster.request(ChunkRequest(4, self._reply.index, 0), Chunk)
                self._read_s = time.monotonic()
            except RaftdError:
                self._read_s = math.inf

    def read_job(self, id: int) -> bytes:
        """Return the current body of a job from any member, or b"" if no copy is intact."""
        self.keep_alive()
        job = self._cluster.request(BackupJobRequest(3, id), JobFound).job
        return job.body if job is not None else b""


class ServedState(SavedState):
    """The state in `served`, whose body files with the numbers in `damaged` are damaged."""

    def __init__(
        self, served: ServedBackup, damaged: Collection[int], new_fs: FileSystem, new_directory: str
    ) -> None:
        super().__init__(new_fs, new_directory)
        #: The offset of each body file in the served backup, by number.
        self.starts: dict[int, int] = {}
        self._served = served
        self._damaged = damaged

    def load(self, warn: Callable[[str], None]) -> Meta:
        """Load the state, replace its damaged bodies and return its metadata.

        `warn` is called if jobs are left out. Raises RaftdError or OSError.
        """
        reader, loader = SnapshotReader(self._served, SERVED_PATH), Loader(self.machine)
        for piece in reader.pieces():
            loader.feed(piece)
        loader.finish()
        located = locate_body_files(self._served, SERVED_PATH, reader.meta)
        self.starts = {file.number: start for file, start in located}
        if ids := self._verify_old_files(reader.meta.body_files):
            self._drop_jobs(
                ids, f"the cluster returned no intact body for {describe_jobs(ids)}", warn
            )
        self._remove_unused()
        return msgspec.structs.replace(reader.meta, body_files=(*self.old_files, *self.new_files))

    def _is_intact(self, file: BodyFile) -> bool:
        return file.number not in self._damaged

    def _read_body(self, id: int, body: StoredBody) -> bytes | None:
        data = self._served.read_at(SERVED_PATH, self.starts[body.file] + body.offset, len(body))
        if not is_content(data, body):
            # The job may have ended or been replaced since the snapshot.
            data = self._served.read_job(id)
        return data if is_content(data, body) else None
