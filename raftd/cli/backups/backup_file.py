"""Writing and verifying a backup file, and creating a data directory from one.

A backup is an ordinary snapshot file, including checksums.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from random import SystemRandom

import msgspec

from raftd.cli.backups.disk_space import BackupSpace
from raftd.cli.backups.encryption import EncryptedFiles, encrypt, is_encrypted
from raftd.cli.backups.replay import apply_entries, load_snapshot
from raftd.cli.support.cluster_options import ClusterClient, check_node_is_stopped
from raftd.cli.support.directory_options import list_nodes
from raftd.cli.support.output import Progress
from raftd.cli.support.values import check_does_not_exist, write_secret
from raftd.common.passwords import hash_token, new_token
from raftd.errors import CommandRefused, CorruptionError, TooOld
from raftd.jobs.auth.users import Token
from raftd.jobs.machine import StateMachine
from raftd.jobs.snapshot.read import Loader
from raftd.jobs.snapshot.write import dump
from raftd.raft.messages import Configuration, MemberAddress
from raftd.schema.levels import FEATURE_LEVEL
from raftd.schema.users import Right
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.inspect import read_log
from raftd.storage.records import ID_BYTES, Damage, new_id
from raftd.storage.snapshots import Meta, SnapshotReader, encode, snapshot_path
from raftd.storage.vote import VOTE_FILES, Identity, VoteFile
from raftd.wire.client import BackupReply, BackupRequest, Chunk, ChunkRequest

#: Name of the operator token that `raftd restore --drop-tokens` creates.
_NEW_TOKEN = "restored"
#: Upper bound on the average number of job ids that a cluster issues per millisecond. With this
#: rate, ids stay below 2**53, and therefore exact in JavaScript, until the year 2255.
_MAX_IDS_PER_MS = 1_000
#: How far the clock can be behind the time of a backup without a warning.
_CLOCK_TOLERANCE_MS = 60_000


def back_up(
    cluster: ClusterClient,
    path: str,
    rotates: bool,
    progress: Progress,
    warn: Callable[[str], None],
    passphrase: bytes | None = None,
) -> Meta:
    """Back up a running cluster to a new file, including all acknowledged changes.

    The file is encrypted if `passphrase` is not None. `rotates` and `warn` are as in
    `BackupSpace`. Raises NoReply, RaftdError or OSError, in which case no file is created.
    """
    check_does_not_exist(path)
    space = BackupSpace(cluster, os.path.dirname(os.path.abspath(path)), rotates, warn)
    space.release_reserve()
    reply = cluster.request(BackupRequest(1), BackupReply)
    space.make_room(reply.size_bytes)

    def chunks() -> Iterator[bytes]:
        done = 0
        while done < reply.size_bytes:
            data = cluster.request(ChunkRequest(2, reply.index, done), Chunk).data
            if not data:
                raise CommandRefused("the node sent an incomplete backup: run the command again")
            done += len(data)
            progress(done, reply.size_bytes)
            yield data

    return _write(path, chunks(), passphrase)


def back_up_directory(
    directory: str, path: str, warn: Callable[[str], None], passphrase: bytes | None = None
) -> Meta:
    """Write a backup from a stopped node's data directory, including uncommitted entries.

    `warn` is called if acknowledged entries may be missing. Raises RaftdError or OSError.
    """
    check_does_not_exist(path)
    fs = RealFileSystem()
    with lock_directory(fs, directory):
        log = read_log(fs, directory)
        if log.tail is not None and log.tail.damage is Damage.UNCERTAIN:
            warn(
                f"the last {log.tail.size} bytes of the log are damaged ({log.tail.reason}): any "
                "entries they contain are missing from the backup, even if they were acknowledged"
            )
        machine = StateMachine()
        if log.meta is not None:
            load_snapshot(fs, directory, log.meta, machine, lambda machine: None)
        apply_entries(machine, log.read_entries(), lambda machine: None)
        if not machine.applied_index:
            raise CommandRefused(f"{directory} has no log entries: there is nothing to back up")
        _check_feature_level(machine)
        meta = Meta(
            log.identity.cluster,
            log.configuration,
            machine.applied_index,
            log.last_term,
            machine.now_ms,
        )
        return _write(path, encode(meta, dump(machine)), passphrase)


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


def _write(path: str, parts: Iterator[bytes], passphrase: bytes | None = None) -> Meta:
    """Write a snapshot file atomically and durably, and verify it."""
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
        reader = SnapshotReader(
            fs if passphrase is None else EncryptedFiles(temporary, passphrase), temporary
        )
        reader.verify()
        check_does_not_exist(path)
        os.rename(temporary, path)
        fs.sync_directory(os.path.dirname(os.path.abspath(path)))
    finally:
        Path(temporary).unlink(missing_ok=True)
    return reader.meta


def _check_feature_level(machine: StateMachine) -> None:
    if machine.level > FEATURE_LEVEL:
        raise TooOld(
            f"the cluster uses feature level {machine.level}, but this version of raftd supports "
            f"only levels up to {FEATURE_LEVEL}: install a newer version"
        )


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
    meta, machine = _read_backup(
        fs if passphrase is None else EncryptedFiles(path, passphrase), path, progress
    )
    _check_feature_level(machine)
    try:
        machine.close_all_sessions()
    except (KeyError, IndexError):  # the checksums are valid, but the state is inconsistent
        raise CommandRefused(
            f"{path} is not a valid backup: its contents are inconsistent. Nothing was changed"
        ) from None
    now_ms = time.time_ns() // 1_000_000
    _advance_counters(machine, now_ms)
    token = _replace_tokens(machine) if new_token_file is not None else None
    random = SystemRandom()
    configuration = Configuration(random.randbytes(ID_BYTES), (node,), addresses={node: address})
    new = Meta(cluster or meta.cluster, configuration, meta.index, meta.term, meta.time_ms)
    identity = Identity(
        node,
        new.cluster,
        (node,),
        term=new.term,
        snapshot_index=new.index,
        directory_id=new_id(random),
        cluster_id=configuration.cluster_id,
    )
    temporary = f"{directory}.{os.urandom(4).hex()}.restoring"
    with ExitStack() as rollback:
        rollback.callback(shutil.rmtree, temporary, ignore_errors=True)
        for name in ("snap", "log"):
            fs.make_directory(f"{temporary}/{name}")
        _write(snapshot_path(f"{temporary}/snap", new), encode(new, dump(machine)))
        VoteFile(fs, temporary).write(identity)
        fs.sync_directory(temporary)
        if new_token_file is not None and token is not None:
            write_secret(new_token_file, token)
            rollback.callback(os.unlink, new_token_file)
        if os.path.isdir(directory):
            os.rmdir(directory)  # fails if it is no longer empty
        os.rename(temporary, directory)
        rollback.pop_all()
    fs.sync_directory(os.path.dirname(os.path.abspath(directory)))
    if now_ms < machine.now_ms - _CLOCK_TOLERANCE_MS:
        warn(
            "the clock of this machine is behind the time of the backup, so job ids and tokens of "
            "the old cluster may be issued again: if the clock is wrong, set it and restore again"
        )
    if new_token_file is not None and token is None:
        warn(f"the backup has no users: {new_token_file} was not written")
    for line in _describe_credentials(machine):
        warn(line)
    return new


def _advance_counters(machine: StateMachine, now_ms: int) -> None:
    """Continue job ids, reservation tokens and versions above all values of earlier clusters.

    The backup shows neither the values that were issued after it, nor whether it has been restored
    before. The counters therefore restart at the current time, which no earlier cluster has
    overtaken.
    """
    policies, schedules = machine.policies, machine.schedules
    highest = max(
        machine.last_id, machine.last_token, policies.last_version, schedules.last_version
    )
    start = now_ms * _MAX_IDS_PER_MS
    if highest > start:  # the clock is wrong, or was wrong during an earlier restore
        start = highest + max(0, now_ms - machine.now_ms) * _MAX_IDS_PER_MS
    machine.last_id = machine.last_token = policies.last_version = schedules.last_version = start


def _replace_tokens(machine: StateMachine) -> str | None:
    """Replace all tokens with a new operator token and return it (None if no operator exists).

    The operator needs a token, because passwords and certificates require TLS.
    """
    access = machine.access
    operators = [
        name for name, user in access.users.items() if user.is_allowed_everywhere(Right.OPERATE)
    ]
    if not operators:
        return None
    text, operator = new_token(), min(operators)
    new_tokens = {_NEW_TOKEN: Token(hash_token(text), machine.now_ms, 0)}
    for name, user in list(access.users.items()):
        tokens = new_tokens if name == operator else {}
        access.replace(name, msgspec.structs.replace(user, tokens=tokens))
    return text


def _describe_credentials(machine: StateMachine) -> Iterator[str]:
    """Yield a warning about the users of a restored cluster, and one for each valid token."""
    users = machine.access.users
    if not users:
        return
    yield (
        "users, passwords, grants and tokens have been restored, including those that were "
        "removed, changed or revoked after the backup: review them with `raftd user list`"
    )
    now_ms = max(machine.now_ms, time.time_ns() // 1_000_000)
    for name in sorted(users):
        for token, info in users[name].tokens.items():
            if not info.expires_ms:
                yield f"token {token} of user {name} is valid and does not expire"
            elif info.expires_ms > now_ms:
                expires = datetime.fromtimestamp(info.expires_ms / 1000, UTC)
                yield f"token {token} of user {name} is valid until {expires:%Y-%m-%d %H:%M} UTC"


def _read_backup(fs: RealFileSystem, path: str, progress: Progress) -> tuple[Meta, StateMachine]:
    """Read a backup. Raises CommandRefused."""
    try:
        reader = SnapshotReader(fs, path)
        total, done = fs.size(path), 0
        loader = Loader()
        for piece in reader.pieces():
            loader.feed(piece)
            done += len(piece)
            progress(done, total)
        machine = loader.finish()
    except CorruptionError as damage:
        raise CommandRefused(
            f"{path} is not a raftd backup, or it is damaged: {damage.problem}. Nothing was changed"
        ) from None
    if machine.applied_index != reader.meta.index:
        raise CommandRefused(
            f"{path} is not a valid backup: the log index in its header does not match its state. "
            "Nothing was changed"
        )
    return reader.meta, machine
