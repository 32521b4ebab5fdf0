"""Refuse a data directory that has lost its vote, has another owner, or is retired.

Also find the copies of a directory that have been set aside.
"""

from contextlib import suppress

from raftd.common.errors import ADVICE, CorruptionError, Retired, StorageError
from raftd.raft.membership import format_nodes
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.snapshots import Meta
from raftd.server.storage.vote import VOTE_FILES, Identity

#: The remedy for an outdated data directory, without automatic membership.
REPLACE_ADVICE = (
    "Attach the current disk, or replace this node with `raftd member replace` "
    "(see `raftd docs repairs`)"
)


def has_been_opened(fs: FileSystem, directory: str) -> bool:
    """Return whether a node has left its lock file or a vote file, even a damaged one."""
    return any(fs.exists(f"{directory}/{name}") for name in ("lock", *VOTE_FILES))


def has_entries(fs: FileSystem, directory: str) -> bool:
    """Return whether the directory has files of a log or of snapshots."""
    return bool(fs.names(f"{directory}/log") or fs.names(f"{directory}/snap"))


def check_never_voted(fs: FileSystem, directory: str, was_opened: bool) -> None:
    """Raise CorruptionError if a directory without a readable vote file may have had a vote (R1).

    A node creates `log/` after its vote file, and can vote while `log/` is still empty. However,
    an operator can create it too, for example as a mount point. `was_opened` distinguishes them:
    it is the result of `has_been_opened` before this process took the lock.
    """
    problem = (
        f"{directory}: neither vote.a nor vote.b is readable, so this node may have lost a vote. "
        f"Nothing was changed. {ADVICE}"
    )
    if has_entries(fs, directory):
        kind = "log" if fs.names(f"{directory}/log") else "snap"
        name = fs.names(f"{directory}/{kind}")[0]
        hint = f". If raftd has not created {kind}/{name}, move it elsewhere"
        raise CorruptionError(problem + ("" if was_opened else hint))
    if was_opened and fs.exists(f"{directory}/log"):
        raise CorruptionError(
            f"{problem}. If this node has never started successfully, remove the files lock, "
            "vote.a and vote.b"
        )


def check_owner(directory: str, found: Identity, expected: Identity) -> None:
    """Raise StorageError if the directory is retired, or belongs to another node or cluster."""
    if found.is_retired:
        raise Retired(
            f"{directory} is an outdated copy of the data of node {found.node}: the disk was "
            f"rolled back or cloned. Nothing was changed. {REPLACE_ADVICE}"
        )
    # Once the cluster is bootstrapped, its log defines the members, and the configuration file may
    # be outdated.
    if (found.node, found.cluster) == (expected.node, expected.cluster) and (
        found.cluster_id or found.voters == expected.voters
    ):
        return
    raise StorageError(
        f"{directory} belongs to node {found.node} of cluster {found.cluster!r} "
        f"with the nodes {format_nodes(found.voters)}, but the configuration is for "
        f"node {expected.node} of {expected.cluster!r} with {format_nodes(expected.voters)}. "
        "Nothing was changed. Use the original configuration, or this node's own data directory. "
        "An empty directory is safe only for a new node or cluster"
    )


def check_snapshot(directory: str, meta: Meta, identity: Identity) -> None:
    """Raise StorageError if the snapshot belongs to another cluster."""
    cluster_id = meta.configuration.cluster_id
    if meta.cluster != identity.cluster or identity.cluster_id not in (b"", cluster_id):
        raise StorageError(
            f"{directory}/snap contains a snapshot from another cluster "
            f"({meta.cluster!r}, {cluster_id.hex()}). Nothing was changed. "
            "Use the data directory of this node"
        )


def find_copies(fs: FileSystem, directory: str) -> list[str]:
    """Return the paths of the copies of a data directory that are set aside in it or next to it.

    They are left by a divergence, a recovery, a restore, or the replacement of a node.
    """
    parent, _, own = directory.rpartition("/")
    paths = [
        f"{directory}/{name}"
        for name in fs.names(directory)
        if name.startswith(("diverged-", "copy.part")) or name.endswith(".restoring")
    ]
    with suppress(PermissionError):  # a node needs no right to list the parent
        names = fs.names(parent)
        paths += (f"{parent}/{name}" for name in names if name.startswith((f"{own}.", "removed-")))
    return paths
