"""Administrative requests: membership changes and leadership transfers."""

from functools import partial

from raftd.lab.sim.checks import Violation
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.faults.links import cut_links, restore_links
from raftd.lab.sim.simulation import Simulation
from raftd.raft.admin_results import AdminOutcome, AdminResult
from raftd.raft.messages import (
    AddMember,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)

_POLL_US = 2_000
_REMOVAL_TIMEOUTS = 4
_RETRY_MS = 1_000
_MAX_ATTEMPTS = 10


def transfer_leadership(sim: Simulation, fault: Fault) -> bool:
    """Request a leadership transfer to a random node, which may be down."""
    contacted = sim.choose_process(fault.random_values[2])
    if contacted is None:
        return False
    target = sim.nodes[fault.random_values[3] % len(sim.nodes)]
    contacted.call_soon(
        contacted.node.administer, TransferLeadership(target), partial(_transfer_finished, sim)
    )
    return True


def _transfer_finished(sim: Simulation, result: AdminResult) -> None:
    sim.count_event(
        "transfer: done" if result.is_done else "transfer: rejected, timed out or unknown"
    )


def add_node(sim: Simulation, fault: Fault) -> bool:
    """Add a new node, which starts some time after it has become a member."""
    contacted = sim.choose_process(fault.random_values[2])
    if contacted is None or not sim.spares:
        return False
    new = sim.spares.pop(0)

    def result_received(result: AdminResult) -> None:
        sim.count_event("add: done" if result.is_done else "add: rejected or unknown")
        sim.note(f"addition of node {new}: {result}")
        if result.is_done:
            sim.nodes.append(new)
            sim.start_later(new, fault.random_values[3] % sim.options.max_fault_ms)

    contacted.call_soon(
        contacted.node.administer, AddMember(new, MemberAddress("sim", new)), result_received
    )
    return True


