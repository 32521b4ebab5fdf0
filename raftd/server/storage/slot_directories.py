"""The data directories of a slot, in a cluster that assigns node ids.

A directory is renamed atomically at each stage, so its name identifies the stage after a crash:

    new-SLOT                  has never been used by a node
    ID                        belongs to node ID
    removed-SLOT-CLUSTER-ID   belonged to node ID, which has left cluster CLUSTER
"""

from contextlib import suppress
from random import Random

from raftd.common.addresses import SLOTS
from raftd.common.errors import ADVICE, CorruptionError, StorageError
from raftd.server.storage.directory_owner import has_been_opened, has_entries
from raftd.server.storage.diverged_copy import move_copies
from raftd.server.storage.filesystem import FileSystem, RealFileSystem
from raftd.server.storage.segment_format import new_id
from raftd.server.storage.vote import VOTE_FILES, Identity, VoteFile

_REMOVED_MARK = "removed"


def mark_removed(fs: FileSystem, directory: str) -> None:
    """Record that the node was removed.

    The marker is not synced: if it is lost, peers report the removal again.
    """
    with suppress(OSError):
        fs.open(f"{directory}/{_REMOVED_MARK}").close()


class SlotDirectories:
    """The directories of `slot` in `parent`. Methods can raise OSError or StorageError."""

    def __init__(self, parent: str, slot: int, fs: FileSystem | None = None) -> None:
        self._fs = fs or RealFileSystem()
        self._parent = parent
        self._slot = slot
        self._new = f"{parent}/new-{slot}"
        self._removed_prefix = f"{parent}/removed-{slot}-"

    def find(self) -> str | None:
        """Return the directory of the slot's node, or None if it is missing or was emptied."""
        found = [
            f"{self._parent}/{name}"
            for name in self._fs.names(self._parent)
            if name.isdecimal()
            and int(name) % SLOTS == self._slot
            and self._has_had_node(f"{self._parent}/{name}")
        ]
        if len(found) > 1:
            raise StorageError(
                f"{' and '.join(found)} belong to the same slot: move the outdated directory "
                "elsewhere"
            )
        return found[0] if found else None

    def _has_had_node(self, directory: str) -> bool:
        """Return whether a directory has a vote file, or may have lost it."""
        fs, names = self._fs, self._fs.names(directory)
        if "log" in names:
            return has_been_opened(fs, directory) or has_entries(fs, directory)
        return any(name in names for name in VOTE_FILES)

    def read_identity(self) -> Identity | None:
        """Return the identity of the slot's node, or None if the slot needs a new id."""
        directory = self.find()
        if directory is None or self._fs.exists(f"{directory}/{_REMOVED_MARK}"):
            return None
        identity = VoteFile(self._fs, directory).read()
        if identity is None:
            raise CorruptionError(f"{directory}: neither vote.a nor vote.b is readable. {ADVICE}")
        if identity.is_retired:
            return None
        if directory != f"{self._parent}/{identity.node}":
            raise StorageError(
                f"{directory} contains the data of node {identity.node}, "
                "which does not match the directory name"
            )
        return identity

    def find_removed(self) -> list[str]:
        """Return the directories of removed nodes that `prepare` has set aside."""
        paths = (f"{self._parent}/{name}" for name in self._fs.names(self._parent))
        return [path for path in paths if path.startswith(self._removed_prefix)]

    def find_data(self, cluster: str) -> list[str]:
        """Return the directories of any slot that may hold data of a cluster with this name."""
        names = [name for name in self._fs.names(self._parent) if not name.startswith("new-")]
        paths = [self._parent, *(f"{self._parent}/{name}" for name in names)]
        return [path for path in paths if self._holds_data(path, cluster)]

    def _holds_data(self, directory: str, cluster: str) -> bool:
        if not any(self._fs.exists(f"{directory}/{name}") for name in VOTE_FILES):
            return False
        try:
            owner = VoteFile(self._fs, directory).read()
        except OSError, StorageError:
            return True
        return owner is None or owner.cluster == cluster

    def prepare(self, random: Random) -> Identity:
        """Create and lock the new directory. Return its identity, which has no node id.

        The directory id is not stored until `assign`. It entitles its owner to an initial node id,
        so a copy of the disk must not inherit it.
        """
        self._fs.make_directory(self._new)
        self._fs.lock(f"{self._new}/lock")
        old = self.find()
        if old is not None and self.read_identity() is None:
            owner = VoteFile(self._fs, old).read() or Identity()
            if owner.is_retired and not has_entries(self._fs, old):
                # Deleting in place could leave a log without a vote file after a crash.
                self._fs.rename(old, f"{self._new}/unused")
            else:
                self._fs.rename(old, f"{self._removed_prefix}{owner.cluster_id.hex()}-{owner.node}")
        if self._fs.exists(f"{self._new}/unused"):
            self._fs.remove_directory(f"{self._new}/unused")
        return Identity(directory_id=new_id(random))

    def assign(self, identity: Identity) -> None:
        """Make the new directory the data directory of a node."""
        # This replaces both copies of the record of an earlier, interrupted assignment.
        VoteFile(self._fs, self._new).write(identity)
        self._fs.sync_directory(self._new)
        target = f"{self._parent}/{identity.node}"
        if self._fs.exists(f"{target}/log") and not self._has_had_node(target):
            self._fs.remove_directory(f"{target}/log")  # a rename replaces only an empty directory
        self._fs.rename(self._new, target)
        self._fs.sync_directory(self._parent)
        self._fs.unlock(f"{self._new}/lock")

    def delete_removed(self, cluster_id: bytes) -> None:
        """Delete the data of the slot's previous nodes in the given cluster.

        The copies of diverged states may have jobs that no node has, so they move to the directory
        of the current node.
        """
        for path in self.find_removed():
            if path.startswith(f"{self._removed_prefix}{cluster_id.hex()}-"):
                current = self.find()
                assert current is not None, "only a member deletes the data of its predecessors"
                move_copies(self._fs, path, current)
                self._fs.remove_directory(path)
