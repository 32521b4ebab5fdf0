"""Inject the faults in a plan.

A plan contains only the kind of each fault and some random numbers. An injector selects its target
from the state of the simulation at that moment, so a plan remains valid when events are removed.

Read `fault.py`, then the table below, which names the module for each kind of fault.
"""

from collections.abc import Callable

from raftd.lab.sim.faults import (
    bodies,
    clocks,
    disks,
    elections,
    files,
    links,
    membership,
    processes,
    snapshots,
)
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.plan import Event
from raftd.lab.sim.simulation import Simulation

#: The injector for each kind of fault in `sim/plan.py`. Each returns whether it had an effect.
_INJECTORS: dict[str, Callable[[Simulation, Fault], bool]] = {
    "power loss": processes.power_off,
    "kill": processes.kill,
    "power loss in a write": processes.power_off_during_write,
    "kill in a write": processes.kill_during_write,
    "power loss everywhere": processes.power_off_all,
    "stop": processes.suspend,
    "planned stop": processes.restart_gracefully,
    "upgrade": processes.upgrade,
    "partition": links.partition,
    "deaf leader": links.block_replies_to_leader,
    "cut in one direction": links.cut_one_way,
    "break": links.break_connection,
    "slow link": links.slow_down_link,
    "slow disk": disks.slow_down,
    "stalled disk": disks.stall,
    "failing disk": disks.fail_write,
    "unreadable disk": disks.fail_read,
    "full disk": disks.fill,
    "low disk": disks.limit_space,
    "small disk": disks.shrink,
    "damaged disk": disks.corrupt,
    "damaged file": files.damage_running_node,
    "damaged covered segment": files.damage_covered_segment,
    "cut after a stop": files.cut_log_after_stop,
    "damaged body file": bodies.damage_file,
    "damaged copies": bodies.damage_all_copies,
    "temporary read error": bodies.fail_reads,
    "power loss after a reply": elections.power_off_after_reply,
    "fork": elections.diverge_logs,
    "transfer": membership.transfer_leadership,
    "add": membership.add_node,
    "remove": membership.remove_node,
    "interrupted removal": membership.interrupt_removal,
    "replace": membership.replace_node,
    "invalid change": membership.request_invalid_change,
    "interrupted transfer": snapshots.interrupt_transfer,
    "corrupted transfer": snapshots.corrupt_transfer,
    "disk filled in a transfer": snapshots.fill_disk_during_transfer,
    "backup": snapshots.take_backup,
    "scrub": snapshots.start_scrub,
    "wall clock": clocks.step_clock,
    "clock at a restart": clocks.restart_with_wrong_clocks,
    "clock of the leader": clocks.skew_leader_clock,
    "years without power": clocks.power_off_for_years,
}


def inject(sim: Simulation, event: Event) -> None:
    """Inject the fault that `event` describes, and count it if it had an effect."""
    node_choice, duration_choice, *_ = event.numbers
    node = sim.nodes[node_choice % len(sim.nodes)]
    if (node_choice >> 8) % 100 < 100 * sim.options.leader_bias:
        node = sim.leader() or node
    duration_ms = 10 + duration_choice % sim.options.max_fault_ms
    if _INJECTORS[event.kind](sim, Fault(node, sim.running.get(node), event.numbers, duration_ms)):
        sim.count_event(event.kind)
        sim.note(f"fault: {event.kind}, node {node}, {duration_ms} ms")
