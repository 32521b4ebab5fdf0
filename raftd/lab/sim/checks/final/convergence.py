"""Check that the cluster recovers once fault injection stops.

A random majority of the nodes is repaired, and the other nodes remain broken. The repaired nodes
must then

- elect a leader in time, and keep it
- complete all pending commands, and serve new clients
- fire all due timers, and release the reservations of failed nodes
- reach the same state, with empty buffers
"""

from collections.abc import Collection
from typing import Any

import msgspec

from raftd.common.limits import MAX_PATIENCE_MS
from raftd.lab.sim.checks import Violation, recorded_calls
from raftd.lab.sim.checks.final.altered_state import check_altered_state
from raftd.lab.sim.checks.final.damaged_jobs import check_damaged_jobs, check_files_replaced
from raftd.lab.sim.checks.final.declarations import check_declarations
from raftd.lab.sim.checks.final.draining import check_drains
from raftd.lab.sim.checks.final.full_disks import check_full_disks
from raftd.lab.sim.checks.final.keys import check_keys
from raftd.lab.sim.checks.final.pipelines import check_pipelines
from raftd.lab.sim.checks.final.rates import check_rate
from raftd.lab.sim.checks.final.turns import check_turns
from raftd.lab.sim.checks.final.workflows import check_workflows
from raftd.lab.sim.checks.states import compare_states
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.model.queue import RESERVE
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.wire.peer import PeerMessage
from raftd.raft.messages import EntryKind, TransferLeadership
from raftd.raft.progress import ReplicationState
from raftd.raft.quorum import has_majority
from raftd.server.jobs.capacity.allowances import SUFFICIENT_PERCENT
from raftd.server.node.leader.schedules import MISSED_AFTER_MS

#: Time allowed for electing a leader: this many election timeouts, plus time to reconnect.
_MAX_LEADER_TIMEOUTS = 10
_DIAL_MS = 1_000
#: Deadline multiplier if a node has an uncertain log tail. The vote may then have to be unanimous,
#: which can take several elections.
_UNANIMOUS_FACTOR = 3
_START_TIMEOUT_MS = 3_000
_IDLE_TIMEOUT_MS = 20_000
_SERVE_TIMEOUT_MS = 3_000
#: Time for which an idle cluster must keep its leader.
_STABLE_MS = 2_000
_MAX_TIMER_DELAY_MS = 1_000
#: Requests are sent to the repaired cluster until the fraction of unanswered calls falls to
#: _MAX_UNKNOWN or the number of calls reaches _MAX_CALLS.
_MAX_UNKNOWN = 0.15
_MAX_CALLS = 4_000
#: Timeout for a burst of requests. With one entry per message and slow disks, a cluster commits
#: only ten entries per second.
_BURST_TIMEOUT_MS = 60_000
#: The feature level of default bursts and of the declarations of tasks.
_SETTINGS_LEVEL = 13
_WORKERS = 2
_PIPELINE = 12
_DISRUPTIVE_VERBS = ("disconnect", "leave", "half close", "reserve without timeout", "read at once")


def _find_stalled_schedules(leader: Process) -> list[str]:
    """Return the schedules whose next occurrence is too far ahead of the leader's wall clock.

    The limit is two intervals (the previous job may have been put early) plus MISSED_AFTER_MS (the
    leader ignores smaller clock changes).
    """
    wall_ms = leader.world.wall_s(leader.node_id) * 1_000
    return [
        schedule.name
        for schedule in leader.node.machine.schedules.by_name.values()
        if not schedule.is_paused
        and schedule.next_ms > wall_ms + 2 * schedule.plan.every_ms + MISSED_AFTER_MS
    ]


def check_calls(sim: Simulation) -> None:
    """Check the clients' requests and replies against the committed log. Raises Violation."""
    checks = sim.checks
    batches = checks.model.batches
    if len(set(batches)) != len(batches):
        raise Violation("I15: a batch took effect twice")
    entries = [
        recorded_calls.LogEntry(
            entry.index, entry.time_ms, entry.data if entry.kind is EntryKind.BATCH else b""
        )
        for entry in checks.new_entries
    ]
    verdict = recorded_calls.check(entries, sim.calls, sim.create_model(), checks.withheld)
    if verdict.problems:
        raise Violation(f"the recorded calls do not match the log: {verdict.problems[0]}")
    if not verdict.is_conclusive:
        sim.count_event("(inconclusive calls: too many unanswered requests)")


