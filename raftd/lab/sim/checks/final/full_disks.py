"""End a run by filling disks: the nodes stay up, and recover when the jobs are deleted (I56).

The disks stay small until then. Nodes may be lost and bodies damaged at the same time. These
requests follow the check of calls, so they are not recorded.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from raftd.lab.sim.checks.records import require
from raftd.lab.sim.clients.users import NODE_LOGIN
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.faults.bodies import damage_file, damage_on_leader
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r

_TIMEOUT_MS = 60_000
#: Time in which each node measures its free space.
_MEASURE_MS = 1_000
_TUBE = "filling"
#: The free space on a small disk, in addition to the space for another copy of the queue.
_ROOM_BYTES = 120_000
#: The size of the puts that are sent together, and of their bodies. Small bodies stay in snapshots.
_BURST_BYTES = 8_000
_BODY_BYTES = (500, 2_000, 4_000)


def check_full_disks(sim: Simulation, nodes: list[int]) -> None:
    """Fill the disks of some of the running `nodes`, and delete the jobs. Raises Violation."""
    random = Random(f"full disks {sim.options.seed}")
    small = random.sample(nodes, min(len(nodes), random.choice((1, 1, 1, 2, len(nodes)))))
    queue_bytes = max(_measure_queue(sim.running[node]) for node in nodes)
    for node in small:
        sim.disks[node].limit_free_space(_ROOM_BYTES + 3 * queue_bytes)
    sim.run_for(_MEASURE_MS)
    for node in small:
        sim.disks[node].has_shrunk = False
    sim.note(f"filling the disks of nodes {small}")
    _fill(sim, nodes, max(sim.disks[node].capacity or 0 for node in small), random)
    sim.run_for(random.choice((1, 3 * sim.options.election_timeout_ms)))
    if any(sim.running[node].node.overload.is_disk_full for node in small):
        sim.count_event("(full disk at the end)")
    if sim.options.has_large_bodies:
        node, numbers = random.choice(nodes), tuple(random.sample(range(1 << 30), 4))
        damage_file(sim, Fault(node, sim.running[node], numbers, 0))
        damage_on_leader(sim)
    if random.random() < 0.5:
        sim.end(sim.running[small[0]], power=random.random() < 0.5)
        sim.start(small[0])
    _drain(sim, nodes)
    sim.wait(
        _TIMEOUT_MS,
        lambda: all(_has_recovered(sim, node) for node in nodes),
        lambda: f"I56: nodes {[n for n in nodes if not _has_recovered(sim, n)]} did not recover",
    )
    for node in small:
        sim.disks[node].remove_limit()


def _measure_queue(process: Process) -> int:
    """Return the space that the queue needs, including jobs that are only in the log."""
    store, jobs = process.store, process.node.machine.jobs.values()
    stored_bytes = store.bodies.size_bytes + store.snapshots.state_bytes
    return max(stored_bytes, sum(len(job.body) for job in jobs))


def _fill(sim: Simulation, nodes: list[int], total_bytes: int, random: Random) -> None:
    """Put jobs until their size is `total_bytes`, or a put is rejected."""
    size = random.choice(_BODY_BYTES)
    for _ in range(total_bytes // _BURST_BYTES):
        bodies = [random.randbytes(size) for _ in range(_BURST_BYTES // size)]
        puts = [partial(c.Put, pri=0, delay_ms=0, ttr_ms=1_000, body=b, tube=_TUBE) for b in bodies]
        if any(type(reply) not in (r.Inserted, type(None)) for reply in _send(sim, nodes, puts)):
            return


def _drain(sim: Simulation, nodes: list[int]) -> None:
    """Delete the jobs of `_fill`."""
    end_us = sim.now_us() + _TIMEOUT_MS * 1_000
    while True:
        machines = [sim.running[node].node.machine for node in nodes]
        jobs = max(machines, key=lambda machine: machine.applied_index).jobs.values()
        ids = [job.id for job in jobs if job.tube.name == _TUBE]
        if not ids:
            return
        require(sim.now_us() < end_us, "I56", f"{len(ids)} jobs cannot be deleted")
        _send(sim, nodes, [partial(c.Delete, id=id) for id in ids])


def _send(
    sim: Simulation, nodes: list[int], commands: Sequence[Callable[[int], c.Command]]
) -> list[object]:
    """Send commands to a node that is not full. Return the replies, and None if it disconnects."""

    def find_serving() -> list[int]:
        return [node for node in nodes if not sim.running[node].node.overload.is_disk_full]

    sim.wait(_TIMEOUT_MS, lambda: bool(find_serving()), lambda: "I56: all nodes stay full")
    process = sim.running[max(find_serving(), key=lambda node: sim.disks[node].free(""))]
    replies: list[object] = []

    def submit() -> None:
        def replied(reply: object, index: int) -> None:
            replies.append(reply)
            if len(replies) == len(commands):
                channel.close()

        channel = process.node.open_session(lambda: replies.append(None))
        if process.node.machine.access.is_enabled:
            channel.submit(c.LogIn(channel.number, NODE_LOGIN), lambda reply, index: None)
        for command in commands:
            channel.submit(command(channel.number), replied)
        process.node.wake()

    process.call_soon(submit)
    sim.wait(
        _TIMEOUT_MS,
        lambda: None in replies or len(replies) == len(commands),
        lambda: f"I56: node {process.node_id} does not commit commands",
    )
    return replies


def _has_recovered(sim: Simulation, node_id: int) -> bool:
    node = sim.running[node_id].node
    # Bodies that a node has no room to write are reported as low disk space.
    is_memory_low = any(process.node.raft.is_low_on_memory for process in sim.running.values())
    return (
        node.machine.applied_index == sim.checks.committed.last_index
        and node.is_gateway_open
        and not node.overload.is_disk_full
        and (is_memory_low or not node.machine.is_disk_space_low)
    )
