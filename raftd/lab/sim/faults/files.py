"""Damage to the segments and snapshots of one voter that it must notice, or must tolerate."""

from raftd.lab.sim.damage import COVERED
from raftd.lab.sim.environment.disk import Disk
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.processes import crash
from raftd.lab.sim.simulation import Simulation
from raftd.server.storage.inspect import find_segments, find_snapshots


def damage_running_node(sim: Simulation, fault: Fault) -> bool:
    """Damage a snapshot or a closed segment of a running node, which sometimes scrubs (I59)."""
    process = _find_victim(sim, fault)
    if process is None or (log := process.node.raft.log).applied_index < log.submitted_index:
        return False  # a node exits if it cannot read an entry that it has not applied
    disk = sim.disks[process.node_id]
    paths = _list_files(disk, ".log")[:-1] + _list_files(disk, ".snap")
    if not _damage_one(sim, process.node_id, paths, fault, "damaged file"):
        return False
    sim.checks.damaged_nodes.add(process.node_id)
    if fault.random_values[0] % 2:
        process.call_soon(process.node.scrub.start)
    return True


def damage_covered_segment(sim: Simulation, fault: Fault) -> bool:
    """Power off a node, and damage a segment that only has entries of its snapshot (I59)."""
    process = _find_victim(sim, fault)
    if process is None:
        return False
    node, directory = process.node_id, process.store.directory
    crash(sim, node, fault.duration_ms)
    snapshots = find_snapshots(sim.disks[node], directory, verify=False)
    index = max((found.meta.index for found in snapshots if found.meta), default=0)
    paths: list[str] = []
    covered: list[str] = []
    for segment in find_segments(sim.disks[node], directory, None):
        if any(entries.first <= index for entries in segment.ranges):
            covered = list(paths)
        paths.append(f"{directory}/log/{segment.name}")
    return _damage_one(sim, node, covered, fault, COVERED)


def cut_log_after_stop(sim: Simulation, fault: Fault) -> bool:
    """Stop a node cleanly, and cut its last segment. It must notice any loss (I8)."""
    process = _find_victim(sim, fault)
    if process is None:
        return False
    node, disk = process.node_id, sim.disks[process.node_id]

    def stopped() -> None:
        if not process.alive:
            return
        can_damage = _find_victim(sim, fault) is process and not sim.healed
        crash(sim, node, fault.duration_ms)
        for path in _list_files(disk, ".log")[-1:] if can_damage else ():
            disk.cut_off(path, 1 + fault.random_values[3] % disk.size(path))
            sim.damage.add(node, "cut log")

    process.call_soon(process.node.stop, lambda: sim.scheduler.after(0, stopped))
    return True


def _find_victim(sim: Simulation, fault: Fault) -> Process | None:
    """Return the process whose disk may be damaged, if other voters have copies of its data."""
    if len(sim.checks.configuration.voters) == 1 or sim.checks.is_changing:
        return None
    return sim.process_at(sim.damage.node or fault.node)


def _list_files(disk: Disk, suffix: str) -> list[str]:
    """Return the paths of the files with a suffix that are not empty, oldest first."""
    paths = [path for path in disk.files if path.endswith(suffix) and disk.size(path)]
    return sorted(paths, key=lambda path: (path.index("-"), path))


def _damage_one(sim: Simulation, node: int, paths: list[str], fault: Fault, kind: str) -> bool:
    """Flip a bit in one of the files, cut off its end or remove it."""
    if not paths:
        return False
    disk, path = sim.disks[node], paths[fault.random_values[2] % len(paths)]
    effect, offset = fault.random_values[1] % 4, fault.random_values[3] % disk.size(path)
    if effect < 2:
        disk.cut_off(path, offset * effect)
    else:
        disk.flip_bit(path, offset)
    sim.damage.add(node, kind)
    sim.note(f"damage: {path}: {('deleted', 'cut', 'flipped', 'flipped')[effect]} at {offset}")
    return True
