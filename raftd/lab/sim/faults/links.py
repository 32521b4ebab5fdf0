"""Network faults: partitions, slow links and broken connections."""

from itertools import permutations

from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.plan import SHAPES
from raftd.lab.sim.simulation import Simulation

#: Time allowed for clients to connect before the leader is cut off.
CONNECT_MS = 60


def cut_links(sim: Simulation, links: set[tuple[int, int]], ms: int) -> bool:
    """Cut directed links for `ms` milliseconds. Return whether any link was cut."""
    network = sim.network
    network.cut_off(links)
    sim.scheduler.after(ms * US_PER_MS, restore_links, sim, links)
    return bool(links)


def restore_links(sim: Simulation, links: set[tuple[int, int]]) -> None:
    """Restore the links, unless a later fault has replaced this partition."""
    if sim.network.cut is links and not sim.healed:
        sim.network.heal()


def partition(sim: Simulation, fault: Fault) -> bool:
    """Partition the network in one of the `SHAPES`."""
    first = fault.random_values[2] % len(sim.nodes)
    nodes = sim.nodes[first:] + sim.nodes[:first]
    half = len(nodes) // 2
    shape = SHAPES[fault.random_values[3] % len(SHAPES)]
    if shape == "isolation":
        reachable = {
            peer: {fault.node} if peer == fault.node else set(nodes) - {fault.node}
            for peer in nodes
        }
    elif shape == "halves":
        reachable = {
            peer: set(nodes[:half]) if peer in nodes[:half] else set(nodes[half:]) for peer in nodes
        }
    elif shape == "bridge":
        reachable = {
            peer: set(nodes)
            if peer == fault.node
            else {fault.node, *(nodes[:half] if peer in nodes[:half] else nodes[half:])}
            for peer in nodes
        }
    else:  # each node receives from a different majority
        reachable = {
            peer: {nodes[(position + step) % len(nodes)] for step in range(half + 1)}
            for position, peer in enumerate(nodes)
        }
    links = {
        (peer, other) for peer, other in permutations(nodes, 2) if peer not in reachable[other]
    }
    if not links:
        return False
    leader = sim.leader()
    if leader is not None and shape in ("isolation", "halves"):
        _schedule_stale_reads(sim, leader, CONNECT_MS)
    sim.scheduler.after(
        CONNECT_MS * US_PER_MS, lambda: sim.healed or cut_links(sim, links, fault.duration_ms)
    )
    sim.count_event(f"partition: {shape}")
    return True


def block_replies_to_leader(sim: Simulation, fault: Fault) -> bool:
    """Delay the leader's incoming messages, then cut its outgoing links.

    In one third of cases, cut only its incoming links instead.
    """
    leader = sim.leader()
    others = [other for other in sim.nodes if other != leader]
    if leader is None or not others:
        return False
    cut_ms = fault.duration_ms + 2 * sim.options.election_timeout_ms
    if fault.random_values[3] % 3 == 0:
        return cut_links(sim, {(other, leader) for other in others}, cut_ms)
    timeout_us = sim.options.election_timeout_ms * US_PER_MS
    cut_after_us = 3 * timeout_us + fault.random_values[2] % (2 * timeout_us)
    links = {(leader, other) for other in others}

    def set_delay(delay_us: int) -> None:
        if not sim.healed:
            sim.network.extra_delay_us.update({(other, leader): delay_us for other in others})

    # Increase the delay gradually, because the leader steps down if replies stop for too long.
    for delay_us in range(0, cut_after_us, timeout_us // 3):
        sim.scheduler.after(delay_us, set_delay, delay_us)
    sim.scheduler.after(cut_after_us, lambda: sim.healed or cut_links(sim, links, cut_ms))
    _schedule_stale_reads(sim, leader, cut_after_us // US_PER_MS)
    return True


def _schedule_stale_reads(sim: Simulation, leader: int, ms: int) -> None:
    """Schedule reads and writes to run after the leader is isolated, `ms` milliseconds from now.

    The clients connect immediately. They read from both the old leader and the other nodes,
    which may elect a new leader.
    """
    others = [node for node in sim.nodes if node != leader]
    if not others:
        return
    writer = sim.connect_client(sim.random.choice(others), 3)
    readers = [sim.connect_client(node, 3) for node in (leader, *others[:3])]

    def read() -> None:
        for reader in readers:
            reader.peek_newest()

    writer.on_reply = read
    writer.put()
    read()
    timeout_us = sim.options.election_timeout_ms * US_PER_MS
    for step in range(40):
        at_us = ms * US_PER_MS + timeout_us + step * timeout_us // 25
        sim.scheduler.after(at_us, writer.put, step)
        sim.scheduler.after(at_us, read)


def cut_one_way(sim: Simulation, fault: Fault) -> bool:
    other = sim.nodes[fault.random_values[2] % len(sim.nodes)]
    return other != fault.node and cut_links(sim, {(fault.node, other)}, fault.duration_ms)


def break_connection(sim: Simulation, fault: Fault) -> bool:
    other = sim.nodes[fault.random_values[2] % len(sim.nodes)]
    return other != fault.node and sim.network.break_connection(
        min(fault.node, other), max(fault.node, other)
    )


def slow_down_link(sim: Simulation, fault: Fault) -> bool:
    other = sim.nodes[fault.random_values[2] % len(sim.nodes)]
    extra_delay_us = sim.network.extra_delay_us
    extra_delay_us[fault.node, other] = 20_000 + fault.random_values[3] % 800_000
    sim.scheduler.after(
        fault.duration_ms * US_PER_MS, extra_delay_us.pop, (fault.node, other), None
    )
    return other != fault.node