def remove_node(sim: Simulation, fault: Fault) -> bool:
    """Remove a node if enough other nodes remain."""
    contacted = sim.choose_process(fault.random_values[2])
    voters = sim.checks.configuration.voters
    if (
        contacted is None
        or len(voters) <= max(1, len(sim.nodes) // 2)
        or sim.uncertain_nodes()
        or sim.unusable
    ):
        return False

    def result_received(result: AdminResult) -> None:
        sim.count_event("remove: done" if result.is_done else "remove: rejected or unknown")
        sim.note(f"removal of node {fault.node}: {result}")

    contacted.call_soon(contacted.node.administer, RemoveMember(fault.node), result_received)
    return True


def interrupt_removal(sim: Simulation, fault: Fault) -> bool:
    """Remove a node, and crash the leader when only that node has stored the final configuration.

    The leader may restart after a delay or when fault injection ends, or it may never restart.
    """
    leader = sim.leader()
    voters = sim.checks.configuration.voters
    if (
        leader not in voters
        or len(voters) <= max(1, len(sim.nodes) // 2)
        or sim.checks.is_changing
        or sim.uncertain_nodes()
        or sim.unusable
    ):
        return False
    leader_process = sim.running[leader]
    others = [voter for voter in voters if voter != leader]
    removed = others[fault.random_values[2] % len(others)]
    results: list[AdminResult] = []
    poll_us = sim.options.conditions.delay_us[0] * 4 // 5  # shorter than any message delay
    until_us = (
        sim.scheduler.now_us + _REMOVAL_TIMEOUTS * sim.options.election_timeout_ms * US_PER_MS
    )
    links = {(leader, other) for other in sim.nodes if other not in (leader, removed)}

    def poll() -> None:
        """Wait for the final configuration. Then let only `removed` receive and store it."""
        membership = leader_process.node.raft.membership
        if sim.healed or not leader_process.alive or results or sim.scheduler.now_us > until_us:
            return
        if removed in membership.latest.removed and not membership.latest.outgoing:
            leader_process.worker.stall()
            cut_links(sim, links, fault.duration_ms)
            power_off_leader(membership.index)
        else:
            sim.scheduler.after(poll_us, poll)

    def power_off_leader(index: int) -> None:
        receiving = sim.running.get(removed)
        if sim.healed or not leader_process.alive:
            return
        if receiving is None or sim.scheduler.now_us > until_us:
            leader_process.worker.resume()
        elif receiving.node.raft.log.durable_index < index:
            sim.scheduler.after(_POLL_US, power_off_leader, index)
        else:
            sim.end(leader_process, power=True)
            restore_links(sim, links)
            if fault.random_values[3] % 3 == 0 and len(others) > 2 and sim.damage.node is None:
                sim.damage.node = leader
                sim.unusable.add(leader)
                sim.count_event("interrupted removal: the leader's machine is lost")
                return
            if fault.random_values[3] % 3 == 1:
                sim.start_later(
                    leader_process.node_id, 3 * sim.options.election_timeout_ms + fault.duration_ms
                )
            sim.count_event("interrupted removal: the leader loses power")

    leader_process.call_soon(leader_process.node.administer, RemoveMember(removed), results.append)
    poll()
    return True


def replace_node(sim: Simulation, fault: Fault) -> bool:
    """Simulate the permanent loss of a machine, and replace its node.

    Do nothing if a disk is already damaged. Failed requests are retried a limited number of
    times.
    """
    if sim.damage.node is not None or not sim.spares or sim.unusable or sim.checks.is_changing:
        return False
    if (
        fault.node not in sim.checks.configuration.voters
        or len(sim.checks.configuration.voters) < 3
    ):
        return False
    sim.damage.node = fault.node
    if fault.process is not None:
        sim.end(fault.process, power=True)
    sim.unusable.add(fault.node)
    new = sim.spares.pop(0)
    requests: list[AddMember | RemoveMember] = [
        RemoveMember(fault.node),
        AddMember(new, MemberAddress("sim", new)),
    ]
    if fault.random_values[2] % 2:
        requests.reverse()
    attempts = iter(range(_MAX_ATTEMPTS))

    def send_request() -> None:
        if not requests or sim.healed or next(attempts, None) is None:
            return
        contacted = sim.choose_process(fault.random_values[3])
        if contacted is None:
            sim.scheduler.after(_RETRY_MS * US_PER_MS, send_request)
        else:
            contacted.call_soon(contacted.node.administer, requests[0], result_received)

    def result_received(result: AdminResult) -> None:
        request = requests[0]
        sim.note(f"{request}: {result}")
        if result.outcome in (
            AdminOutcome.DONE,
            AdminOutcome.ALREADY_MEMBER,
            AdminOutcome.NOT_MEMBER,
        ):
            sim.count_event(f"replace: {'added' if isinstance(request, AddMember) else 'removed'}")
            if isinstance(request, AddMember) and new not in sim.nodes:
                sim.nodes.append(new)
                sim.start_later(new, fault.duration_ms)
            del requests[0]
        sim.scheduler.after(_RETRY_MS * US_PER_MS, send_request)

    send_request()
    return True


def request_invalid_change(sim: Simulation, fault: Fault) -> bool:
    """Send an invalid administrative request, and check that it is rejected (R28)."""
    contacted = sim.choose_process(fault.random_values[2])
    if contacted is None:
        return False
    members = sorted(sim.checks.members)
    member, unknown_node = members[fault.random_values[3] % len(members)], 1_000
    request = (
        AddMember(member, MemberAddress("sim", unknown_node)),
        AddMember(0, MemberAddress("sim", unknown_node)),
        AddMember(unknown_node, MemberAddress("no host name", unknown_node)),
        RemoveMember(unknown_node),
        PromoteMember(unknown_node),
        TransferLeadership(unknown_node),
    )[fault.random_values[3] % 6]

    def result_received(result: AdminResult) -> None:
        sim.note(f"{request}: {result}")
        if result.is_done and not (
            isinstance(request, AddMember) and request.node not in sim.checks.members
        ):
            raise Violation(f"R28: invalid request {request} was accepted")

    contacted.call_soon(contacted.node.administer, request, result_received)
    return True
