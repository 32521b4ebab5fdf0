"""Create the data directory of a new cluster from a backup.

A restored cluster starts with one member and a new cluster ID. Otherwise, the members that were not
restored could elect a leader with an empty log.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import msgspec

from raftd.common.errors import CommandRefused, CorruptionError
from raftd.common.new_files import check_does_not_exist, write_secret
from raftd.common.reporting import Progress
from raftd.raft.messages import MemberAddress
from raftd.server.backups.backup_file import locate_body_files, read_body_file
from raftd.server.backups.encryption import EncryptedFiles, is_encrypted
from raftd.server.backups.new_directory import (
    building_directory,
    find_warnings,
    replace_tokens,
    write_file,
    write_state,
)
from raftd.server.backups.peer_port import check_node_is_stopped
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.storage.bodies import body_path
from raftd.server.storage.filesystem import FileSystem, RealFileSystem
from raftd.server.storage.snapshots import Meta, SnapshotReader
from raftd.server.storage.vote import VOTE_FILES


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
    if os.path.islink(directory):  # the data belongs on the disk that the link names
        directory = os.path.realpath(directory)
    _check_empty(fs, directory)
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
    # An existing directory is filled instead of replaced, because it can be a mount point.
    is_existing, name = os.path.isdir(directory), f"{os.urandom(4).hex()}.restoring"
    temporary = f"{directory}/{name}" if is_existing else f"{directory}.{name}"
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
        if is_existing:
            _check_empty(fs, directory, name)
            _move_files(fs, temporary, directory, rollback)
        else:
            os.rename(temporary, directory)
        rollback.pop_all()
    fs.sync_directory(os.path.dirname(os.path.abspath(directory)))
    if new_token_file is not None and token is None:
        warn(f"the backup has no users: {new_token_file} was not written")
    for line in find_warnings(machine):
        warn(line)
    return meta


def _check_empty(fs: FileSystem, directory: str, *ignored: str) -> None:
    """Raise CommandRefused if `directory` has more than `lost+found` and an empty `log`."""
    names, log = set(fs.names(directory)).difference(ignored), f"{directory}/log"
    if os.path.isdir(log) and not fs.names(log):
        names.discard("log")
    if names or (os.path.lexists(directory) and not os.path.isdir(directory)):
        raise CommandRefused(
            f"{directory} is not empty: restore to another directory, or stop its node and move "
            "the directory elsewhere. Nothing was changed"
        )


def _move_files(fs: FileSystem, source: str, directory: str, rollback: ExitStack) -> None:
    """Move a new node's files into `directory`, and remove `source`.

    The snapshot comes first and the vote files last, so a node refuses to start with only a part.
    """
    fs.make_private(directory)
    for name in ("snap", "bodies", "log", *VOTE_FILES):
        if not fs.exists(f"{directory}/{name}"):
            fs.rename(f"{source}/{name}", f"{directory}/{name}")
            rollback.callback(fs.rename, f"{directory}/{name}", f"{source}/{name}")
            fs.sync_directory(directory)
    fs.remove_directory(source)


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
    except KeyError, IndexError:
        is_consistent = False
    if not is_consistent:  # although the checksums are valid
        raise CommandRefused(
            f"{path} is not a valid backup: its contents are inconsistent. Nothing was changed"
        )
    return meta, machine
