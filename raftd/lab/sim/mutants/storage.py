"""Mutants for `raftd.server.storage` and the simulated disk."""

from collections.abc import Callable
from typing import Any

import msgspec

from raftd.lab.sim.environment.disk import MemoryFile, MemoryFileSystem
from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.raft.disk import Room
from raftd.raft.follower import Follower
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.messages import AppendEntries, Snapshot
from raftd.raft.ready import HardState, Persist
from raftd.server.node.bodies.leader_check import LeaderCheck
from raftd.server.node.snapshots.compaction import Compaction
from raftd.server.node.snapshots.damaged_files import DamagedFiles
from raftd.server.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.server.node.snapshots.timing import SnapshotTiming
from raftd.server.storage.incoming_snapshot import IncomingSnapshot
from raftd.server.storage.recovered_log import RecoveredLog
from raftd.server.storage.snapshots import Snapshots, snapshot_path
from raftd.server.storage.store import Store
from raftd.server.storage.vote import Identity, LogEnd, VoteFile


@mutant("ack before fsync", Store, "_enqueue")
def _ack_before_fsync(original: Any) -> Any:
    def enqueue(self: Store, done: Callable[[], None]) -> None:
        original(self, lambda: None)
        done()

    return enqueue


@mutant("vote not persisted", Store, "persist")
def _vote_not_persisted(original: Any) -> Any:
    def persist(self: Store, persist: Persist, done: Any) -> None:
        state = persist.hard_state
        if state is not None:
            persist = msgspec.structs.replace(
                persist, hard_state=HardState(state.term, 0, state.uncertain)
            )
        original(self, persist, done)

    return persist


@mutant("term and vote written separately", Store, "_change")
def _term_and_vote_written_separately(original: Any) -> Any:
    def change(self: Store, **changes: Any) -> None:
        if changes.get("voted_for"):
            vote = changes.pop("voted_for")
            original(self, voted_for=0, **changes)
            if self.identity.term == changes.get("term"):
                self._clock.callLater(
                    0.05, lambda: self.update_identity(lambda: None, voted_for=vote)
                )
            return
        original(self, **changes)

    return change


@mutant("missing directory fsync", MemoryFileSystem, "sync_directory")
def _missing_directory_fsync(original: Any) -> Any:
    return lambda self, path: None if path.endswith("/log") else original(self, path)


@mutant(
    "fsync error ignored",
    MemoryFile,
    "sync",
    focus=Focus({"client put": 200, "failing disk": 8, "power loss everywhere": 3}),
)
def _fsync_error_ignored(original: Any) -> Any:
    def sync(self: MemoryFile) -> None:
        try:
            original(self)
        except OSError:
            pass

    return sync


@mutant("truncate on any CRC error", RecoveredLog, "add_damage", seed=5)
def _truncate_on_any_crc_error(original: Any) -> Any:
    return lambda self, *args, **options: None


@mutant(
    "one vote slot",
    VoteFile,
    "write",
    focus=Focus({"power loss in a write": 30, "transfer": 30}, {"sector_bytes": 64}),
)
def _one_vote_slot(original: Any) -> Any:
    def write(self: VoteFile, identity: Identity) -> None:
        paths, self._paths = self._paths, self._paths[:1]
        try:
            original(self, identity)
        finally:
            self._paths = paths

    return write


@mutant(
    "newest segment not recorded",
    VoteFile,
    "write",
    focus=Focus({"client put": 100, "damaged disk": 6}, {"limits": {"segment_bytes": 1 << 20}}),
)
def _newest_segment_not_recorded(original: Any) -> Any:
    return lambda self, identity: original(
        self, msgspec.structs.replace(identity, segment=0, log_end=LogEnd())
    )


@mutant(
    "end of the log not recorded",
    VoteFile,
    "write",
    focus=Focus({"client put": 200, "cut after a stop": 4}),
)
def _log_end_not_recorded(original: Any) -> Any:
    return lambda self, identity: original(
        self, msgspec.structs.replace(identity, log_end=LogEnd())
    )


@mutant("vote overwritten by a record", Store, "_has_only_entries", detected_by_simulator=False)
def _vote_overwritten(original: Any) -> Any:
    return property(lambda self: bool(self._waiting))


_SMALL_DISKS = Focus(
    {"client put": 100, "client delete": 50, "small disk": 3, "disk filled in a transfer": 4},
    {
        "has_small_disks": True,
        "snapshot_log_bytes": 5_000,
        "limits": {
            "segment_bytes": 2_000,
            "snapshot_chunk_bytes": 4_000,
            "resident_body_bytes": 1,
            "body_file_bytes": 10_000,
        },
    },
)
_SNAPSHOTS = {"snapshot_log_bytes": 5_000, "limits": {"segment_bytes": 1_000}}


