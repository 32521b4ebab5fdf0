"""Create a backup of a running cluster, or of a stopped node's data directory."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing

from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused
from raftd.common.new_files import check_does_not_exist
from raftd.common.reporting import Progress
from raftd.server.backups.backup_file import (
    COPY_BYTES,
    DamagedBodyFiles,
    read_body_file,
    write_backup,
)
from raftd.server.backups.data_directory import lock_directory
from raftd.server.backups.directory_state import DirectoryState
from raftd.server.backups.disk_space import BackupSpace
from raftd.server.backups.rotation import Backup
from raftd.server.backups.saved_state import SavedState
from raftd.server.backups.scratch_files import ScratchFiles
from raftd.server.backups.served_backup import SERVED_PATH, BackupSource, ServedBackup, ServedState
from raftd.server.jobs.snapshot.write import dump
from raftd.server.node.snapshots.dead_space import DeadSpace
from raftd.server.storage.bodies import body_path
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.inspect import read_log
from raftd.server.storage.snapshots import SnapshotReader, encode


def back_up(
    cluster: BackupSource,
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
    is_large = size_bytes > COPY_BYTES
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
        return Backup(write_backup(path, chunks(), passphrase, served.keep_alive))
    except DamagedBodyFiles as damage:
        damaged = damage.numbers
    warn("the node has damaged body files; reading the affected jobs from the cluster")
    return _back_up_again(served, damaged, path, progress, warn, passphrase)


def _request_backup(cluster: BackupSource, warn: Callable[[str], None]) -> ServedBackup:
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
            yield from _take_new_files(state, scratch, parent, state.find_dead_space())

        return Backup(write_backup(path, parts(), passphrase), not state.missing_ids)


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
        log = read_log(fs, directory, accepts_loss=drops_damaged_jobs)
        state = DirectoryState(directory, log, scratch, parent)

        # The state is loaded lazily, after the key derivation has released its 128 MiB.
        def parts() -> Iterator[bytes]:
            yield from encode(state.load(drops_damaged_jobs, warn), dump(state.machine))
            dead_space = state.find_dead_space()
            for file in state.old_files:
                source = body_path(f"{directory}/bodies", file.number)
                yield from read_body_file(fs, source, file, dead_space=dead_space)
            yield from _take_new_files(state, scratch, parent, dead_space)

        meta = write_backup(path, parts(), passphrase)
        return Backup(meta, not state.missing_ids and not (log.loss and drops_damaged_jobs))


def _take_new_files(
    state: SavedState, scratch: ScratchFiles, directory: str, dead_space: DeadSpace
) -> Iterator[bytes]:
    """Yield the new body files of `state`, and remove each to free its space."""
    for file in state.new_files:
        path = body_path(directory, file.number)
        yield from read_body_file(scratch, path, file, dead_space=dead_space)
        scratch.remove(path)