class ConvergenceCheck:
    """The last phase of a run, in which the cluster must recover."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        #: Broken nodes that run and send messages, but do not receive any.
        self._send_only_nodes: set[int] = set()

    # -- repair -------------------------------------------------------------------------------

    def heal(self) -> None:
        """Clear all faults, and repair at least a majority of the nodes."""
        sim = self._sim
        sim.healed = True
        sim.note("healing")
        sim.broken = set(sim.unusable)
        # If a node has an uncertain log tail, an election may need every other node's vote.
        if not sim.uncertain_nodes():
            candidates = [node for node in sim.nodes if node not in sim.broken]
            voters = set(sim.checks.configuration.voters)
            if voters != set(range(1, sim.options.nodes + 1)) or sim.checks.is_changing:
                candidates = []  # after or during a membership change, any node may be needed
            while candidates and len(sim.broken) < sim.options.broken_at_the_end:
                node = candidates.pop(sim.random.randrange(len(candidates)))
                sim.broken.add(node)
                if node in sim.running and sim.random.random() < 0.5:
                    self._send_only_nodes.add(node)
        sim.network.conditions = msgspec.structs.replace(
            sim.network.conditions, loss=0.0, duplication=0.0, reorder=0.0
        )
        sim.network.heal()
        sim.network.count_copies = self._count_copies
        sim.slow_until_us.clear()
        for disk in sim.disks.values():
            disk.clear_faults()
            disk.clear_disk_full()
            disk.remove_limit()
        for node in sorted(sim.broken & sim.running.keys() - self._send_only_nodes):
            sim.end(sim.running[node], power=True)
        for client in sim.clients:
            if client.process is not None and client.process.node_id in self._send_only_nodes:
                client.disconnect()
        for session in sim.sessions:
            if session.process is not None and session.process.node_id in self._send_only_nodes:
                session.break_connection()
        if sim.users is not None:
            sim.sessions[0].break_connection()  # to log in with the right to remove all schedules
        for process in list(sim.running.values()):
            if process.stopped:
                process.resume()
            process.worker.resume()
        # Reset all connections, because they may have dropped frames. TCP never does that, so nodes
        # are not required to recover from it.
        for position, node in enumerate(sim.nodes):
            for other in sim.nodes[position + 1 :]:
                sim.network.break_connection(node, other)
        for node in sim.nodes:
            sim.start(node)

    def _count_copies(self, sender: int, to: int, message: PeerMessage) -> int:
        return 0 if to in self._send_only_nodes else 1

    # -- convergence --------------------------------------------------------------------------

    @property
    def _alive(self) -> dict[int, Process]:
        """The running members that are not broken."""
        sim = self._sim
        members = sim.checks.members
        return {
            node: process
            for node, process in sorted(sim.running.items())
            if node not in sim.broken and node in members
        }

    def _is_majority(self, nodes: Collection[int]) -> bool:
        """Return whether the nodes are a majority of each set of voters."""
        return has_majority(self._sim.checks.voter_sets, nodes)

    def converge(self) -> None:
        """Check that the cluster recovers. Raises Violation."""
        sim = self._sim
        sim.wait(_START_TIMEOUT_MS, self._are_all_running, lambda: "a node did not start")
        if sim.removed & sim.checks.members:
            raise Violation(
                f"R27: nodes {sim.removed & sim.checks.members} exited before their removal "
                "was committed"
            )
        if not self._is_majority(self._alive):
            sim.count_event("(recovery not checked: no quorum)")
            return
        timeout_ms = _MAX_LEADER_TIMEOUTS * sim.options.election_timeout_ms + _DIAL_MS
        if sim.uncertain_nodes():
            timeout_ms *= _UNANIMOUS_FACTOR
        sim.wait(
            timeout_ms, self._has_leader, lambda: f"no leader within {timeout_ms} ms after healing"
        )
        # To commit its first entry, the leader needs a majority that has caught up. This takes a
        # long time with small replication windows and slow disks.
        sim.wait(
            _IDLE_TIMEOUT_MS, self._has_serving_leader, lambda: "the leader did not commit an entry"
        )
        sim.wait(
            _IDLE_TIMEOUT_MS,
            self._are_schedules_current,
            lambda: "a schedule was not adjusted after a clock change",
        )
        # Close the sessions, which keep touching their jobs. Otherwise, with small windows, the
        # nodes would never reach the same index, and the leader would never accept a put that
        # exceeds the limit on uncommitted bytes.
        self._end_sessions()
        sim.wait(
            _BURST_TIMEOUT_MS,
            lambda: not self._find_waiting_calls(),
            lambda: f"commands did not complete: {self._find_waiting_calls()[:3]}",
        )
        sim.wait(
            _IDLE_TIMEOUT_MS,
            self._are_all_caught_up,
            lambda: "the nodes did not reach the same state",
        )
        sim.wait(_IDLE_TIMEOUT_MS, self._no_timer_is_due, lambda: "overdue timers did not fire")
        if sim.damage.node in self._alive:
            check_files_replaced(sim, self._alive[sim.damage.node])
        self._wait_until_idle()
        self._add_load()
        self._wait_until_idle()
        self._interrupt_transfer()
        self._wait_until_idle()
        elections = sim.elections
        new_clients = [sim.connect_client(node, 2) for node in self._alive]
        for client in new_clients:
            client.put()
            client.peek_newest()
        sim.wait(
            _SERVE_TIMEOUT_MS,
            lambda: not any(client.pending for client in new_clients),
            lambda: "new clients received no replies",
        )
        sim.run_for(_STABLE_MS)
        if sim.elections != elections or not self._has_serving_leader():
            raise Violation("liveness: unexpected election in an idle cluster")
        sim.wait(
            _IDLE_TIMEOUT_MS, self._are_all_caught_up, lambda: "the nodes' final states differ"
        )

    @property
    def _patience_ms(self) -> int:
        """The longest time for which a silence limit keeps a session without a client."""
        return MAX_PATIENCE_MS if self._sim.options.has_stalls else 0

    def _wait_until_idle(self) -> None:
        self._sim.wait(
            _IDLE_TIMEOUT_MS + self._patience_ms,
            lambda: self._has_serving_leader() and not self._find_unfinished_work(),
            lambda: f"unfinished work: {self._find_unfinished_work()}",
        )

    def _end_sessions(self) -> None:
        """Wait for all clients to attach, then remove the schedules and end the sessions.

        The timeouts are long because each step may be queued behind a backlog of log entries.
        """
        sim = self._sim
        # A client that now logs in as another user is refused until its session has expired.
        sim.wait(
            _BURST_TIMEOUT_MS + self._patience_ms,
            self._attach,
            lambda: "a client did not attach to its session",
        )
        if sim.sessions and any(
            process.node.machine.schedules.by_name for process in self._alive.values()
        ):
            sim.wait(
                _BURST_TIMEOUT_MS, self._remove_schedules, lambda: "the schedules were not removed"
            )
        for session in sim.sessions:
            session.end()
        sim.wait(
            _BURST_TIMEOUT_MS,
            lambda: all(session.is_ended for session in sim.sessions),
            lambda: "a session did not end",
        )

    def _attach(self) -> bool:
        """Return whether all clients have attached. Meanwhile, end the attached sessions.

        They never finish their jobs, so their touches can keep a throttled cluster saturated, and a
        handshake then always times out. The first session remains, to remove the schedules.
        """
        sessions = self._sim.sessions
        if all(session.core.is_attached or session.is_ending for session in sessions):
            return True
        for session in sessions[1:]:
            if session.core.is_attached:
                session.end()
        return False

    def _remove_schedules(self) -> bool:
        """Request the removal of all schedules. Return whether none remain."""
        schedules_exist = any(
            process.node.machine.schedules.by_name for process in self._alive.values()
        )
        if schedules_exist:
            self._sim.sessions[0].remove_schedules()
        return not schedules_exist

    def _add_load(self) -> None:
        """Send requests until only a small fraction of the run's calls are unanswered.

        Too many unanswered calls make their check inconclusive. The requests also exercise the
        state left by the faults. Some of them may also go unanswered: with small limits, a node may
        install a snapshot and lose track of the outcome of earlier calls.
        """
        sim = self._sim
        verbs = {
            name: weight
            for name, weight in sim.options.verbs.items()
            if name not in _DISRUPTIVE_VERBS
        }
        names, weights = list(verbs), list(verbs.values())
        workers = [
            sim.connect_client(node, _PIPELINE, sim.options.tubes)
            for node in self._alive
            for _ in range(_WORKERS)
        ]
        while (
            _MAX_UNKNOWN * len(sim.calls) < sum(call.replied_at is None for call in sim.calls)
            and len(sim.calls) < _MAX_CALLS
        ):
            for worker in workers:
                for verb in sim.random.choices(names, weights, k=_PIPELINE // 2):
                    numbers = tuple(sim.random.randrange(1 << 30) for _ in range(4))
                    # Select only short reserve timeouts.
                    target = numbers[1] // 5 * 5 + numbers[1] % 3
                    worker.do(verb, (numbers[0], target, *numbers[2:]))
            sim.wait(
                _BURST_TIMEOUT_MS,
                lambda: not any(worker.pending for worker in workers),
                lambda: f"calls did not complete: {self._find_waiting_calls()[:3]}",
            )
        for worker in workers:
            worker.disconnect()

    def _interrupt_transfer(self) -> None:
        """Kill the target of a leadership transfer, provided that a majority remains.

        The cluster must continue to work (R32).
        """
        sim = self._sim
        leader = self._leader()
        if leader is None:
            return
        target = leader.node.raft.leadership.find_transfer_target()
        if target and target in self._alive and self._is_majority(self._alive.keys() - {target}):
            leader.call_soon(
                leader.node.administer, TransferLeadership(target), lambda result: None
            )
            sim.end(sim.running[target], power=False)
            sim.start_later(target, 2 * sim.options.election_timeout_ms)
            sim.wait(_START_TIMEOUT_MS, self._are_all_running, lambda: "a node did not restart")

    def _are_all_running(self) -> bool:
        """Return whether all members are running, except those that are broken or unusable."""
        sim = self._sim
        return all(
            node in sim.running
            for node in sim.checks.members
            & set(sim.nodes) - sim.broken - sim.unusable - sim.removed
        )

    def _leader(self) -> Process | None:
        """Return the leader of the newest term if a majority follows it, or None."""
        alive = self._alive.values()
        newest = max(process.node.raft.term for process in alive)
        leader = next(
            (
                process
                for process in alive
                if process.node.raft.is_leader and process.node.raft.term == newest
            ),
            None,
        )
        if leader is None:
            return None
        followers = [
            process
            for process in alive
            if process.node.raft.leader == leader.node_id and process.node.raft.term == newest
        ]
        return leader if self._is_majority([process.node_id for process in followers]) else None

    def _has_leader(self) -> bool:
        return self._leader() is not None

    def _has_serving_leader(self) -> bool:
        """Return whether the leader has committed an entry in its term."""
        leader = self._leader()
        return leader is not None and leader.node.raft.has_committed_in_term

    def _are_schedules_current(self) -> bool:
        leader = self._leader()
        return leader is not None and not _find_stalled_schedules(leader)

    def _find_waiting_calls(self) -> list[str]:
        """Describe the unanswered calls.

        Ignore reserves that have no timeout, and any calls queued behind them.
        """
        problems = []
        for client in self._sim.clients:
            for call in client.pending:
                if call.command == [RESERVE, None]:
                    break
                problems.append(f"{call.command} from session {call.session_key}")
        return problems

    def _are_all_caught_up(self) -> bool:
        applied = {process.node.machine.applied_index for process in self._alive.values()}
        return applied == {self._sim.checks.committed.last_index}

    def _no_timer_is_due(self) -> bool:
        leader = next(
            (
                process
                for process in self._alive.values()
                if process.node.raft.has_committed_in_term
            ),
            None,
        )
        if leader is None:
            return False
        due_ms = leader.node.machine.next_due_ms()
        return due_ms is None or due_ms > (leader.node.raft.clock_ms() or 0) - _MAX_TIMER_DELAY_MS

    def _find_unfinished_work(self) -> list[str]:
        """Describe any unfinished work. An idle cluster must have none.

        Examples include buffered data, followers that have not caught up (R33), uncertain log tails
        while all members are running, and sessions without a client.
        """
        problems = []
        sim = self._sim
        for node, process in self._alive.items():
            raft, gateway, machine = process.node.raft, process.node.gateway, process.node.machine
            unfinished: dict[str, Any] = {
                **process.node.pending,
                "unfinished writes": process.write_start_ticks,
                "uncertain log tail": raft.uncertain
                and self._alive.keys() == self._sim.checks.members,
                "a membership change": raft.membership.latest.outgoing
                or self._alive.keys() & set(raft.membership.latest.learners),
            }
            row = machine.gateways.get(node)
            if row is None or not row.is_open or row.incarnation != gateway.incarnation:
                unfinished["no open gateway"] = True
            else:
                unfinished["sessions without a client"] = (
                    row.sessions.keys() | row.attached.keys()
                ) - gateway.sessions.keys()
            unfinished["open gateways of failed nodes"] = [
                other
                for other, row in machine.gateways.items()
                if row.is_open and other not in self._alive
            ]
            unfinished["gateways that count as unreachable"] = list(machine.unreachable)
            unfinished["client sessions"] = machine.clients.detaching or machine.clients.sessions
            unfinished["closed sessions, or tubes with jobs for waiting sessions"] = (
                machine.closing or machine.undispatched or machine.clients.tube_sets
            )
            unfinished["low disk space"] = machine.is_disk_space_low and not any(
                other.node.raft.is_low_on_memory for other in self._alive.values()
            )
            if self._alive.keys() == sim.checks.members:
                unfinished["an outdated feature level"] = machine.level != min(
                    sim.levels[member] for member in self._alive
                )
            if raft.is_leader:
                unfinished["not enforced the memory limit (I42)"] = not self._is_memory_limited(
                    process
                )
                unfinished["uncommitted bytes"] = raft.uncommitted_bytes
                for peer in self._alive.keys() - {node}:
                    progress = raft.progress[peer]
                    done = (progress.state, progress.match_index, progress.messages_in_flight)
                    unfinished[f"unfinished replication to node {peer}"] = done != (
                        ReplicationState.REPLICATE,
                        raft.log.last_index,
                        0,
                    )
            problems += [f"node {node} has {name}" for name, value in unfinished.items() if value]
        return problems

    def _is_memory_limited(self, leader: Process) -> bool:
        """Return whether puts are rejected above the memory limit, and accepted well below it."""
        machine, options = leader.node.machine, self._sim.options
        if not options.max_memory_bytes:
            return not machine.is_memory_low
        # The leader may not know the limit of a member that is down.
        min_bytes = min(map(options.find_memory_limit, self._sim.checks.members))
        max_bytes = min(map(options.find_memory_limit, self._alive))
        if not min_bytes <= machine.space.limit_bytes <= max_bytes:
            return False
        used_bytes = machine.usage.queue_bytes
        if machine.is_memory_low:
            return used_bytes * 100 >= min_bytes * SUFFICIENT_PERCENT
        return used_bytes < max_bytes

    # -- final checks -------------------------------------------------------------------------

    def check_final_state(self) -> None:
        """Check the final state and the clients' calls. Raises Violation."""
        checks = self._sim.checks
        compare_states(checks)
        # A cluster can lose its quorum before it has ever served a client.
        serving = [process for process in self._alive.values() if process.node.is_at_min_level]
        for process in serving[:1]:
            check_drains(process.node.machine, self._sim.options.seed)
            check_pipelines(process.node.machine, self._sim.options.seed)
            check_keys(process.node.machine)
            check_turns(process.node.machine, self._sim.options.seed)
            if process.node.machine.level >= _SETTINGS_LEVEL:
                check_rate(process.node.machine, self._sim.options.seed)
                check_workflows(process.node.machine, self._sim.options.seed)
                check_declarations(process.node.machine, self._sim.options.seed)
        check_calls(self._sim)
        if self._sim.options.has_small_disks and self._is_majority(self._alive):
            check_full_disks(self._sim, list(self._alive))
        if checks.damaged_files and self._is_majority(self._alive):
            check_damaged_jobs(self._sim, list(self._alive.values()))
        if self._sim.options.alters_state and self._is_majority(self._alive):
            check_altered_state(self._sim, list(self._alive))
