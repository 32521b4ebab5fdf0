"""Set the speed of healthy disks and links, and begin a lasting fault."""

from collections.abc import Callable
from itertools import permutations

from raftd.lab.sim.environment.disk import DiskSpeed
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.plan import LastingFault
from raftd.lab.sim.simulation import Simulation

#: An ordinary cloud volume, and a link of 1 Gbit/s.
_HEALTHY_DISK = DiskSpeed(1_000, 125_000_000)
_HEALTHY_LINK_BYTES_PER_S = 125_000_000
#: A pause that causes an election, but that clients tolerate.
_PAUSE_US = 1_000_000


def set_healthy_speeds(sim: Simulation) -> None:
    for disk in sim.disks.values():
        disk.speed = _HEALTHY_DISK
    sim.network.bytes_per_s = dict.fromkeys(permutations(sim.nodes, 2), _HEALTHY_LINK_BYTES_PER_S)


def begin_fault(sim: Simulation, fault: LastingFault) -> None:
    leader = sim.leader()
    assert leader is not None, "the workers have just received their jobs"
    follower = sim.random.choice([node for node in sim.nodes if node != leader])
    node, peer = (leader, follower) if fault.hits_leader else (follower, leader)
    outgoing = {(node, other) for other in sim.nodes if other != node}
    incoming = {(other, node) for _, other in outgoing}
    process, network = sim.running[node], sim.network

    def drop_frames(links: set[tuple[int, int]]) -> None:
        """Block one direction as a proxy can, so that the connections stay open.

        Lost packets would have the effect of an isolation: TCP stops without acknowledgements.
        """
        network.count_copies = lambda sender, to, message: int((sender, to) not in links)

    def hang_disk() -> None:
        process.worker.stall()
        process.reader.stall()

    def slow_down_disks(*nodes: int) -> None:
        for slow in nodes:
            sim.disks[slow].speed = DiskSpeed(fault.sync_ms * US_PER_MS, fault.bytes_per_s)

    def slow_down_all_disks() -> None:
        slow_down_disks(*sim.nodes)
        if fault.hits_leader:  # the nodes must also be able to elect a leader
            process.stop()
            sim.scheduler.after(_PAUSE_US, process.resume)

    def slow_down_links(*links: tuple[int, int]) -> None:
        network.bytes_per_s.update(dict.fromkeys(links, fault.bytes_per_s))

    injectors: dict[str, Callable[[], None]] = {
        "dead node": lambda: sim.end(process, power=True),
        # A disk that hangs during a small write has this effect too: it blocks the reactor.
        "suspended node": process.stop,
        "isolated node": lambda: network.cut_off(incoming | outgoing),
        "deaf node": lambda: drop_frames(incoming),
        "mute node": lambda: drop_frames(outgoing),
        "one cut link": lambda: network.cut_off({(node, peer), (peer, node)}),
        "hung disk": hang_disk,
        "one slow disk": lambda: slow_down_disks(node),
        "slow links of one node": lambda: slow_down_links(*incoming, *outgoing),
        "all disks slow": slow_down_all_disks,
        "all links slow": lambda: slow_down_links(*network.bytes_per_s),
    }
    sim.note(f"fault: {fault}, node {node}")
    sim.count_event(f"lasting: {fault.kind}")
    injectors[fault.kind]()
