"""The diagnosis and the repairs of `raftd recover`."""

import os
from collections.abc import Callable, Iterator

import msgspec

from raftd.common.errors import CommandRefused
from raftd.raft.messages import MemberAddress
from raftd.raft.ready import NO_BASE
from raftd.server.backups.backup_file import read_body_file
from raftd.server.backups.damaged_bodies import describe_damage
from raftd.server.backups.data_directory import lock_directory
from raftd.server.backups.directory_state import DirectoryState
from raftd.server.backups.new_directory import (
    building_directory,
    find_warnings,
    write_file,
    write_state,
)
from raftd.server.backups.peer_port import check_node_is_stopped
from raftd.server.storage.bodies import BodyFile, body_path
from raftd.server.storage.consistency import TORN_WRITE
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.inspect import StoredLog, find_body_files, read_log
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.log_damage import Damage
from raftd.server.storage.snapshots import Meta
from raftd.server.storage.vote import VoteFile


def recover(directory: str, accept_tail: bool) -> list[str]:
    """Check a data directory, and return the report as a list of lines.

    With `accept_tail`, remove a damaged log tail and lift the voting restriction that applies to a
    node with an uncertain log tail. Otherwise, nothing is changed. Raises RaftdError or OSError.
    """
    fs = RealFileSystem()
    with lock_directory(fs, directory):
        return list(_recover(fs, directory, accept_tail))


def create_new_cluster(
    directory: str,
    node: int,
    address: MemberAddress,
    warn: Callable[[str], None],
    drops_damaged_jobs: bool = False,
) -> tuple[str, Meta]:
    """Create a new cluster from the data directory of `node`, its only member.

    This is the last resort if a majority of the nodes are lost. The new cluster contains all
    entries in the directory, even uncommitted ones. The old directory is kept under another name.
    Return that name, and the metadata of the new snapshot. `warn` is called if entries or jobs may
    be missing. Raises RaftdError or OSError, in which case nothing is changed.
    """
    fs = RealFileSystem()
    directory = _resolve_target(directory)
    suffix = os.urandom(4).hex()
    kept, new = f"{directory}.before-{suffix}", f"{directory}.new-{suffix}"
    with lock_directory(fs, directory), building_directory(new):
        check_node_is_stopped(address.host, address.peer)
        log = read_log(fs, directory, accepts_loss=drops_damaged_jobs)
        _warn_if_outdated(log, warn)
        state = DirectoryState(directory, log, fs, f"{new}/bodies")
        meta = state.load(drops_damaged_jobs, warn)
        for file in state.old_files:
            _share_body_file(file, f"{directory}/bodies", f"{new}/bodies")
        state.machine.close_all_sessions()
        meta = write_state(new, state.machine, meta, node, address)
        os.rename(directory, kept)
        try:
            os.rename(new, directory)
        except BaseException:
            os.rename(kept, directory)
            raise
    fs.sync_directory(os.path.dirname(os.path.abspath(directory)))
    for line in find_warnings(state.machine):
        warn(line)
    return kept, meta


def _resolve_target(directory: str) -> str:
    """Return the path to which a new directory is renamed to replace `directory`.

    Raises CommandRefused if that path cannot be replaced.
    """
    if os.path.islink(directory):  # the data belongs on the disk that the link names
        directory = os.path.realpath(directory)
    if os.path.ismount(directory):
        raise CommandRefused(
            f"{directory} is a mount point, so it cannot be replaced: mount its file system at "
            f"{os.path.dirname(os.path.abspath(directory))}, and keep the node's files in the "
            f"directory {os.path.basename(directory)} on it. Nothing was changed"
        )
    return directory


def _share_body_file(file: BodyFile, directory: str, to: str) -> None:
    """Link a body file into the directory `to`. This is safe because the file never changes."""
    path, new_path = body_path(directory, file.number), body_path(to, file.number)
    try:
        os.link(path, new_path)
    except OSError:  # another file system, or one without hard links
        write_file(new_path, read_body_file(RealFileSystem(), path, file))


def _warn_if_outdated(log: StoredLog, warn: Callable[[str], None]) -> None:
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
    if log.has_diverged:
        yield (
            "the state of this node differed from the majority of its cluster: start the node to "
            "rebuild it, and create a new cluster from it only if no other member is left"
        )
    found = find_body_files(fs, directory, log.meta, verify=True)
    damaged_files = [file for file, is_intact in found if not is_intact]
    yield from describe_damage(fs, directory, log, damaged_files)
    for problem in log.problems:
        yield f"{problem}. No entry is lost, and the node replaces this file when it is started"
    if log.loss:
        yield f"{log.loss}. Start the node: it discards the log"
        return
    tail = log.tail
    has_uncertain_tail = tail is not None and tail.damage is Damage.UNCERTAIN
    if tail is not None:
        yield f"the last {tail.size} bytes of log/{tail.name} are damaged: {tail.reason}"
    if not identity.uncertain and not has_uncertain_tail:
        if tail is not None:
            yield f"the incomplete write will be discarded at startup. {TORN_WRITE}"
        elif not (damaged_files or log.problems or log.has_diverged):
            yield "no problems found"
        return
    yield (
        "this node may have lost entries that it had acknowledged: until it has caught up with a "
        "leader, candidates that depend on its vote need additional votes"
    )
    if not accept_tail:
        yield (
            "start this node: it recovers automatically when the cluster has a leader. If a "
            "majority of the nodes run but elect none, and the others are lost permanently, lift "
            "the voting restriction with --accept-tail. If a majority are lost, use --new-cluster"
        )
        return
    if tail is not None:
        segments = SegmentedLog(fs, f"{directory}/log", bytes)
        segments.recover(identity.first_segment, log.meta.base if log.meta is not None else NO_BASE)
        yield f"removed the damaged log tail; a copy is in log/{segments.truncate_tail(tail)}"
        # The tail may have been a whole segment.
        identity = msgspec.structs.replace(identity, segment=segments.number)
    vote = VoteFile(fs, directory)
    vote.read()  # load the sequence number that `write` increments
    vote.write(msgspec.structs.replace(identity, uncertain=False))
    yield ("lifted the voting restriction; entries that were only in the removed log tail are lost")
