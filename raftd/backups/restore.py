"""Create the data directory of a new cluster from a backup."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import msgspec

from raftd.backups.backup_file import locate_body_files, read_body_file
from raftd.backups.encryption import EncryptedFiles, is_encrypted
from raftd.backups.new_directory import (
    building_directory,
    find_warnings,
    replace_tokens,
    resolve_target,
    write_file,
    write_state,
)
from raftd.common.new_files import check_does_not_exist, write_secret
from raftd.common.peer_port import check_node_is_stopped
from raftd.common.reporting import Progress
from raftd.errors import CommandRefused, CorruptionError
from raftd.jobs.machine import StateMachine
from raftd.jobs.snapshot.read import Loader
from raftd.raft.messages import MemberAddress
from raftd.storage.bodies import body_path
from raftd.storage.filesystem import FileSystem, RealFileSystem
from raftd.storage.snapshots import Meta, SnapshotReader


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

    Sessions are not restored, so their jobs become ready. With `new_token_file`, no token is
    restored, and a new operator token is written to this file. `warn` receives warnings about the
    clock and the restored credentials. Raises RaftdError or OSError, in which case nothing is
    changed.
    """
    fs = RealFileSystem()
    if not os.path.isfile(path):
        problem = "is not a regular file" if os.path.exists(path) else "does not exist"
        raise CommandRefused(f"{path} {problem}")
    directory = resolve_target(directory)
    if os.path.lexists(directory) and (not os.path.isdir(directory) or os.listdir(directory)):
        raise CommandRefused(
            f"{directory} is not empty: restore to another directory, or stop its node and move "
            "the directory elsewhere. Nothing was changed"
        )
    if new_token_file is not None:
        check_does_not_exist(new_token_file)
    check_node_is_stopped(address.host, address.peer)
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
        with _rejecting_damage(path):
            for file, start in locate_body_files(source, path, meta):
                parts = read_body_file(source, path, file, start)
                write_file(body_path(f"{temporary}/bodies", file.number), parts)
                progress(start + file.size_bytes, source.size(path))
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
