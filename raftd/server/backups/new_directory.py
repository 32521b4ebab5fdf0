"""The data directory of a new cluster, which `raftd restore` and `raftd recover` create."""

import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from random import SystemRandom

import msgspec

from raftd.common.passwords import hash_token, new_token
from raftd.common.reporting import describe_jobs
from raftd.protocol.schema.users import Right
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.jobs.auth.users import Token
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.segment_format import ID_BYTES, new_id
from raftd.server.storage.snapshots import Meta, SnapshotReader, encode, snapshot_path
from raftd.server.storage.vote import Identity, VoteFile

#: Name of the operator token that `raftd restore --drop-tokens` creates.
_NEW_TOKEN = "restored"
#: Upper bound on the average number of job ids that a cluster issues per millisecond. With this
#: rate, ids stay below 2**53, and therefore exact in JavaScript, until the year 2255.
_MAX_IDS_PER_MS = 1_000
#: How far the clock can be behind the time of a backup without a warning.
_CLOCK_TOLERANCE_MS = 60_000


@contextmanager
def building_directory(directory: str) -> Iterator[None]:
    """Context manager that creates an empty data directory, and removes it after an exception."""
    try:
        for name in ("snap", "log", "bodies"):
            RealFileSystem().make_directory(f"{directory}/{name}")
        yield
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise


def write_file(path: str, parts: Iterable[bytes]) -> None:
    """Write a new file durably. Its directory must be synced afterwards."""
    with closing(RealFileSystem().open(path)) as file:
        offset = 0
        for part in parts:
            file.write(offset, part)
            offset += len(part)
        file.sync()


def write_state(
    directory: str, machine: StateMachine, meta: Meta, node: int, address: MemberAddress
) -> Meta:
    """Complete `directory` durably, with `node` as the only member of a new cluster.

    `meta` describes `machine`, which must have no sessions. The body files must have been written.
    Return the metadata of the new snapshot.
    """
    fs, random = RealFileSystem(), SystemRandom()
    _advance_counters(machine, time.time_ns() // 1_000_000)
    configuration = Configuration(random.randbytes(ID_BYTES), (node,), addresses={node: address})
    meta = msgspec.structs.replace(meta, configuration=configuration)
    path = snapshot_path(f"{directory}/snap", meta)
    write_file(path, encode(meta, dump(machine)))
    SnapshotReader(fs, path).verify()
    identity = Identity(
        node,
        meta.cluster,
        (node,),
        term=meta.term,
        snapshot_index=meta.index,
        directory_id=new_id(random),
        cluster_id=configuration.cluster_id,
    )
    VoteFile(fs, directory).write(identity)
    for synced in (f"{directory}/snap", f"{directory}/bodies", directory):
        fs.sync_directory(synced)
    return meta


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


def replace_tokens(machine: StateMachine) -> str | None:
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


def find_warnings(machine: StateMachine) -> Iterator[str]:
    """Yield warnings about the clock, open parent jobs and credentials of a new cluster."""
    if time.time_ns() // 1_000_000 < machine.now_ms - _CLOCK_TOLERANCE_MS:
        yield (
            "the clock of this machine is behind the time of the backup, so job ids and tokens of "
            "the old cluster may be issued again: if the clock is wrong, set it and restore again"
        )
    open_ids = [id for id, parent in machine.workflows.parents.items() if parent.is_open]
    if open_ids := [id for id in open_ids if id in machine.jobs]:
        yield (
            f"{describe_jobs(open_ids)}: a parent that was still open may lack children. It "
            "expires unless you close it with `raftd parent close`"
        )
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
