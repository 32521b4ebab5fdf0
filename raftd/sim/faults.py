"""Inject the faults in a plan.

`Options.aims` is the fraction of faults that target the leader. Faults that have no effect are not
counted.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

from raftd.jobs.commands import FEATURE_LEVEL
from raftd.raft.messages import (
    AddMember,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    Snapshot,
    TransferLeadership,
)
from raftd.raft.outcomes import AdminResult, Outcome
from raftd.sim import clock_faults
from raftd.sim.checks import Violation
from raftd.sim.disk import DAMAGES
from raftd.sim.process import Process
from raftd.sim.simulation import Simulation
from raftd.sim.swarm import SHAPES, Event

FaultArguments = tuple[int, ...]

_MS = 1_000
#: Time allowed for clients to connect before the leader is cut off.
_CONNECT_MS = 60
_FORK_MS = 3_000
_FORK_POLL_US = 2_000
_WRITERS = 6
_MIN_LOW_DISK_DURATION_MS = 2_000
_FREE_BYTES = (20_000, 200_000, 2_000_000)
#: How long a node stays offline, so that log compaction forces it to fetch a snapshot.
_OFFLINE_MS = 3_000
_SNAPSHOT_POLL_US = 500
_SNAPSHOT_TRIES = 10_000
_REMOVAL_TIMEOUTS = 4
_RETRY_MS = 1_000
_MAX_ATTEMPTS = 10


class Faults:
    """Fault injectors, one method per kind: for example, `_power_loss` for "power loss".

    Each takes a node, its process (or None), the event's random numbers and a duration, and returns
    whether the fault had any effect. The numbers determine all remaining choices.
    """

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim

    def do(self, event: Event) -> None:
        """Inject the fault that `event` describes."""
        sim, (number, length, *_) = self._sim, event.numbers
        node = sim.nodes[number % len(sim.nodes)]
        if (number >> 8) % 100 < 100 * sim.options.aims:
            node = sim.leader() or node
        ms = 10 + length % sim.options.longest_ms
        if getattr(self, "_" + event.kind.replace(" ", "_"))(
            node, sim.running.get(node), event.numbers, ms
        ):
            sim.count_event(event.kind)
            sim.note(f"fault: {event.kind}, node {node}, {length}")

    # -- processes and machines ---------------------------------------------------------------

    def _power_loss(
        self,
        node: int,
        process: Process | None,
        numbers: FaultArguments,
        ms: int,
        power: bool = True,
    ) -> bool:
        if process is None:
            return False
        self._sim.end(process, power)
        self._sim.start_later(node, ms)
        return True

    def _kill(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        return self._power_loss(node, process, numbers, ms, power=False)

    def _power_loss_in_a_write(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        self._sim.disks[node].interrupt_in(1 + numbers[2] % 8, power=True)
        return process is not None

    def _kill_in_a_write(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        self._sim.disks[node].interrupt_in(1 + numbers[2] % 8, power=False)
        return process is not None

    def _power_loss_after_a_reply(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Power off the leader as soon as it has acknowledged a put.

        Reads on other nodes must return the job, even if no other node knew that it was committed.
        """
        sim = self._sim
        leader = sim.leader()
        others = [other for other in sim.nodes if other != leader]
        if leader is None or not others:
            return False
        leader_process = sim.running[leader]
        writer = sim.connect_client(leader, 1)
        readers = [sim.connect_client(other, 3) for other in others[:4]]
        for reader in readers:
            reader.do("peek", (0, 0, 0, 3))

        def put_acknowledged() -> None:
            if sim.healed or not leader_process.alive:
                return
            sim.count_event("power loss after a reply: done")
            sim.end(leader_process, power=True)
            sim.start_later(leader, 3 * sim.options.election_timeout_ms + ms)
            if numbers[2] % 2:
                self._damage_log_tail(
                    leader if numbers[2] % 4 == 1 else others[numbers[3] % len(others)], ms
                )
            for step in range(30):
                for reader in readers:
                    sim.scheduler.after(
                        step * sim.options.election_timeout_ms * _MS // 10,
                        reader.do,
                        "peek",
                        (0, 0, step, 3),
                    )

        writer.on_reply = lambda: sim.scheduler.after(0, put_acknowledged)
        writer.do("put", (0, 0, 0, 3))
        return True

    def _damage_log_tail(self, node: int, ms: int) -> None:
        """Power off `node`, and damage the last batch in its log, which it has just acknowledged.

        The cluster may then need this node's vote while its log tail is uncertain. The node
        sometimes loses power again during or shortly after startup.
        """
        sim = self._sim
        if self._sim.damage.node not in (None, node) or node in sim.unusable:
            return
        self._power_loss(node, sim.running.get(node), (), ms)
        if self._damage_disk(node, "rot tail"):
            choice = sim.random.randrange(3)
            if choice == 0:
                sim.disks[node].interrupt_in(1 + sim.random.randrange(15), power=True)
            elif choice == 1:
                sim.scheduler.after(
                    (ms + sim.random.randrange(1, 60)) * _MS, self._lose_power_again, node
                )

    def _lose_power_again(self, node: int) -> None:
        process = self._sim.running.get(node)
        if process is not None and not self._sim.healed:
            self._sim.end(process, power=True)
            self._sim.start_later(node, 10)

    def _transfer(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Request a leadership transfer between random nodes, including failed ones."""
        contacted = self._sim.process_for(numbers[2])
        if contacted is None:
            return False
        target = self._sim.nodes[numbers[3] % len(self._sim.nodes)]
        contacted.call_soon(
            contacted.node.administer, TransferLeadership(target), self._transferred
        )
        return True

    def _add(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        """Add a new node, which starts some time after it has become a member."""
        sim = self._sim
        contacted = sim.process_for(numbers[2])
        if contacted is None or not sim.spares:
            return False
        new = sim.spares.pop(0)

        def result_received(result: AdminResult) -> None:
            sim.count_event("add: done" if result.is_done else "add: refused or unknown")
            sim.note(f"node {new} is added: {result}")
            if result.is_done:
                sim.nodes.append(new)
                sim.start_later(new, numbers[3] % sim.options.longest_ms)

        contacted.call_soon(
            contacted.node.administer, AddMember(new, MemberAddress("sim", new)), result_received
        )
        return True

    def _remove(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        """Remove a node if enough other nodes remain."""
        sim = self._sim
        contacted = sim.process_for(numbers[2])
        voters = sim.checks.configuration.voters
        if (
            contacted is None
            or len(voters) <= max(1, len(sim.nodes) // 2)
            or sim.uncertain()
            or sim.unusable
        ):
            return False

        def result_received(result: AdminResult) -> None:
            sim.count_event("remove: done" if result.is_done else "remove: refused or unknown")
            sim.note(f"removal of node {node}: {result}")

        contacted.call_soon(contacted.node.administer, RemoveMember(node), result_received)
        return True

    def _interrupted_removal(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Stop the leader when only the removed node has the final configuration.

        The leader loses power and restarts after a delay, after the fault phase, or never.
        """
        sim, leader = self._sim, self._sim.leader()
        voters = sim.checks.configuration.voters
        if (
            leader not in voters
            or len(voters) <= max(1, len(sim.nodes) // 2)
            or sim.checks.is_changing
            or sim.uncertain()
            or sim.unusable
        ):
            return False
        leader_process = sim.running[leader]
        others = [voter for voter in voters if voter != leader]
        removed = others[numbers[2] % len(others)]
        results: list[AdminResult] = []
        poll_us = sim.options.conditions.delay_us[0] * 4 // 5  # shorter than any message delay
        until_us = sim.scheduler.now_us + _REMOVAL_TIMEOUTS * sim.options.election_timeout_ms * _MS
        links = {(leader, other) for other in sim.nodes if other not in (leader, removed)}

        def poll() -> None:
            """Wait for the final configuration. Then let only `removed` receive and store it."""
            membership = leader_process.node.raft.membership
            if sim.healed or not leader_process.alive or results or sim.scheduler.now_us > until_us:
                return
            if removed in membership.latest.removed and not membership.latest.outgoing:
                leader_process.worker.stall()
                self._cut(links, ms)
                lose(membership.index)
            else:
                sim.scheduler.after(poll_us, poll)

        def lose(index: int) -> None:
            receiving = sim.running.get(removed)
            if sim.healed or not leader_process.alive:
                return
            if receiving is None or sim.scheduler.now_us > until_us:
                leader_process.worker.resume()
            elif receiving.node.raft.log.durable_index < index:
                sim.scheduler.after(_FORK_POLL_US, lose, index)
            else:
                sim.end(leader_process, power=True)
                self._restore_links(links)
                if numbers[3] % 3 == 0 and len(others) > 2 and sim.damage.node is None:
                    sim.damage.node = leader
                    sim.unusable.add(leader)
                    sim.count_event("interrupted removal: the leader's machine is lost")
                    return
                if numbers[3] % 3 == 1:
                    sim.start_later(
                        leader_process.node_id, 3 * sim.options.election_timeout_ms + ms
                    )
                sim.count_event("interrupted removal: the leader loses power")

        leader_process.call_soon(
            leader_process.node.administer, RemoveMember(removed), results.append
        )
        poll()
        return True

    def _replace(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Simulate the permanent loss of a machine, and replace its node.

        Does nothing if a disk is already damaged. Failed requests are retried a limited number of
        times.
        """
        sim = self._sim
        if (
            self._sim.damage.node is not None
            or not sim.spares
            or sim.unusable
            or sim.checks.is_changing
        ):
            return False
        if node not in sim.checks.configuration.voters or len(sim.checks.configuration.voters) < 3:
            return False
        sim.damage.node = node
        if process is not None:
            sim.end(process, power=True)
        sim.unusable.add(node)
        new = sim.spares.pop(0)
        requests: list[AddMember | RemoveMember] = [
            RemoveMember(node),
            AddMember(new, MemberAddress("sim", new)),
        ]
        if numbers[2] % 2:
            requests.reverse()
        attempts = iter(range(_MAX_ATTEMPTS))

        def send_request() -> None:
            if not requests or sim.healed or next(attempts, None) is None:
                return
            process = sim.process_for(numbers[3])
            if process is None:
                sim.scheduler.after(_RETRY_MS * _MS, send_request)
            else:
                process.call_soon(process.node.administer, requests[0], result_received)

        def result_received(result: AdminResult) -> None:
            request = requests[0]
            sim.note(f"{request}: {result}")
            if result.outcome in (Outcome.DONE, Outcome.ALREADY_MEMBER, Outcome.NOT_MEMBER):
                sim.count_event(
                    f"replace: {'added' if isinstance(request, AddMember) else 'removed'}"
                )
                if isinstance(request, AddMember) and new not in sim.nodes:
                    sim.nodes.append(new)
                    sim.start_later(new, ms)
                del requests[0]
            sim.scheduler.after(_RETRY_MS * _MS, send_request)

        send_request()
        return True

    def _upgrade(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        if process is None or process.stopped:  # a suspended process cannot shut down gracefully
            return False
        sim = self._sim
        sim.levels[node] = FEATURE_LEVEL + 1
        if numbers[2] % 2:
            self._planned_stop(node, process, numbers, 10)
        else:
            self._kill(node, process, numbers, 10)
        return True

    def _transferred(self, result: AdminResult) -> None:
        self._sim.count_event(
            "transfer: done" if result.is_done else "transfer: refused, given up or unknown"
        )

    def _planned_stop(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        if process is None or process.stopped:
            return False
        sim = self._sim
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
                sim.start_later(node, ms)

        process.call_soon(process.node.prepare_shutdown, ready_to_stop)
        return True

    def _power_loss_everywhere(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        return self._power_off_all_except(0, ms, 1_000)

    def _power_off_all_except(self, survivor: int, ms: int, spread_ms: int) -> bool:
        sim = self._sim
        lost = [
            (node, process) for node, process in sorted(sim.running.items()) if node != survivor
        ]
        for node, process in lost:
            sim.end(process, power=True)
            sim.start_later(node, ms + sim.random.randrange(spread_ms))
        return bool(lost)

    def _stop(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        if process is None or process.stopped:
            return False
        process.stop()
        self._sim.scheduler.after(
            (2 * self._sim.options.election_timeout_ms + ms) * _MS, process.resume
        )
        return True

    def _wall_clock(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        self._sim.wall_offset_s[node] += (-3_600, -1, 1, 3_600)[numbers[2] % 4]
        return True

    def _clock_at_a_restart(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        return clock_faults.restart_with_wrong_clocks(self._sim, numbers, ms)

    def _clock_of_the_leader(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        return clock_faults.skew_leader_clock(self._sim, numbers, ms)

    # -- network ------------------------------------------------------------------------------

    def _cut(self, links: set[tuple[int, int]], ms: int) -> bool:
        network = self._sim.network
        network.cut_off(links)
        self._sim.scheduler.after(ms * _MS, self._restore_links, links)
        return bool(links)

    def _restore_links(self, links: set[tuple[int, int]]) -> None:
        if self._sim.network.cut is links and not self._sim.healed:
            self._sim.network.heal()

    def _partition(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        sim = self._sim
        first = numbers[2] % len(sim.nodes)
        nodes = sim.nodes[first:] + sim.nodes[:first]
        half = len(nodes) // 2
        shape = SHAPES[numbers[3] % len(SHAPES)]
        if shape == "one node":
            reachable = {one: {node} if one == node else set(nodes) - {node} for one in nodes}
        elif shape == "halves":
            reachable = {
                one: set(nodes[:half]) if one in nodes[:half] else set(nodes[half:])
                for one in nodes
            }
        elif shape == "bridge":
            reachable = {
                one: set(nodes)
                if one == node
                else {node, *(nodes[:half] if one in nodes[:half] else nodes[half:])}
                for one in nodes
            }
        else:  # each node receives from a different majority
            reachable = {
                one: {nodes[(place + step) % len(nodes)] for step in range(half + 1)}
                for place, one in enumerate(nodes)
            }
        links = {
            (one, other) for one, other in permutations(nodes, 2) if one not in reachable[other]
        }
        if not links:
            return False
        leader = sim.leader()
        if leader is not None and shape in ("one node", "halves"):
            self._schedule_stale_reads(leader, _CONNECT_MS)
        sim.scheduler.after(_CONNECT_MS * _MS, lambda: sim.healed or self._cut(links, ms))
        sim.count_event(f"partition: {shape}")
        return True

    def _deaf_leader(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Delay the leader's incoming messages, then drop its outgoing messages.

        Alternatively, drop its incoming messages but keep delivering its outgoing messages.
        """
        sim = self._sim
        leader = sim.leader()
        others = [other for other in sim.nodes if other != leader]
        if leader is None or not others:
            return False
        ms += 2 * sim.options.election_timeout_ms
        if numbers[3] % 3 == 0:
            return self._cut({(other, leader) for other in others}, ms)
        timeout_us = sim.options.election_timeout_ms * _MS
        cut_after_us = 3 * timeout_us + numbers[2] % (2 * timeout_us)
        links = {(leader, other) for other in others}

        def set_delay(by_us: int) -> None:
            if not sim.healed:
                sim.network.extra_delay_us.update({(other, leader): by_us for other in others})

        for by_us in range(
            0, cut_after_us, timeout_us // 3
        ):  # ramp up the delay, because a full timeout with no replies makes the leader step down
            sim.scheduler.after(by_us, set_delay, by_us)
        sim.scheduler.after(cut_after_us, lambda: sim.healed or self._cut(links, ms))
        self._schedule_stale_reads(leader, cut_after_us // _MS)
        return True

    def _schedule_stale_reads(self, leader: int, ms: int) -> None:
        """Schedule reads and writes for after the leader is cut off, `ms` milliseconds from now.

        The clients connect immediately. They read from both the old leader and the other nodes,
        which may elect a new leader.
        """
        sim = self._sim
        others = [node for node in sim.nodes if node != leader]
        if not others:
            return
        writer = sim.connect_client(sim.random.choice(others), 3)
        readers = [sim.connect_client(node, 3) for node in (leader, *others[:3])]

        def read() -> None:
            for reader in readers:  # the second number, 0, selects the newest job
                reader.do("peek", (0, 0, 0, 3))

        writer.on_reply = read
        writer.do("put", (0, 0, 0, 3))
        read()
        timeout_us = sim.options.election_timeout_ms * _MS
        for step in range(40):
            at_us = ms * _MS + timeout_us + step * timeout_us // 25
            sim.scheduler.after(at_us, writer.do, "put", (0, 0, step, 3))
            sim.scheduler.after(at_us, read)

    def _fork(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        """Create two logs with different tails, which compete in an election.

        Disconnect a leader whose clients continue to write. When another leader has been elected,
        restore the links and power off the new leader. The longer log may contain fewer committed
        entries.
        """
        sim = self._sim
        leader = sim.leader()
        if leader is None or len(sim.nodes) < 3:
            return False
        writers = [sim.connect_client(leader, 8) for _ in range(_WRITERS)]
        for writer in writers:
            writer.do("put", (0, 0, 0, 3))
        links = self._links_of(leader)

        def cut_off_leader() -> None:
            if sim.healed:
                return
            self._cut(links, _FORK_MS)
            for step in range(4):
                for writer in writers:
                    sim.scheduler.after(step * 20 * _MS, writer.do, "put", (0, 0, step, 3))
            poll()

        def poll() -> None:
            if sim.healed or sim.network.cut is not links:
                return
            new = next(
                (
                    other
                    for one, other in sorted(sim.running.items())
                    if one != leader and other.node.raft.is_leader
                ),
                None,
            )
            if new is None or (
                numbers[2] % 4 in (0, 3) and not new.node.raft.has_committed_in_term
            ):
                sim.scheduler.after(_FORK_POLL_US, poll)
            elif numbers[2] % 4 == 1:
                self._cut({*links, *self._links_of(new.node_id)}, _FORK_MS)
                self._run_figure_8(leader, new)
            else:
                sim.end(new, power=True)
                sim.start_later(new.node_id, 4 * sim.options.election_timeout_ms + ms)
                sim.network.heal()
                sim.count_event("fork: both candidates met")

        sim.scheduler.after(_CONNECT_MS * _MS, cut_off_leader)
        return True

    def _links_of(self, node: int) -> set[tuple[int, int]]:
        return {
            link
            for other in self._sim.nodes
            if other != node
            for link in ((node, other), (other, node))
        }

    def _run_figure_8(self, old: int, new: Process) -> None:
        """Reproduce figure 8 of the Raft paper.

        The new leader fails with an entry that no other node has. The old leader is re-elected and
        replicates its entries to a majority, but fails before committing an entry in its new term.
        The other leader then restarts with a conflicting entry from a later term.
        """
        sim = self._sim
        timeout_ms = sim.options.election_timeout_ms
        until_us = sim.scheduler.now_us + 10 * timeout_ms * _MS
        term, was_committed = new.node.raft.term, 0

        def wait_for_disk() -> None:
            if not new.alive or sim.healed:
                return
            if new.node.raft.log.durable_index < new.node.raft.log.last_index:
                sim.scheduler.after(_FORK_POLL_US, wait_for_disk)
                return
            sim.end(new, power=True)
            sim.network.heal()
            poll()

        def poll() -> None:
            nonlocal was_committed
            process = sim.running.get(old)
            raft = process.node.raft if process is not None else None
            if sim.healed or sim.scheduler.now_us > until_us or raft is None:
                sim.start(new.node_id)
                return
            if raft.is_leader and raft.term > term:
                copied = 1 + sum(
                    progress.match_index > was_committed for progress in raft.progress.values()
                )
                if raft.has_committed_in_term or copied > len(sim.nodes) // 2:
                    assert process is not None
                    sim.count_event(
                        f"fork: figure 8{' (too late)' if raft.has_committed_in_term else ''}"
                    )
                    sim.end(process, power=True)
                    sim.start_later(old, 4 * timeout_ms)
                    sim.start(new.node_id)
                    return
            else:
                was_committed = raft.log.commit_index
            sim.scheduler.after(_FORK_POLL_US // 10, poll)

        wait_for_disk()

    def _cut_in_one_direction(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        other = self._sim.nodes[numbers[2] % len(self._sim.nodes)]
        return other != node and self._cut({(node, other)}, ms)

    def _break(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        other = self._sim.nodes[numbers[2] % len(self._sim.nodes)]
        return other != node and self._sim.network.break_connection(
            min(node, other), max(node, other)
        )

    def _slow_link(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        other = self._sim.nodes[numbers[2] % len(self._sim.nodes)]
        extra_delay_us = self._sim.network.extra_delay_us
        extra_delay_us[node, other] = 20_000 + numbers[3] % 800_000
        self._sim.scheduler.after(ms * _MS, extra_delay_us.pop, (node, other), None)
        return other != node

    def _take_follower_offline(
        self, node: int, process: Process | None, numbers: FaultArguments
    ) -> bool:
        """Stop a follower long enough to need a snapshot. Return False if it cannot be stopped."""
        if process is None or process.node.raft.is_leader or len(self._sim.nodes) < 3:
            return False
        self._sim.end(process, power=bool(numbers[2] & 1))
        self._sim.start_later(node, _OFFLINE_MS)
        return True

    def _interrupted_transfer(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        sim = self._sim
        if not self._take_follower_offline(node, process, numbers):
            return False

        def cut() -> bool:
            leader = sim.running.get(sim.leader() or 0)
            transfer = None
            if leader is not None and node in leader.node.raft.progress:
                transfer = leader.node.raft.progress[node].transfer
            if (
                leader is None
                or transfer is None
                or not 0 < (transfer.stored_bytes or 0) < transfer.snapshot.size_bytes
            ):
                return False
            pair = min(node, leader.node_id), max(node, leader.node_id)
            choice = numbers[3] % 4
            sim.count_event("interrupted transfer: done")
            if choice == 0:
                sim.network.break_connection(*pair)
            elif choice == 1:
                self._cut({pair, pair[::-1]}, ms)
            else:
                self._power_loss(
                    node if choice == 2 else leader.node_id,
                    sim.running.get(node) if choice == 2 else leader,
                    numbers,
                    ms,
                )
            return True

        self._retry_during_transfer(cut)
        return True

    def _retry_during_transfer(self, damage_transfer: Callable[[], bool]) -> None:
        """Once the offline node restarts, call `damage_transfer` until it returns True."""
        sim = self._sim
        attempts = iter(range(_SNAPSHOT_TRIES))

        def poll() -> None:
            if not sim.healed and next(attempts, None) is not None and not damage_transfer():
                sim.scheduler.after(_SNAPSHOT_POLL_US, poll)

        sim.scheduler.after(_OFFLINE_MS * _MS, poll)

    def _corrupted_transfer(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Corrupt the snapshot that a node receives when it comes back online.

        The node must detect the corruption and request the snapshot again.
        """
        sim = self._sim
        if not self._take_follower_offline(node, process, numbers):
            return False

        def corrupt() -> bool:
            receiving = sim.running.get(node)
            snapshots = receiving.store.snapshots if receiving is not None else None
            if (
                snapshots is None
                or not snapshots.is_incomplete
                or not sim.disks[node].corrupt_received_snapshot(sim.random)
            ):
                return False
            sim.count_event("corrupted transfer: done")
            return True

        self._retry_during_transfer(corrupt)
        return True

    def _backup(self, node: int, process: Process | None, numbers: FaultArguments, ms: int) -> bool:
        """Take a backup, and check that it contains the state at its index."""
        sim = self._sim
        contacted = sim.process_for(numbers[2])
        if contacted is None:
            return False
        copied = bytearray()

        def taken(snapshot: Snapshot | None, reason: str) -> None:
            if snapshot is None:
                sim.count_event("backup: no snapshot")
                return

            def copy(data: bytes) -> None:
                copied.extend(data)
                if len(copied) >= snapshot.size_bytes:
                    sim.checks.backed_up(snapshot.index, bytes(copied))
                    sim.count_event("backup: copied")
                elif not contacted.alive or not contacted.node.copy(
                    snapshot.index, len(copied), copy
                ):
                    sim.count_event("backup: deleted before it was copied")

            copy(b"")

        contacted.call_soon(contacted.node.backup, taken)
        return True

    def _invalid_change(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        sim = self._sim
        contacted = sim.process_for(numbers[2])
        if contacted is None:
            return False
        members = sorted(sim.checks.members)
        member, unknown_node = members[numbers[3] % len(members)], 1_000
        request = (
            AddMember(member, MemberAddress("sim", unknown_node)),
            AddMember(0, MemberAddress("sim", unknown_node)),
            AddMember(unknown_node, MemberAddress("no host name", unknown_node)),
            RemoveMember(unknown_node),
            PromoteMember(unknown_node),
            TransferLeadership(unknown_node),
        )[numbers[3] % 6]

        def result_received(result: AdminResult) -> None:
            sim.note(f"{request}: {result}")
            if result.is_done and not (
                isinstance(request, AddMember) and request.node not in sim.checks.members
            ):
                raise Violation(f"R28: {request} was done")

        contacted.call_soon(contacted.node.administer, request, result_received)
        return True

    # -- disks --------------------------------------------------------------------------------

    def _slow_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        self._sim.slow_until_us[node] = self._sim.scheduler.now_us + ms * _MS
        return True

    def _stalled_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        if process is None or process.worker.stalled:
            return False
        process.worker.stall()
        self._sim.scheduler.after(ms * _MS, process.worker.resume)
        return True

    def _failing_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        self._sim.disks[node].fail_next(("write", "sync")[numbers[2] % 2])
        return process is not None

    def _unreadable_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        if not self._power_loss(node, process, numbers, ms):
            return False
        self._sim.disks[node].fail_next("read")
        return True

    def _full_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Fill the disk for a while. It stays full across restarts."""
        disk = self._sim.disks[node]
        if disk.is_full:
            return False
        disk.is_full = True
        self._sim.scheduler.after(ms * _MS, disk.make_space)
        return True

    def _low_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        sim = self._sim
        for disk in sim.disks.values() if numbers[2] % 2 else [sim.disks[node]]:
            disk.leave_space(_FREE_BYTES[numbers[3] % len(_FREE_BYTES)])
            sim.scheduler.after((_MIN_LOW_DISK_DURATION_MS + ms) * _MS, disk.remove_limit)
        return True

    def _damaged_disk(
        self, node: int, process: Process | None, numbers: FaultArguments, ms: int
    ) -> bool:
        """Damage a voter's disk. The same voter is chosen every time, so intact copies remain.

        The other nodes sometimes lose power too, so that this node's vote is needed while its log
        tail is uncertain. The node may also lose power again during startup.
        """
        sim = self._sim
        if self._sim.damage.node is not None:
            node = self._sim.damage.node  # always damage the same node
            process = sim.running.get(node)
        if node in sim.unusable:
            return False
        if numbers[3] % 2:
            self._power_off_all_except(node, ms, 3_000)
        self._power_loss(node, process, numbers, ms)
        for place in range(len(DAMAGES)):
            if self._damage_disk(node, DAMAGES[(numbers[2] + place) % len(DAMAGES)]):
                if numbers[1] % 4 == 0:
                    sim.disks[node].interrupt_in(1 + numbers[1] // 4 % 15, power=True)
                return True
        return False

    def _damage_disk(self, node: int, kind: str) -> bool:
        """Damage a stopped node's disk. Return whether any damage was done."""
        vote_damage = [one for one in (kind, *self._sim.damage.kinds) if one.endswith("vote")]
        if kind in vote_damage and len(vote_damage) > 1 and "stale vote" in vote_damage:
            # If one slot of the vote file is corrupted, the node cannot detect that the other slot
            # is out of date.
            return False
        if len(self._sim.checks.configuration.voters) == 1 or self._sim.checks.is_changing:
            return False  # there may be no other copy of the data
        done = self._sim.disks[node].damage(kind, self._sim.random)
        if done is None:
            return False
        self._sim.damage.add(node, kind)
        self._sim.note(f"damage: {done}")
        self._sim.count_event(kind)
        return True
