"""Backups, and faults during snapshot transfers."""

from collections.abc import Callable

from raftd.lab.sim.checks.states import check_backup
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.links import cut_links
from raftd.lab.sim.faults.processes import crash
from raftd.lab.sim.simulation import Simulation
from raftd.raft.messages import (
    Snapshot,
)

#: How long a node stays offline, so that log compaction forces it to fetch a snapshot.
_OFFLINE_MS = 3_000
_SNAPSHOT_POLL_US = 500
_SNAPSHOT_TRIES = 10_000


def _take_follower_offline(sim: Simulation, fault: Fault) -> bool:
    """Stop a follower long enough that it needs a snapshot. Return whether it was stopped."""
    if fault.process is None or fault.process.node.raft.is_leader or len(sim.nodes) < 3:
        return False
    sim.end(fault.process, power=bool(fault.random_values[2] & 1))
    sim.start_later(fault.node, _OFFLINE_MS)
    return True


def _retry_during_transfer(sim: Simulation, damage_transfer: Callable[[], bool]) -> None:
    """After the offline node restarts, call `damage_transfer` until it returns True."""
    attempts = iter(range(_SNAPSHOT_TRIES))

    def poll() -> None:
        if not sim.healed and next(attempts, None) is not None and not damage_transfer():
            sim.scheduler.after(_SNAPSHOT_POLL_US, poll)

    sim.scheduler.after(_OFFLINE_MS * US_PER_MS, poll)


def interrupt_transfer(sim: Simulation, fault: Fault) -> bool:
    """Make the connection, the follower or the leader fail during a snapshot transfer."""
    if not _take_follower_offline(sim, fault):
        return False

    def cut() -> bool:
        leader = sim.running.get(sim.leader() or 0)
        transfer = None
        if leader is not None and fault.node in leader.node.raft.progress:
            transfer = leader.node.raft.progress[fault.node].transfer
        if (
            leader is None
            or transfer is None
            or not 0 < (transfer.stored_bytes or 0) < transfer.snapshot.size_bytes
        ):
            return False
        pair = min(fault.node, leader.node_id), max(fault.node, leader.node_id)
        choice = fault.random_values[3] % 4
        sim.count_event("interrupted transfer: done")
        if choice == 0:
            sim.network.break_connection(*pair)
        elif choice == 1:
            cut_links(sim, {pair, pair[::-1]}, fault.duration_ms)
        else:
            crash(sim, fault.node if choice == 2 else leader.node_id, fault.duration_ms)
        return True

    _retry_during_transfer(sim, cut)
    return True


def fill_disk_during_transfer(sim: Simulation, fault: Fault) -> bool:
    """Take all free space from a follower that has received a part of a snapshot."""
    if not _take_follower_offline(sim, fault):
        return False

    def fill() -> bool:
        process, disk = sim.running.get(fault.node), sim.disks[fault.node]
        if process is None or not process.store.incoming.is_incomplete:
            return False
        sim.count_event("disk filled in a transfer: done")
        disk.limit_free_space(0)
        sim.scheduler.after(fault.duration_ms * US_PER_MS, disk.remove_limit)
        return True

    _retry_during_transfer(sim, fill)
    return True


def corrupt_transfer(sim: Simulation, fault: Fault) -> bool:
    """Corrupt the snapshot that a node receives when it comes back online.

    The node must detect the corruption and request the snapshot again.
    """
    if not _take_follower_offline(sim, fault):
        return False

    def corrupt() -> bool:
        receiving = sim.running.get(fault.node)
        if (
            receiving is None
            or not receiving.store.incoming.is_incomplete
            or not sim.disks[fault.node].corrupt_received_snapshot(sim.random)
        ):
            return False
        sim.count_event("corrupted transfer: done")
        return True

    _retry_during_transfer(sim, corrupt)
    return True


def take_backup(sim: Simulation, fault: Fault) -> bool:
    """Take a backup, and check that it contains the state at its index."""
    contacted = sim.choose_process(fault.random_values[2])
    if contacted is None:
        return False
    copied = bytearray()

    def taken(snapshot: Snapshot | None, reason: str) -> None:
        if snapshot is None:
            sim.count_event("backup: no snapshot")
            return

        def read() -> None:
            if not contacted.alive or not contacted.node.read_backup_chunk(
                snapshot.index, len(copied), copy
            ):
                sim.count_event("backup: deleted before it was copied")

        def copy(data: bytes) -> None:
            copied.extend(data)
            if not data or contacted.node_id in sim.checks.damaged_nodes:
                sim.count_event("backup: damaged")
            elif len(copied) < snapshot.size_bytes:
                read()
            else:
                check_backup(sim.checks, snapshot.index, bytes(copied))
                sim.count_event("backup: copied")

        read()

    contacted.call_soon(contacted.node.backup, taken)
    return True


def start_scrub(sim: Simulation, fault: Fault) -> bool:
    """Start a scrub on a running node."""
    if fault.process is not None:
        fault.process.call_soon(fault.process.node.scrub.start)
    return fault.process is not None
