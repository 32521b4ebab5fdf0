"""Leader failures that are timed to test the safety of the next election."""

from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.disks import damage_log_tail
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.links import CONNECT_MS, cut_links
from raftd.lab.sim.simulation import Simulation

_PARTITION_MS = 3_000
_POLL_US = 2_000
_WRITERS = 6


def power_off_after_reply(sim: Simulation, fault: Fault) -> bool:
    """Power off the leader as soon as it has acknowledged a put.

    Reads on other nodes must return the job, even if no other node knew that it was committed.
    """
    leader = sim.leader()
    others = [other for other in sim.nodes if other != leader]
    if leader is None or not others:
        return False
    leader_process = sim.running[leader]
    writer = sim.connect_client(leader, 1)
    readers = [sim.connect_client(other, 3) for other in others[:4]]
    for reader in readers:
        reader.peek_newest()

    def put_acknowledged() -> None:
        if sim.healed or not leader_process.alive:
            return
        sim.count_event("power loss after a reply: done")
        sim.end(leader_process, power=True)
        sim.start_later(leader, 3 * sim.options.election_timeout_ms + fault.duration_ms)
        if fault.random_values[2] % 2:
            damage_log_tail(
                sim,
                leader
                if fault.random_values[2] % 4 == 1
                else others[fault.random_values[3] % len(others)],
                fault.duration_ms,
            )
        for step in range(30):
            for reader in readers:
                sim.scheduler.after(
                    step * sim.options.election_timeout_ms * US_PER_MS // 10, reader.peek_newest
                )

    writer.on_reply = lambda: sim.scheduler.after(0, put_acknowledged)
    writer.put()
    return True


def diverge_logs(sim: Simulation, fault: Fault) -> bool:
    """Force an election between nodes whose logs have diverged.

    Disconnect a leader whose clients continue to write. When another leader has been elected,
    restore the links and power off the new leader. The longer log may contain fewer committed
    entries.
    """
    leader = sim.leader()
    if leader is None or len(sim.nodes) < 3:
        return False
    writers = [sim.connect_client(leader, 8) for _ in range(_WRITERS)]
    for writer in writers:
        writer.put()
    links = _find_links(sim, leader)

    def cut_off_leader() -> None:
        if sim.healed:
            return
        cut_links(sim, links, _PARTITION_MS)
        for step in range(4):
            for writer in writers:
                sim.scheduler.after(step * 20 * US_PER_MS, writer.put, step)
        poll()

    def poll() -> None:
        if sim.healed or sim.network.cut is not links:
            return
        new = next(
            (
                other
                for peer, other in sorted(sim.running.items())
                if peer != leader and other.node.raft.is_leader
            ),
            None,
        )
        if new is None or (
            fault.random_values[2] % 4 in (0, 3) and not new.node.raft.has_committed_in_term
        ):
            sim.scheduler.after(_POLL_US, poll)
        elif fault.random_values[2] % 4 == 1:
            cut_links(sim, {*links, *_find_links(sim, new.node_id)}, _PARTITION_MS)
            _run_figure_8(sim, leader, new)
        else:
            sim.end(new, power=True)
            sim.start_later(new.node_id, 4 * sim.options.election_timeout_ms + fault.duration_ms)
            sim.network.heal()
            sim.count_event("fork: election with diverged logs")

    sim.scheduler.after(CONNECT_MS * US_PER_MS, cut_off_leader)
    return True


def _find_links(sim: Simulation, node: int) -> set[tuple[int, int]]:
    """Return the links to and from `node`."""
    return {link for other in sim.nodes if other != node for link in ((node, other), (other, node))}


def _run_figure_8(sim: Simulation, old: int, new: Process) -> None:
    """Reproduce figure 8 of the Raft paper.

    The new leader fails with an entry that no other node has. The old leader is re-elected and
    replicates its entries to a majority, but fails before committing an entry in its new term.
    The other leader then restarts with a conflicting entry from a later term.
    """
    timeout_ms = sim.options.election_timeout_ms
    until_us = sim.scheduler.now_us + 10 * timeout_ms * US_PER_MS
    term, old_commit = new.node.raft.term, 0

    def wait_for_disk() -> None:
        if not new.alive or sim.healed:
            return
        if new.node.raft.log.durable_index < new.node.raft.log.last_index:
            sim.scheduler.after(_POLL_US, wait_for_disk)
            return
        sim.end(new, power=True)
        sim.network.heal()
        poll()

    def poll() -> None:
        nonlocal old_commit
        process = sim.running.get(old)
        raft = process.node.raft if process is not None else None
        if sim.healed or sim.scheduler.now_us > until_us or raft is None:
            sim.start(new.node_id)
            return
        if raft.is_leader and raft.term > term:
            replicas = 1 + sum(
                progress.match_index > old_commit for progress in raft.progress.values()
            )
            if raft.has_committed_in_term or replicas > len(sim.nodes) // 2:
                assert process is not None
                sim.count_event(
                    f"fork: figure 8{' (too late)' if raft.has_committed_in_term else ''}"
                )
                sim.end(process, power=True)
                sim.start_later(old, 4 * timeout_ms)
                sim.start(new.node_id)
                return
        else:
            old_commit = raft.log.commit_index
        sim.scheduler.after(_POLL_US // 10, poll)

    wait_for_disk()
