"""The format of a backup: writing, verifying and reading the file.

A backup is an ordinary snapshot file, followed by the body files that its metadata lists. Their
dead space is blanked.
"""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from zlib import crc32

from raftd.common.errors import CorruptionError
from raftd.common.new_files import check_does_not_exist
from raftd.common.system import files
from raftd.server.backups.encryption import EncryptedFiles, encrypt
from raftd.server.node.snapshots.dead_space import DeadSpace
from raftd.server.storage.bodies import BodyFile, Read
from raftd.server.storage.filesystem import FileSystem, RealFileSystem
from raftd.server.storage.snapshots import Meta, SnapshotReader

#: Number of bytes of a body file that are copied at a time.
COPY_BYTES = 1 << 20


class DamagedBodyFiles(CorruptionError):
    """The state in a backup is intact, but the body files with these `numbers` are not."""

    def __init__(self, path: str, numbers: set[int]) -> None:
        super().__init__(f"{path}: a body file is damaged", "Nothing was changed")
        self.numbers = numbers


def read_body_file(
    fs: FileSystem, path: str, file: BodyFile, start: int = 0, dead_space: DeadSpace | None = None
) -> Iterator[bytes]:
    """Yield a body file that begins at `start` of `path`. Raises CorruptionError at the end.

    `dead_space` is blanked.
    """

    def read_stored(offset: int, size: int) -> bytes:
        return fs.read_at(path, start + offset, size)

    read: Read = partial(dead_space.read_blanked, file, read_stored) if dead_space else read_stored
    crc = 0
    for offset in range(0, file.size_bytes, COPY_BYTES):
        data = read(offset, min(COPY_BYTES, file.size_bytes - offset))
        crc = crc32(data, crc)
        yield data
    if crc != file.crc:
        raise CorruptionError(
            f"{path}, offset {start}: the body file is damaged", "Nothing was changed"
        )


def locate_body_files(fs: FileSystem, path: str, meta: Meta) -> Iterator[tuple[BodyFile, int]]:
    """Yield the body files of a backup with their offsets. Raises CorruptionError."""
    start = fs.size(path) - meta.body_bytes
    if start <= 0:
        raise CorruptionError(f"{path}: the file is incomplete")
    for file in meta.body_files:
        yield file, start
        start += file.size_bytes


def _verify(fs: FileSystem, path: str, on_step: Callable[[], None]) -> Meta:
    """Read a whole backup and return its metadata. Raises CorruptionError."""
    reader = SnapshotReader(fs, path)
    for _ in reader.pieces():
        on_step()
    damaged = set()
    for file, start in locate_body_files(fs, path, reader.meta):
        try:
            for _ in read_body_file(fs, path, file, start):
                on_step()
        except CorruptionError:
            damaged.add(file.number)
    if damaged:
        raise DamagedBodyFiles(path, damaged)
    return reader.meta


def write_backup(
    path: str,
    parts: Iterator[bytes],
    passphrase: bytes | None,
    on_step: Callable[[], None] = lambda: None,
) -> Meta:
    """Write a backup atomically and durably, and verify it, which calls `on_step` regularly."""
    fs = RealFileSystem()
    temporary = f"{path}.{os.urandom(4).hex()}.part"
    descriptor = os.open(
        temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600
    )
    try:
        with open(descriptor, "wb") as file:
            for part in parts if passphrase is None else encrypt(parts, passphrase):
                file.write(part)
            file.flush()
            files.sync(file.fileno())
        meta = _verify(
            fs if passphrase is None else EncryptedFiles(temporary, passphrase), temporary, on_step
        )
        check_does_not_exist(path)
        os.rename(temporary, path)
        fs.sync_directory(os.path.dirname(os.path.abspath(path)))
    finally:
        Path(temporary).unlink(missing_ok=True)
    return meta
