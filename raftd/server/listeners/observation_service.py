"""The service that takes a node's samples, and keeps its observations across restarts.

The file `history` consists of a header and of parts, each with its length and checksum. It is
replaced as a whole. Nothing depends on it, so a node starts and runs even if it cannot read or
write the file.
"""

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import BinaryIO
from zlib import crc32

from msgspec import msgpack
from twisted.application.service import MultiService
from twisted.internet.defer import Deferred, DeferredLock
from twisted.logger import Logger

from raftd.common.clock import Clock
from raftd.common.errors import UNDECODABLE
from raftd.common.system import files
from raftd.server.listeners.runtime.deferreds import run_in_slices, wait_for
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.node.monitoring.observations import MAX_DETAILED_TUBES, SavedPart
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.server.node.node import Node
from raftd.server.storage.disk_worker import Worker

FILE_NAME = "history"
#: Seconds between saves. A large file is written less often, to limit the average write rate.
SAVE_INTERVAL_S = 60
_MAX_BYTES_PER_S = 100_000
_HEADER = b"raftd history 1\n"
_LENGTH_AND_CRC = struct.Struct(">II")
_MAX_PART_BYTES = 64 << 20
_decode = msgpack.Decoder(SavedPart).decode


class ObservationService(MultiService):
    """Loads the observations at startup, adds samples, and saves them regularly and at shutdown.

    `worker` writes the file.
    """

    _log = Logger("raftd")

    def __init__(self, node: Node, clock: Clock, worker: Worker) -> None:
        super().__init__()
        self._node = node
        self._clock = clock
        self._worker = worker
        self._path = f"{node.store.directory}/{FILE_NAME}"
        self._new_path = f"{self._path}.new"
        self._sampling, self._saving = DeferredLock(), DeferredLock()
        self._saved_s = clock.seconds()
        self._has_failed = False
        repeat(clock, SAMPLE_INTERVAL_S, self._poll).setServiceParent(self)

    def startService(self) -> None:
        self._remove_new_file()
        try:
            with suppress(FileNotFoundError), open(self._path, "rb") as file:
                for part in _read_parts(file):
                    self._node.observations.load(part)
        except (OSError, ValueError, *UNDECODABLE) as error:
            self._log.warn(
                "cannot read {path}: {error}; charts and errors from before the restart may be "
                "missing. No job is affected",
                path=self._path,
                error=error,
            )
        super().startService()

    def stopService(self) -> Deferred[None]:
        super().stopService()
        return Deferred.fromCoroutine(self._finish())

    async def _finish(self) -> None:
        # A sample of many tubes would use up the time for the shutdown.
        if len(self._node.job_events.observer.outcomes.pending) <= MAX_DETAILED_TUBES:
            await self._sampling.run(self._sample)
        await self._saving.run(self._save, is_final=True)

    async def vacuum(self) -> None:
        """Remove the errors of the jobs that have left the queue, also from the file.

        Raises OSError if the file cannot be removed.
        """
        forget = self._node.observations.forget_removed_jobs
        await self._sampling.run(lambda: run_in_slices(self._clock, forget()))
        await self._saving.run(self._remove_and_save)

    async def _remove_and_save(self) -> None:
        # A save that fails would keep the old file.
        with suppress(FileNotFoundError):
            await self._run(partial(os.unlink, self._path))
        await self._save(is_final=False)

    def _poll(self) -> None:
        if not self._sampling.locked:
            self._sampling.run(self._sample)
        node, size_bytes = self._node, self._node.observations.size_bytes
        interval_s = max(SAVE_INTERVAL_S, size_bytes / _MAX_BYTES_PER_S)
        is_due = self._clock.seconds() >= self._saved_s + interval_s and not self._saving.locked
        # The file must not take space that jobs need.
        if is_due and node.store.free_bytes - size_bytes >= node.config.min_free_disk_bytes:
            self._saved_s = self._clock.seconds()
            self._saving.run(self._save, is_final=False)

    def _sample(self) -> Deferred[None]:
        return run_in_slices(self._clock, self._node.observations.sample())

    async def _save(self, is_final: bool) -> None:
        """Replace the file. If that fails, or a shutdown interrupts it, the old file stays."""
        try:
            await self._run(partial(self._write, _HEADER, os.O_TRUNC))
            for part in self._node.observations.save():
                if not (self.running or is_final):
                    return
                await self._run(partial(self._write_part, msgpack.encode(part)))
            await self._run(self._replace)
        except OSError as error:
            if not self._has_failed:
                self._log.warn("cannot write {path}: {error}", path=self._path, error=error)
            self._has_failed = True
            await self._run(self._remove_new_file)
        else:
            self._has_failed = False

    async def _run(self, job: Callable[[], None]) -> None:
        if (error := await wait_for(self._worker.run, job)) is not None:
            raise error

    def _write_part(self, data: bytes) -> None:
        self._write(_LENGTH_AND_CRC.pack(len(data), crc32(data)) + data, os.O_APPEND)

    def _write(self, data: bytes, flag: int) -> None:
        with open(os.open(self._new_path, os.O_WRONLY | os.O_CREAT | flag, 0o600), "wb") as file:
            file.write(data)

    def _replace(self) -> None:
        with open(self._new_path, "rb") as file:
            files.sync_data(file.fileno())
        os.replace(self._new_path, self._path)

    def _remove_new_file(self) -> None:
        with suppress(OSError):
            os.unlink(self._new_path)


def _read_parts(file: BinaryIO) -> Iterator[SavedPart]:
    """Yield the parts of a file. Raises ValueError at the first damage."""
    if file.read(len(_HEADER)) != _HEADER:
        raise ValueError("unknown format")
    while start := file.read(_LENGTH_AND_CRC.size):
        size_bytes, crc = _LENGTH_AND_CRC.unpack(start.ljust(_LENGTH_AND_CRC.size, b"\xff"))
        if size_bytes > _MAX_PART_BYTES or crc32(data := file.read(size_bytes)) != crc:
            raise ValueError("the file is damaged")
        yield _decode(data)
