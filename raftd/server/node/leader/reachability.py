"""The leader's reports of the nodes that it cannot reach (`jobs/sessions/reachability.py`).

A job that is assigned to a waiter of a failed node costs an attempt, so the leader reports a node
early. A false report only delays the jobs of that node's waiters until the next report.
"""

from collections.abc import Callable

from raftd.protocol.schema.commands import Reachability, encode_payload
from raftd.protocol.schema.levels import MIN_LEVEL
from raftd.raft.core import Raft
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.session import GatewayState
from raftd.server.node.leader.proposals import try_propose


class ReachabilityProposals:
    """The proposals about gateways. `is_connected` returns whether a node has a connection."""

    def __init__(self, raft: Raft, is_connected: Callable[[int], bool]) -> None:
        self._raft = raft
        self._is_connected = is_connected
        #: The last other node that was the leader, or 0.
        self._former_leader = 0
        #: The tick at which this node learned of the current leader.
        self._since_tick = 0
        #: The index of the last entry that was proposed for each node in this term.
        self._indexes: dict[int, int] = {}

    def leader_changed(self, machine: StateMachine) -> None:
        """Report a failed leader before the commands that have waited for the election."""
        raft = self._raft
        self._indexes.clear()
        self._since_tick = raft.tick_count
        if raft.is_leader:
            self.poll(machine)
        elif raft.leader:
            self._former_leader = raft.leader

    def poll(self, machine: StateMachine) -> None:
        """Propose each change. Call this several times per second, and if a connection is lost."""
        raft = self._raft
        if not raft.is_leader or raft.diverged_index or machine.level < MIN_LEVEL:
            return
        for node, gateway in sorted(machine.gateways.items()):
            if not gateway.is_open or machine.applied_index < self._indexes.get(node, 0):
                continue
            is_reachable, reported = self._is_reachable(gateway), machine.unreachable.get(node)
            if is_reachable:
                is_due = reported is not None
            else:
                is_due = gateway.clients > 0 and not (reported and reported.since_ms)
            change = Reachability(node, gateway.incarnation, is_reachable)
            if is_due and try_propose(raft, encode_payload(change)):
                self._indexes[node] = raft.log.last_index

    def _is_reachable(self, gateway: GatewayState) -> bool:
        """Return whether its process is connected, and has replied within the election timeout."""
        raft, node = self._raft, gateway.node
        if node == raft.leader:
            return True
        progress = raft.progress.get(node)
        if (
            progress is None
            or progress.incarnation > gateway.incarnation
            or not self._is_connected(node)
        ):
            return False
        active_tick = progress.last_active_tick
        if active_tick is None and node == self._former_leader:
            return False
        return raft.tick_count - (active_tick or self._since_tick) <= raft.election_ticks
