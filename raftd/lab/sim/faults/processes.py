"""Faults that terminate or suspend processes."""

from msgspec.structs import replace

from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL


def crash(sim: Simulation, node: int, downtime_ms: int, power: bool = True) -> bool:
    """Power off or kill a node, and schedule its restart. Return whether it was running."""
    process = sim.running.get(node)
    if process is None:
        return False
    sim.end(process, power)
    sim.start_later(node, downtime_ms)
    return True


def power_off(sim: Simulation, fault: Fault) -> bool:
    return crash(sim, fault.node, fault.duration_ms)


def kill(sim: Simulation, fault: Fault) -> bool:
    return crash(sim, fault.node, fault.duration_ms, power=False)


def power_off_during_write(sim: Simulation, fault: Fault) -> bool:
    sim.disks[fault.node].interrupt_in(1 + fault.random_values[2] % 8, power=True)
    return fault.process is not None


def kill_during_write(sim: Simulation, fault: Fault) -> bool:
    sim.disks[fault.node].interrupt_in(1 + fault.random_values[2] % 8, power=False)
    return fault.process is not None


def power_off_all(sim: Simulation, fault: Fault) -> bool:
    return power_off_all_except(sim, 0, fault.duration_ms, 1_000)


def power_off_all_except(sim: Simulation, survivor: int, ms: int, spread_ms: int) -> bool:
    """Power off all nodes except `survivor`. Restart each after `ms` plus up to `spread_ms`."""
    lost = [(node, process) for node, process in sorted(sim.running.items()) if node != survivor]
    for node, process in lost:
        sim.end(process, power=True)
        sim.start_later(node, ms + sim.random.randrange(spread_ms))
    return bool(lost)


def suspend(sim: Simulation, fault: Fault) -> bool:
    """Suspend a process (SIGSTOP) for more than two election timeouts."""
    if fault.process is None or fault.process.stopped:
        return False
    fault.process.stop()
    sim.scheduler.after(
        (2 * sim.options.election_timeout_ms + fault.duration_ms) * US_PER_MS, fault.process.resume
    )
    return True


def restart_gracefully(sim: Simulation, fault: Fault) -> bool:
    """Restart a node gracefully (SIGTERM)."""
    process = fault.process
    if process is None or process.stopped:
        return False
    was_leader = process.node.raft.is_leader

    def ready_to_stop() -> None:
        if process.alive:
            has_transferred = was_leader and not process.node.raft.is_leader
            sim.count_event(
                "planned stop: leadership was transferred first"
                if has_transferred
                else "planned stop: without a transfer"
            )
            process.node.stop(stopped)

    def stopped() -> None:
        sim.scheduler.after(0, ended)

    def ended() -> None:
        if process.alive:
            sim.end(process, power=False)
            sim.start_later(fault.node, fault.duration_ms)

    process.call_soon(process.node.prepare_shutdown, ready_to_stop)
    return True


def upgrade(sim: Simulation, fault: Fault) -> bool:
    """Restart a node with the next feature level.

    While nodes run the previous release, restart a majority of those nodes instead, so that most
    runs complete the upgrade.
    """
    if sim.checks.model.level < MIN_LEVEL:
        return False  # a new cluster does not wait for the version of an absent member
    outdated = [node for node in sorted(sim.running) if sim.levels[node] < FEATURE_LEVEL]
    nodes = outdated[: len(outdated) // 2 + 1] or [fault.node]
    upgraded = [
        _upgrade_node(sim, replace(fault, node=node, process=sim.running.get(node)))
        for node in nodes
    ]
    return any(upgraded)


def _upgrade_node(sim: Simulation, fault: Fault) -> bool:
    # A suspended process cannot shut down gracefully.
    if fault.process is None or fault.process.stopped:
        return False
    sim.levels[fault.node] = sim.options.level + 1
    if fault.random_values[2] % 2:
        restart_gracefully(sim, replace(fault, duration_ms=10))
    else:
        crash(sim, fault.node, 10, power=False)
    return True
