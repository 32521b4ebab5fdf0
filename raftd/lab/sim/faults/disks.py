"""Disk faults: delays, I/O errors, lack of space and corruption."""

from raftd.lab.sim.environment.disk import DAMAGES
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.processes import crash, power_off_all_except
from raftd.lab.sim.simulation import Simulation

_MIN_LOW_DISK_DURATION_MS = 2_000
_FREE_BYTES = (20_000, 200_000, 2_000_000)
#: Amounts of free space around the limits of a node that reserves as little as possible.
_SMALL_FREE_BYTES = (0, 12_000, 20_000, 40_000, 80_000, 160_000)


def slow_down(sim: Simulation, fault: Fault) -> bool:
    sim.slow_until_us[fault.node] = sim.scheduler.now_us + fault.duration_ms * US_PER_MS
    return True


def stall(sim: Simulation, fault: Fault) -> bool:
    if fault.process is None or fault.process.worker.stalled:
        return False
    fault.process.worker.stall()
    sim.scheduler.after(fault.duration_ms * US_PER_MS, fault.process.worker.resume)
    return True


def fail_write(sim: Simulation, fault: Fault) -> bool:
    """Make the next write or sync fail."""
    sim.disks[fault.node].fail_next(("write", "sync")[fault.random_values[2] % 2])
    return fault.process is not None


def fail_read(sim: Simulation, fault: Fault) -> bool:
    """Restart a node, and make its first read fail."""
    if not crash(sim, fault.node, fault.duration_ms):
        return False
    sim.disks[fault.node].fail_next("read")
    return True


def fill(sim: Simulation, fault: Fault) -> bool:
    """Fill the disk for the duration of the fault. It stays full across restarts."""
    disk = sim.disks[fault.node]
    if disk.is_full:
        return False
    disk.is_full = True
    sim.scheduler.after(fault.duration_ms * US_PER_MS, disk.clear_disk_full)
    return True


def limit_space(sim: Simulation, fault: Fault) -> bool:
    """Limit the free space on one disk or on all disks."""
    for disk in sim.disks.values() if fault.random_values[2] % 2 else [sim.disks[fault.node]]:
        disk.limit_free_space(_FREE_BYTES[fault.random_values[3] % len(_FREE_BYTES)])
        sim.scheduler.after(
            (_MIN_LOW_DISK_DURATION_MS + fault.duration_ms) * US_PER_MS, disk.remove_limit
        )
    return True


def shrink(sim: Simulation, fault: Fault) -> bool:
    """Leave little free space on one disk or on all, and sometimes restart the target node."""
    nodes = sim.nodes if fault.random_values[2] % 4 == 0 else [fault.node]
    for node in nodes:
        choice = fault.random_values[3] // node
        sim.disks[node].limit_free_space(_SMALL_FREE_BYTES[choice % len(_SMALL_FREE_BYTES)])
    if fault.random_values[2] % 3 == 0:
        crash(sim, fault.node, fault.duration_ms)
    return True


def corrupt(sim: Simulation, fault: Fault) -> bool:
    """Damage a voter's disk. The same voter is chosen every time, so intact copies remain.

    The other nodes sometimes lose power too, so that this node's vote is needed while its log
    tail is uncertain. The node may also lose power again during startup.
    """
    target = sim.damage.node or fault.node
    if target in sim.unusable:
        return False
    if fault.random_values[3] % 2:
        power_off_all_except(sim, target, fault.duration_ms, 3_000)
    crash(sim, target, fault.duration_ms)
    for offset in range(len(DAMAGES)):
        if _damage_disk(sim, target, DAMAGES[(fault.random_values[2] + offset) % len(DAMAGES)]):
            if fault.random_values[1] % 4 == 0:
                sim.disks[target].interrupt_in(1 + fault.random_values[1] // 4 % 15, power=True)
            return True
    return False


def damage_log_tail(sim: Simulation, node: int, ms: int) -> None:
    """Power off `node`, and damage its last log batch, which it may have acknowledged.

    The cluster may then need this node's vote while its log tail is uncertain. The node
    sometimes loses power again during or shortly after startup.
    """
    if sim.damage.node not in (None, node) or node in sim.unusable:
        return
    crash(sim, node, ms)
    if _damage_disk(sim, node, "corrupt tail"):
        choice = sim.random.randrange(3)
        if choice == 0:
            sim.disks[node].interrupt_in(1 + sim.random.randrange(15), power=True)
        elif choice == 1:
            sim.scheduler.after(
                (ms + sim.random.randrange(1, 60)) * US_PER_MS, _lose_power_again, sim, node
            )


def _lose_power_again(sim: Simulation, node: int) -> None:
    if not sim.healed:
        crash(sim, node, 10)


def _damage_disk(sim: Simulation, node: int, kind: str) -> bool:
    """Damage a stopped node's disk. Return whether any damage was done."""
    vote_damage = [name for name in (kind, *sim.damage.kinds) if name.endswith("vote")]
    if (
        kind in vote_damage
        and len(vote_damage) > 1
        and any(name.startswith("stale") for name in vote_damage)
    ):
        # If one slot of the vote file is corrupted, the node cannot detect that the other slot
        # is out of date.
        return False
    if len(sim.checks.configuration.voters) == 1 or sim.checks.is_changing:
        return False  # there may be no other copy of the data
    description = sim.disks[node].damage(kind, sim.random)
    if description is None:
        return False
    sim.damage.add(node, kind)
    sim.note(f"damage: {description}")
    sim.count_event(kind)
    return True
