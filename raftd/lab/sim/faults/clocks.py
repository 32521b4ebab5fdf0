"""Faults that change wall clocks."""

from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.processes import crash
from raftd.lab.sim.simulation import Simulation

_HOUR_S = 3_600
#: Lengths of outages in days. They exceed 2**32 ms, or end after the year 2038 or 2106, when the
#: seconds since 1970 pass 2**31 and 2**32.
_OUTAGE_DAYS = (50, 366, 16 * 365, 90 * 365)


def step_clock(sim: Simulation, fault: Fault) -> bool:
    """Set a wall clock forward or back permanently."""
    sim.wall_offset_s[fault.node] += (-3_600, -1, 1, 3_600)[fault.random_values[2] % 4]
    return True


def restart_with_wrong_clocks(sim: Simulation, fault: Fault) -> bool:
    """Restart or reboot all nodes, and temporarily skew the wall clock on one or all of them."""
    processes = list(sim.running.values())
    for process in processes:
        sim.end(process, power=bool(fault.random_values[2] & 1))
        sim.start_later(process.node_id, fault.duration_ms)
    nodes = (
        sim.nodes
        if fault.random_values[2] & 2
        else [sim.nodes[fault.random_values[3] % len(sim.nodes)]]
    )
    _set_clocks(
        sim,
        nodes,
        _HOUR_S if fault.random_values[2] & 4 else -_HOUR_S,
        2 * fault.duration_ms + 1_000,
    )
    return bool(processes)


def skew_leader_clock(sim: Simulation, fault: Fault) -> bool:
    """Temporarily set the leader's clock an hour forward or back."""
    leader = sim.leader()
    if leader is not None:
        _set_clocks(
            sim, [leader], _HOUR_S if fault.random_values[2] & 1 else -_HOUR_S, fault.duration_ms
        )
    return leader is not None


def power_off_for_years(sim: Simulation, fault: Fault) -> bool:
    """Reboot all machines with their wall clocks far ahead, so that log time advances as far."""
    for node in sim.disks:
        if not crash(sim, node, fault.duration_ms):
            sim.lose_power(node)
        sim.wall_offset_s[node] += _OUTAGE_DAYS[fault.random_values[2] % 4] * 24 * _HOUR_S
    return True


def _set_clocks(sim: Simulation, nodes: list[int], offset_s: int, ms: int) -> None:
    def correct() -> None:
        for node in nodes:
            sim.wall_offset_s[node] -= offset_s

    nodes = list(nodes)
    for node in nodes:
        sim.wall_offset_s[node] += offset_s
    sim.scheduler.after(ms * US_PER_MS, correct)
