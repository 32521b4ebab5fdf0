"""The state in a data directory: its snapshot, and the entries of its log applied to it."""

from collections.abc import Callable, Iterable

from raftd.raft.messages import Entry, EntryKind
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import StoredLog
from raftd.server.storage.snapshots import Meta, SnapshotReader, snapshot_path

#: Called after each piece or entry, to remove large bodies from memory.
FreeBodies = Callable[[StateMachine], None]

#: The file number of the bodies that `discard_bodies` has discarded.
_NO_FILE = -1


def discard_bodies(machine: StateMachine) -> None:
    """Keep only the size of the large bodies that are in memory."""
    for job in list(machine.bodies.resident.values()):
        machine.bodies.move(job, StoredBody(_NO_FILE, 0, len(job.body), 0))


def load_snapshot(
    fs: FileSystem, directory: str, meta: Meta, machine: StateMachine, free_bodies: FreeBodies
) -> None:
    """Load the snapshot of a data directory into the new `machine`. Raises RaftdError."""
    loader = Loader(machine)
    for piece in SnapshotReader(fs, snapshot_path(f"{directory}/snap", meta)).pieces():
        loader.feed(piece)
        free_bodies(machine)
    loader.finish()


def apply_entries(machine: StateMachine, entries: Iterable[Entry], free_bodies: FreeBodies) -> None:
    """Apply the entries that `machine` has not applied yet."""
    for entry in entries:
        if entry.index > machine.applied_index:
            data = entry.data if entry.kind is EntryKind.BATCH else b""
            machine.apply(entry.index, entry.time_ms, data)
            free_bodies(machine)


def replay(
    fs: FileSystem, directory: str, log: StoredLog, machine: StateMachine, free_bodies: FreeBodies
) -> None:
    """Load the snapshot into the new `machine`, and apply all later entries."""
    if log.meta is not None:
        load_snapshot(fs, directory, log.meta, machine, free_bodies)
    apply_entries(machine, log.read_entries(), free_bodies)
