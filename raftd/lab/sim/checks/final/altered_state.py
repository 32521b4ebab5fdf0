"""Change the state of one node by force at the end of a run, and check the consequences (I58).

If the other nodes are a majority, the node must be found and rebuilt, even if it or the leader
loses power meanwhile. Otherwise the nodes must report a dispute, and keep their states.
"""

from random import Random

from raftd.lab.sim.checks.records import require
from raftd.lab.sim.checks.states import compare_states
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.simulation import Simulation
from raftd.raft.quorum import has_majority
from raftd.server.jobs.snapshot.hashes import is_comparable

#: Time for the summaries to show a difference, and for everything else.
_SUMMARY_TIMEOUT_MS = 5_000
_TIMEOUT_MS = 120_000
_PUT_INTERVAL_MS = 200


def check_altered_state(sim: Simulation, nodes: list[int]) -> None:
    """Alter one of `nodes`, which are the running members. Raises Violation."""
    if len(nodes) < 2 or not all(is_comparable(sim.running[node].node.machine) for node in nodes):
        return
    _wait_until_equal(sim, nodes)
    if all(set(voters) <= set(nodes) for voters in sim.checks.voter_sets):
        sim.wait(
            _TIMEOUT_MS,
            lambda: not _find_copies(sim, nodes),
            lambda: f"I58: the snapshots of nodes {_find_copies(sim, nodes)} are never confirmed",
        )
        _wait_until_equal(sim, nodes)
    if _find_copies(sim, nodes):  # such a node outvotes only its source
        return
    random = Random(f"altered state {sim.options.seed}")
    node = (random.random() < 0.4 and sim.leader()) or random.choice(nodes)
    if node not in nodes:
        return
    process, others = sim.running[node], [other for other in nodes if other != node]
    is_in_summary = random.random() < 0.5
    _alter(sim, process, is_in_summary)
    timeout_ms = _SUMMARY_TIMEOUT_MS if is_in_summary else _TIMEOUT_MS
    if not has_majority(sim.checks.voter_sets, others):
        if not has_majority(sim.checks.voter_sets, [node]):
            _check_dispute(sim, process, others[0], is_in_summary)
        return
    # With a short log, any load can make a follower install a snapshot, and then it does not count.
    has_long_log = "segment_bytes" not in sim.options.limits
    client = sim.connect_client(others[0], 4) if has_long_log else None

    def keep_putting() -> None:
        if client is not None and not client.pending:
            client.put()

    for _ in range(timeout_ms // _PUT_INTERVAL_MS):
        if process.node.is_diverged:
            break
        keep_putting()
        if not is_in_summary:
            _keep_scrubbing(sim.running[others[0]])
        sim.run_for(_PUT_INTERVAL_MS)
    require(process.node.rebuild.count > 0, "I58", f"the altered state of node {node} is not found")
    if random.random() < 0.6:
        sim.run_for(random.choice((0, 5, 50, 500)))
        sim.disks[node].interrupt_in(random.randrange(1, 30), power=random.random() < 0.7)
    if random.random() < 0.3 and (leader := sim.leader()) in others:
        sim.end(sim.running[leader], power=True)
        sim.start_later(leader, random.randrange(2_000))

    def is_rebuilt() -> bool:
        keep_putting()  # the node then has acknowledged entries that follow the leader's snapshot
        if (current := sim.running.get(node)) is None or current.node.is_diverged:
            return False
        if sim.checks.processes[current].is_altered:  # it has crashed before recording the verdict
            _keep_scrubbing(current)
            return False
        return True

    sim.wait(_TIMEOUT_MS, is_rebuilt, lambda: f"I58: node {node} was not rebuilt")
    sim.disks[node].clear_faults()
    _wait_until_equal(sim, nodes)
    compare_states(sim.checks)
    sim.count_event("(altered node rebuilt)")


def _find_copies(sim: Simulation, nodes: list[int]) -> list[int]:
    return [node for node in nodes if sim.running[node].store.identity.has_unconfirmed_copy]


def _alter(sim: Simulation, process: Process, is_in_summary: bool) -> None:
    sim.note(f"altering the state of node {process.node_id}")
    sim.checks.altered_node = process.node_id
    sim.checks.processes[process].is_altered = True
    if is_in_summary:
        process.node.machine.last_id += 1
    else:
        process.node.machine.default.cmd_pause_tube += 1


def _keep_scrubbing(process: Process) -> None:
    if not process.node.comparison.is_running:
        process.call_soon(process.node.scrub.start)


def _check_dispute(sim: Simulation, process: Process, other: int, is_in_summary: bool) -> None:
    if not is_in_summary:
        # Replace a comparison in progress, which may have its digest from before the alteration.
        process.call_soon(process.node.comparison.start)
    sim.wait(
        _TIMEOUT_MS,
        lambda: process.node_id in sim.running[other].node.comparison.disputed,
        lambda: f"I58: node {other} does not report the altered state of node {process.node_id}",
    )
    require(not process.node.rebuild.count, "I58", "a state was given up without a majority")
    sim.count_event("(altered state disputed)")


def _wait_until_equal(sim: Simulation, nodes: list[int]) -> None:
    def have_applied_all() -> bool:
        last_index = sim.checks.committed.last_index
        return sim.leader() is not None and all(
            node in sim.running and sim.running[node].node.machine.applied_index == last_index
            for node in nodes
        )

    sim.wait(_TIMEOUT_MS, have_applied_all, lambda: "I58: the nodes did not reach the same entry")
