"""Run one seed with automatic membership, and check that the cluster recovers."""

from raftd.lab.sim.auto_membership.faults import SlotFaults
from raftd.lab.sim.auto_membership.world import SlotWorld
from raftd.lab.sim.checks.records import require
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.plan import FAULT_MS, Event

_CHECK_MS = 500
#: Time allowed for a bootstrap, and for replacing and removing several members in turn.
_RECOVERY_MS = 40_000
_PUT_TIMEOUT_MS = 5_000


def run_with_slots(world: SlotWorld, events: list[Event]) -> None:
    """Run the events, end all faults, and check the final state. Raises Violation."""
    faults = SlotFaults(world)

    def run_event(event: Event) -> None:
        if event.kind != "put":
            faults.inject(event)
        elif processes := world.processes:
            world.put(processes[event.numbers[0] % len(processes)])

    for slot in range(1, world.options.nodes + 1):
        world.machines[slot].is_deployed = True
        world.scheduler.after(world.random.randrange(500) * US_PER_MS, world.machines[slot].start)
    for event in events:
        world.scheduler.after(event.at_ms * US_PER_MS, run_event, event)
    for _ in range(FAULT_MS // _CHECK_MS):
        world.run_for(_CHECK_MS)
        _check_jobs(world)
    faults.heal()
    _check_recovery(world)


def _check_jobs(world: SlotWorld) -> None:
    for process in world.processes:
        world.checks.check_jobs(process)


def _check_recovery(world: SlotWorld) -> None:
    """Check that each machine becomes a voter of one cluster that has all acknowledged jobs."""

    def has_lost_quorum() -> bool:
        # A membership change can start to depend on a volume just as that volume is lost.
        return world.elections > 0 and not world.has_quorum()

    world.wait(
        _RECOVERY_MS,
        lambda: not _find_problem(world) or has_lost_quorum(),
        lambda: _find_problem(world),
    )
    _check_jobs(world)
    if has_lost_quorum():
        world.count_event("(recovery not checked: no quorum)")
        return
    for process in world.processes:
        text = f"node {process.node_id} is a member although its volume was rolled back"
        require(world.is_intact(process.node_id), "I40", text)
    jobs = world.checks.jobs
    world.put(world.processes[-1])
    body = b"%d" % world.puts
    world.wait(
        _PUT_TIMEOUT_MS,
        lambda: any(job[1] == body for job in jobs.values()),
        lambda: "a put was not acknowledged",
    )
    last_index = max(index for index, _ in jobs.values())
    world.wait(
        _PUT_TIMEOUT_MS,
        lambda: all(each.node.machine.applied_index >= last_index for each in world.processes),
        lambda: "the nodes did not apply the last put",
    )
    _check_jobs(world)


def _find_problem(world: SlotWorld) -> str:
    """Describe why the cluster has not recovered yet, or return ""."""
    # A leader's uncommitted entry can still close a gateway, which disconnects its clients.
    rafts = [process.node.raft for process in world.processes]
    proposed = [raft.log.last_index for raft in rafts if raft.is_leader]
    last_index = max([world.checks.commit_index, *proposed])
    nodes = []
    for machine in world.deployed:
        if machine.process is None:
            return f"slot {machine.slot} has no node"
        node = machine.process.node
        is_current = node.machine.applied_index >= last_index
        is_ready = node.raft.leader and not node.catch_up.is_behind()
        if not (is_current and is_ready and node.is_gateway_open):
            return f"node {node.config.node} has not caught up with a leader"
        nodes.append(node.config.node)
    states = world.checks.configuration.states
    if states != dict.fromkeys(nodes, "voter"):
        return f"the members are {states}, but the running nodes are {nodes}"
    return ""
