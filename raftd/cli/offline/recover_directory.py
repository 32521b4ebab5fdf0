"""The diagnosis and the repairs of `raftd recover`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator

import msgspec

from raftd.cli.backups.backup_file import (
    back_up_directory,
    check_directory,
    lock_directory,
    restore,
)
from raftd.raft.messages import MemberAddress
from raftd.raft.ready import NO_BASE
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.inspect import read_log
from raftd.storage.log import SegmentedLog
from raftd.storage.records import Damage
from raftd.storage.snapshots import Meta
from raftd.storage.vote import VoteFile


def recover(directory: str, accept_tail: bool) -> list[str]:
    """Check a data directory, and return the report as a list of lines.

    With `accept_tail`, remove a damaged log tail and lift the voting restriction that applies to a
    node with an uncertain log tail. Otherwise, nothing is changed. Raises RaftdError or OSError.
    """
    fs = RealFileSystem()
    with lock_directory(fs, directory):
        return list(_recover(fs, directory, accept_tail))


def create_new_cluster(
    directory: str, node: int, address: MemberAddress, warn: Callable[[str], None]
) -> tuple[str, Meta]:
    """Create a new cluster from the data directory of `node`, its only member.

    This is the last resort if a majority of the nodes are lost. The new cluster contains all
    entries in the directory, even uncommitted ones. The old directory is kept under another name.
    Return that name, and the metadata of the new snapshot. `warn` is called if entries may be
    missing. Raises RaftdError or OSError, in which case nothing is changed.
    """
    fs = RealFileSystem()
    check_directory(directory)
    log = read_log(fs, directory)
    identity, configuration = log.identity, log.configuration
    if identity.node in configuration.removed:
        warn(
            f"node {identity.node} has been removed from its cluster: if possible, use the "
            "directory of a current member instead"
        )
    if identity.uncertain:
        warn(
            "this node may have lost entries that it had acknowledged: they are not in the new "
            "cluster"
        )
    suffix = os.urandom(4).hex()
    kept, new, backup = (
        f"{directory}.before-{suffix}",
        f"{directory}.new-{suffix}",
        f"{directory}.{suffix}.backup",
    )
    try:
        back_up_directory(directory, backup, warn)
        meta = restore(backup, new, node, None, address, lambda done, total: None, warn=warn)
        os.rename(directory, kept)
        try:
            os.rename(new, directory)
        except BaseException:
            os.rename(kept, directory)
            raise
    except BaseException:
        shutil.rmtree(new, ignore_errors=True)
        raise
    finally:
        if os.path.exists(backup):
            os.unlink(backup)
    fs.sync_directory(os.path.dirname(os.path.abspath(directory)))
    return kept, meta


def _recover(fs: RealFileSystem, directory: str, accept_tail: bool) -> Iterator[str]:
    log = read_log(fs, directory)
    identity, configuration = log.identity, log.configuration
    is_removed = identity.node in configuration.removed
    if is_removed and not configuration.outgoing:
        yield (
            f"node {identity.node} has been removed from cluster {identity.cluster!r}: its data is "
            "no longer needed"
        )
        return
    yield (
        f"node {identity.node} of cluster {identity.cluster!r}: log is intact up to entry "
        f"{log.last_index} (term {log.last_term})"
    )
    if is_removed:
        yield (
            "the removal of this node has started, but may never be committed: if the other nodes "
            "cannot continue, create a new cluster from this node with --new-cluster"
        )
    tail = log.tail
    has_uncertain_tail = tail is not None and tail.damage is Damage.UNCERTAIN
    if tail is not None:
        yield f"the last {tail.size} bytes of log/{tail.name} are damaged: {tail.reason}"
    if not identity.uncertain and not has_uncertain_tail:
        yield (
            "the incomplete write will be discarded at startup; no acknowledged entry is lost"
            if tail is not None
            else "no problems found"
        )
        return
    yield (
        "this node may have lost entries that it had acknowledged: until it has caught up with a "
        "leader, candidates that depend on its vote need additional votes"
    )
    if not accept_tail:
        yield (
            "start this node: it recovers automatically if a majority of the other nodes is "
            "running. If they are lost permanently, lift the voting restriction with --accept-tail"
        )
        return
    if tail is not None:
        segments = SegmentedLog(fs, f"{directory}/log", bytes)
        segments.recover(identity.first_segment, log.meta.base if log.meta is not None else NO_BASE)
        yield f"removed the damaged log tail; a copy is in log/{segments.truncate_tail(tail)}"
    vote = VoteFile(fs, directory)
    vote.read()  # load the sequence number that `write` increments
    vote.write(msgspec.structs.replace(identity, uncertain=False))
    yield ("lifted the voting restriction; entries that were only in the removed log tail are lost")
