"""Writing and verifying a backup file, and creating a data directory from one.

A backup is an ordinary snapshot file, followed by the body files that its metadata lists.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from zlib import crc32

import msgspec

from raftd.cli.backups.directory_state import DirectoryState
from raftd.cli.backups.disk_space import BackupSpace
from raftd.cli.backups.encryption import EncryptedFiles, encrypt, is_encrypted
from raftd.cli.backups.new_directory import (
    building_directory,
    check_is_replaceable,
    find_warnings,
    replace_tokens,
    write_file,
    write_state,
)
from raftd.cli.backups.rotation import Backup
from raftd.cli.backups.saved_state import SavedState
from raftd.cli.backups.scratch_files import ScratchFiles
from raftd.cli.backups.served_backup import (
    SERVED_PATH,
    ServedBackup,
    ServedState,
    locate_body_files,
)
from raftd.cli.support.cluster_options import ClusterClient, check_node_is_stopped
from raftd.cli.support.directory_options import list_nodes
from raftd.cli.support.output import Progress
from raftd.cli.support.values import check_does_not_exist, write_secret
from raftd.common.addresses import format_address
from raftd.errors import CommandRefused, CorruptionError
from raftd.jobs.machine import StateMachine
from raftd.jobs.snapshot.read import Loader
from raftd.jobs.snapshot.write import dump
from raftd.raft.messages import MemberAddress
from raftd.storage.bodies import BodyFile, body_path
from raftd.storage.filesystem import FileSystem, RealFileSystem
from raftd.storage.inspect import read_log
from raftd.storage.snapshots import Meta, SnapshotReader, encode
from raftd.storage.vote import VOTE_FILES

#: Number of bytes of a body file that are copied at a time.
_COPY_BYTES = 1 << 20


class _DamagedBodyFiles(CorruptionError):
    """The state in a backup is intact, but the body files with these `numbers` are not."""

    def __init__(self, path: str, numbers: set[int]) -> None:
        super().__init__(f"{path}: a body file is damaged", "Nothing was changed")
        self.numbers = numbers


def back_up(
    cluster: ClusterClient,
    path: str,
    rotates: bool,
    progress: Progress,
    warn: Callable[[str], None],
    passphrase: bytes | None = None,
) -> Backup:
    """Back up a running cluster to a new file, including all acknowledged changes.

    Jobs without an intact body are left out, with a call of `warn`. The file is encrypted if
    `passphrase` is not None. `rotates` is as in `BackupSpace`. Raises NoReply, RaftdError or
    OSError, in which case no file is created.
    """
    check_does_not_exist(path)
    space = BackupSpace(cluster, os.path.dirname(os.path.abspath(path)), rotates, warn)
    space.release_reserve()
    served = _request_backup(cluster, warn)
    size_bytes = served.size(SERVED_PATH)
    # The node counts a backup as sent once its last chunk has been read.
    is_large = size_bytes > _COPY_BYTES
    body_bytes = SnapshotReader(served, SERVED_PATH).meta.body_bytes if is_large else 0
    space.make_room(size_bytes, size_bytes - body_bytes)

    def chunks() -> Iterator[bytes]:
        done = 0
        while done < size_bytes:
            data = served.read_chunk(done)
            done += len(data)
            progress(done, size_bytes)
            yield data

    try:
        return Backup(_write(path, chunks(), passphrase, served.keep_alive))
    except _DamagedBodyFiles as damage:
        damaged = damage.numbers
    warn("the node has damaged body files; reading the affected jobs from the cluster")
    return _back_up_again(served, damaged, path, progress, warn, passphrase)


def _request_backup(cluster: ClusterClient, warn: Callable[[str], None]) -> ServedBackup:
    """Return the backup of the first node that can write one."""
    while True:
        try:
            return ServedBackup(cluster)
        except CommandRefused as refusal:
            address = format_address(*cluster.connection.address)
            if not cluster.use_next_node():
                raise
            warn(f"using another node than {address}: {refusal}")


def _back_up_again(
    served: ServedBackup,
    damaged: set[int],
    path: str,
    progress: Progress,
    warn: Callable[[str], None],
    passphrase: bytes | None,
) -> Backup:
    """Write a backup in which the `damaged` body files are replaced.

    The other files are downloaded again, because keeping the first copy would need twice the space.
    """
    parent = os.path.dirname(os.path.abspath(path))
    with closing(ScratchFiles()) as scratch:
        state = ServedState(served, damaged, scratch, parent)

        def parts() -> Iterator[bytes]:
            for part in encode(state.load(warn), dump(state.machine)):
                served.keep_alive()
                yield part
            for file in state.old_files:
                progress(start := state.starts[file.number], served.size(SERVED_PATH))
                yield from read_body_file(served, SERVED_PATH, file, start)
            yield from _take_new_files(state, scratch, parent)

        return Backup(_write(path, parts(), passphrase), not state.missing_ids)


def back_up_directory(
    directory: str,
    path: str,
    warn: Callable[[str], None],
    passphrase: bytes | None = None,
    drops_damaged_jobs: bool = False,
) -> Backup:
    """Write a backup from a stopped node's data directory, including uncommitted entries.

    `warn` is called if acknowledged entries or jobs may be missing. Raises RaftdError or OSError.
    """
    check_does_not_exist(path)
    fs, parent = RealFileSystem(), os.path.dirname(os.path.abspath(path))
    with lock_directory(fs, directory), closing(ScratchFiles()) as scratch:
        state = DirectoryState(directory, read_log(fs, directory), scratch, parent)

        # The state is loaded lazily, after the key derivation has released its 128 MiB.
        def parts() -> Iterator[bytes]:
            yield from encode(state.load(drops_damaged_jobs, warn), dump(state.machine))
            for file in state.old_files:
                yield from read_body_file(fs, body_path(f"{directory}/bodies", file.number), file)
            yield from _take_new_files(state, scratch, parent)

        return Backup(_write(path, parts(), passphrase), not state.missing_ids)


def _take_new_files(state: SavedState, scratch: ScratchFiles, directory: str) -> Iterator[bytes]:
    """Yield the new body files of `state`, and remove each to free its space."""
    for file in state.new_files:
        yield from read_body_file(scratch, body_path(directory, file.number), file)
        scratch.remove(body_path(directory, file.number))


def read_body_file(fs: FileSystem, path: str, file: BodyFile, start: int = 0) -> Iterator[bytes]:
    """Yield a body file that begins at `start` of `path`. Raises CorruptionError at the end."""
    crc, end = 0, start + file.size_bytes
    for offset in range(start, end, _COPY_BYTES):
        data = fs.read_at(path, offset, min(_COPY_BYTES, end - offset))
        crc = crc32(data, crc)
        yield data
    if crc != file.crc:
        raise CorruptionError(
            f"{path}, offset {start}: the body file is damaged", "Nothing was changed"
        )


def _locate_body_files(fs: FileSystem, path: str, meta: Meta) -> Iterator[tuple[BodyFile, int]]:
    """Return the body files of a backup with their offsets. Raises CorruptionError."""
    if fs.size(path) <= meta.body_bytes:
        raise CorruptionError(f"{path}: the file is incomplete")
    return locate_body_files(fs.size(path), meta)


def _verify(fs: FileSystem, path: str, on_step: Callable[[], None]) -> Meta:
    """Read a whole backup and return its metadata. Raises CorruptionError."""
    reader = SnapshotReader(fs, path)
    for _ in reader.pieces():
        on_step()
    damaged = set()
    for file, start in _locate_body_files(fs, path, reader.meta):
        try:
            for _ in read_body_file(fs, path, file, start):
                on_step()
        except CorruptionError:
            damaged.add(file.number)
    if damaged:
        raise _DamagedBodyFiles(path, damaged)
    return reader.meta


@contextmanager
def lock_directory(fs: RealFileSystem, directory: str) -> Iterator[None]:
    """Context manager that prevents a node from starting in the directory. Raises RaftdError."""
    check_directory(directory)
    fs.lock(f"{directory}/lock")
    try:
        yield
    finally:
        fs.unlock(f"{directory}/lock")


def check_directory(directory: str) -> None:
    """Raise CommandRefused if `directory` is not a raftd data directory."""
    if any(os.path.exists(f"{directory}/{slot}") for slot in VOTE_FILES):
        return
    nodes = list_nodes(directory)
    hint = f"; try {' or '.join(f'{directory}/{node}' for node in nodes)}" if nodes else ""
    raise CommandRefused(f"{directory} is not a raftd data directory{hint}")


def _write(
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
            os.fsync(file.fileno())
        meta = _verify(
            fs if passphrase is None else EncryptedFiles(temporary, passphrase), temporary, on_step
        )
        check_does_not_exist(path)
        os.rename(temporary, path)
        fs.sync_directory(os.path.dirname(os.path.abspath(path)))
    finally:
        Path(temporary).unlink(missing_ok=True)
    return meta


def restore(
    path: str,
    directory: str,
    node: int,
    cluster: str | None,
    address: MemberAddress,
    progress: Progress,
    passphrase: bytes | None = None,
    new_token_file: str | None = None,
    warn: Callable[[str], None] = lambda line: None,
) -> Meta:
    """Create `directory` from a backup, with `node` as the only member of a new cluster.

    Sessions are not restored, so reserved jobs become ready. With `new_token_file`, no token is
    restored, and a new operator token is written to this file. `warn` receives warnings about the
    clock and the restored credentials. Raises RaftdError or OSError, in which case nothing is
    changed.
    """
    fs = RealFileSystem()
    if not os.path.isfile(path):
        raise CommandRefused(f"{path} does not exist")
    if os.path.islink(directory):  # the data belongs on the disk that the link names
        directory = os.path.realpath(directory)
    check_is_replaceable(directory)
    if os.path.lexists(directory) and (not os.path.isdir(directory) or os.listdir(directory)):
        raise CommandRefused(
            f"{directory} is not empty: restore to another directory, or stop its node and move "
            "the directory elsewhere. Nothing was changed"
        )
    if new_token_file is not None:
        check_does_not_exist(new_token_file)
    check_node_is_stopped(address)
    if is_encrypted(path) and passphrase is None:
        raise CommandRefused(
            f"{path} is encrypted: specify its passphrase with --passphrase-file. Nothing was "
            "changed"
        )
    if passphrase is not None and not is_encrypted(path):
        raise CommandRefused(
            f"{path} is not encrypted: omit --passphrase-file. Nothing was changed"
        )
    source = fs if passphrase is None else EncryptedFiles(path, passphrase)
    temporary = f"{directory}.{os.urandom(4).hex()}.restoring"
    meta, machine = _read_state(source, path, progress)
    token = replace_tokens(machine) if new_token_file is not None else None
    with building_directory(temporary), ExitStack() as rollback:
        _copy_body_files(source, path, meta, f"{temporary}/bodies", progress)
        meta = msgspec.structs.replace(meta, cluster=cluster or meta.cluster)
        meta = write_state(temporary, machine, meta, node, address)
        if new_token_file is not None and token is not None:
            write_secret(new_token_file, token)
            rollback.callback(os.unlink, new_token_file)
        if os.path.isdir(directory):
            os.rmdir(directory)  # fails if it is no longer empty
        os.rename(temporary, directory)
        rollback.pop_all()
    fs.sync_directory(os.path.dirname(os.path.abspath(directory)))
    if new_token_file is not None and token is None:
        warn(f"the backup has no users: {new_token_file} was not written")
    for line in find_warnings(machine):
        warn(line)
    return meta


@contextmanager
def _rejecting_damage(path: str) -> Iterator[None]:
    """Context manager that turns a CorruptionError about a backup into CommandRefused."""
    try:
        yield
    except CorruptionError as damage:
        raise CommandRefused(
            f"{path} is not a raftd backup, or it is damaged: {damage.problem}. Nothing was changed"
        ) from None


def _read_state(fs: FileSystem, path: str, progress: Progress) -> tuple[Meta, StateMachine]:
    """Read the state in a backup, and close its sessions. Raises CommandRefused or TooOld."""
    with _rejecting_damage(path):
        reader = SnapshotReader(fs, path)
        total, done = fs.size(path), 0
        loader = Loader()
        for piece in reader.pieces():
            loader.feed(piece)
            done += len(piece)
            progress(done, total)
        meta, machine = reader.meta, loader.finish()
    if machine.applied_index != meta.index:
        raise CommandRefused(
            f"{path} is not a valid backup: the log index in its header does not match its state. "
            "Nothing was changed"
        )
    is_consistent = machine.bodies.files.keys() <= {file.number for file in meta.body_files}
    try:
        machine.close_all_sessions()
    except (KeyError, IndexError):
        is_consistent = False
    if not is_consistent:  # although the checksums are valid
        raise CommandRefused(
            f"{path} is not a valid backup: its contents are inconsistent. Nothing was changed"
        )
    return meta, machine


def _copy_body_files(
    fs: FileSystem, path: str, meta: Meta, directory: str, progress: Progress
) -> None:
    """Copy the body files of a backup to `directory`. Raises CommandRefused."""
    with _rejecting_damage(path):
        for file, start in _locate_body_files(fs, path, meta):
            write_file(body_path(directory, file.number), read_body_file(fs, path, file, start))
            progress(start + file.size_bytes, fs.size(path))