@mutant(
    "damage that the snapshot covers prevents startup",
    RecoveredLog,
    "add",
    focus=Focus({"client put": 200, "damaged covered segment": 4}, _SNAPSHOTS),
)
def _covered_damage_is_loss(original: Any) -> Any:
    return lambda self, entry, name: None if self.loss else original(self, entry, name)


@mutant(
    "scrub reads only body files",
    Store,
    "list_checks",
    focus=Focus({"client put": 60, "damaged file": 10}, _SNAPSHOTS),
)
def _scrub_skips_log(original: Any) -> Any:
    return lambda self, block_bytes: self.bodies.list_checks(block_bytes)


@mutant(
    "damaged files not replaced",
    DamagedFiles,
    "is_snapshot_due",
    focus=Focus({"client put": 60, "damaged file": 10}, _SNAPSHOTS),
)
def _damaged_files_kept(original: Any) -> Any:
    return property(lambda self: False)


@mutant("uncertain log tail not persisted", VoteFile, "write", seed=45)
def _uncertain_tail_not_persisted(original: Any) -> Any:
    return lambda self, identity: original(self, msgspec.structs.replace(identity, uncertain=False))


@mutant("log purged before the snapshot is durable", Snapshots, "take")
def _purged_too_early(original: Any) -> Any:
    def take(self: Snapshots, meta: Any, pieces: Any, max_bytes: int, done: Any) -> None:
        queued = Snapshot(meta.index, meta.term, 1, 0)
        if self.newest is None:
            original(self, meta, pieces, max_bytes, done)
        else:
            Snapshots.add(self, queued, meta)
            done(queued, "")

    return take


@mutant(
    "received snapshot without a directory fsync",
    IncomingSnapshot,
    "rename",
    detected_by_simulator=False,
)
def _renamed_without_fsync(original: Any) -> Any:
    def rename(self: IncomingSnapshot, snapshot: Snapshot) -> None:
        self._fs.rename(self._path, snapshot_path(self._directory, snapshot))

    return rename


# -- disk space ------------------------------------------------------------------------------------


@mutant("follower stores entries until its disk is full", Room, "admit", seed=36)
def _follower_ignores_room(original: Any) -> Any:
    return lambda self, *_: True


@mutant("leader stores entries until its disk is full", Room, "admit_proposal", focus=_SMALL_DISKS)
def _leader_ignores_room(original: Any) -> Any:
    return lambda self, *_: True


@mutant("leader stores entries until its disk is full", Leadership, "_hand_over")
def _no_hand_over(original: Any) -> Any:
    return lambda self: None


@mutant("full follower acknowledges refused entries", Follower, "_has_room", seed=23)
def _refused_entries_acknowledged(original: Any) -> Any:
    def has_room(self: Follower, message: AppendEntries) -> bool:
        if original(self, message):
            return True
        index = message.prev_log_index + len(message.entries)
        self._raft.send(self._raft.leader, self._reply(True, index, message.read_round))
        return False

    return has_room


@mutant("no new snapshot for a full follower", SnapshotTiming, "_is_due_for_follower", seed=36)
def _no_snapshot_for_follower(original: Any) -> Any:
    return property(lambda self: False)


@mutant(
    "full follower keeps outdated body files", DiskSpaceMonitor, "make_room", focus=_SMALL_DISKS
)
def _outdated_files_kept(original: Any) -> Any:
    return lambda self, *_: None


@mutant(
    "full follower gives up body files without the leader's check",
    LeaderCheck,
    "confirm",
    focus=Focus(
        {"client put": 100},
        {
            "has_small_disks": True,
            "limits": {
                "segment_bytes": 20_000,
                "snapshot_chunk_bytes": 4_000,
                "resident_body_bytes": 1,
                "body_file_bytes": 50_000,
            },
        },
    ),
)
def _leader_not_asked(original: Any) -> Any:
    return lambda self: True


@mutant(
    "snapshot received until the disk is full",
    Compaction,
    "_has_room_to_receive",
    focus=_SMALL_DISKS,
)
def _transfer_ignores_room(original: Any) -> Any:
    return lambda self, *_: True


@mutant("snapshot received until the disk is full", IncomingSnapshot, "_fail")
def _full_disk_is_fatal(original: Any) -> Any:
    return lambda self, error: self._terminate(error)
