"""Mutants for full disks."""

from __future__ import annotations

from typing import Any

from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.node.bodies.leader_check import LeaderCheck
from raftd.node.snapshots.compaction import Compaction
from raftd.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.raft.disk import Room
from raftd.raft.follower import Follower
from raftd.raft.leadership_transfer import Leadership
from raftd.raft.messages import AppendEntries
from raftd.storage.incoming_snapshot import IncomingSnapshot


@mutant("follower stores entries until its disk is full", Room, "admit", seed=36)
def _follower_ignores_room(original: Any) -> Any:
    return lambda self, *_: True


@mutant("leader stores entries until its disk is full", Room, "admit_proposal", seed=36)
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


@mutant("no new snapshot for a full follower", Compaction, "_is_due_for_follower", seed=36)
def _no_snapshot_for_follower(original: Any) -> Any:
    return property(lambda self: False)


@mutant("full follower keeps outdated body files", DiskSpaceMonitor, "make_room", seed=63)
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


@mutant("snapshot received until the disk is full", Compaction, "_has_room_to_receive", seed=49)
def _transfer_ignores_room(original: Any) -> Any:
    return lambda self, *_: True


@mutant("snapshot received until the disk is full", IncomingSnapshot, "_fail")
def _full_disk_is_fatal(original: Any) -> Any:
    return lambda self, error: self._terminate(error)
