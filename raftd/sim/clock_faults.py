"""Faults that temporarily skew a wall clock, either at startup or on the leader."""

from __future__ import annotations

from raftd.node.schedules import MISSED_AFTER_MS
from raftd.sim.process import Process
from raftd.sim.simulation import Simulation

_MS = 1_000
_HOUR_S = 3_600


def restart_with_wrong_clocks(sim: Simulation, numbers: tuple[int, ...], ms: int) -> bool:
    """Restart all nodes or their machines, with temporarily wrong clocks on some of them."""
    processes = list(sim.running.values())
    for process in processes:
        sim.end(process, power=bool(numbers[2] & 1))
        sim.start_later(process.node_id, ms)
    nodes = sim.nodes if numbers[2] & 2 else [sim.nodes[numbers[3] % len(sim.nodes)]]
    _set_clocks(sim, nodes, _HOUR_S if numbers[2] & 4 else -_HOUR_S, 2 * ms + 1_000)
    return bool(processes)


def skew_leader_clock(sim: Simulation, numbers: tuple[int, ...], ms: int) -> bool:
    """Temporarily set the leader's clock an hour forward or back."""
    leader = sim.leader()
    if leader is not None:
        _set_clocks(sim, [leader], _HOUR_S if numbers[2] & 1 else -_HOUR_S, ms)
    return leader is not None


def _set_clocks(sim: Simulation, nodes: list[int], by_s: int, ms: int) -> None:
    def correct() -> None:
        for node in nodes:
            sim.wall_offset_s[node] -= by_s

    nodes = list(nodes)
    for node in nodes:
        sim.wall_offset_s[node] += by_s
    sim.scheduler.after(ms * _MS, correct)


def waiting_schedules(leader: Process) -> list[str]:
    """Return the schedules whose next occurrence is too far ahead of the leader's wall clock.

    The limit is two intervals (the previous job may have been put early) plus MISSED_AFTER_MS (the
    leader ignores smaller clock changes).
    """
    wall_ms = leader.world.wall_s(leader.node_id) * 1_000
    return [
        schedule.name
        for schedule in leader.node.machine.schedules.by_name.values()
        if not schedule.is_paused
        and schedule.next_ms > wall_ms + 2 * schedule.plan.every_ms + MISSED_AFTER_MS
    ]
