"""Apply entries to the replicated state, and deliver their replies to local clients."""

from collections.abc import Callable, Iterator
from functools import partial

from raftd.protocol.schema.replies import Dismissed
from raftd.raft.membership import decode
from raftd.raft.messages import Entry, EntryKind
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import check_level
from raftd.server.node.bodies.held_replies import HeldReplies
from raftd.server.node.peers.comparison.reports import StateComparison
from raftd.server.node.state import NodeState

_BATCH = EntryKind.BATCH  # avoids a slow enum lookup


class Replica:
    """Updates the replicated state on `node` and handles the side effects.

    `run_later` calls a function with arguments in the next reactor iteration.
    """

    def __init__(
        self,
        node: NodeState,
        held_replies: HeldReplies,
        comparison: StateComparison,
        run_later: Callable[..., object],
    ) -> None:
        self._node = node
        self._held_replies = held_replies
        self._comparison = comparison
        self._run_later = run_later

    def apply(self, entries: list[Entry]) -> list[Entry]:
        """Apply as many entries as this iteration's budget allows, and return them."""
        node, machine, gateway = self._node, self._node.machine, self._node.gateway
        number, store, budget = node.config.node, node.store, node.budgets.entries
        affected: set[int] = set()
        units_before = machine.work_units
        applied = 0
        for entry in entries:
            if machine.work_units - units_before >= budget.remaining:
                # The next iteration applies the rest.
                break
            applied += 1
            if entry.time_ms >= self._comparison.next_ms:
                self._comparison.record(entry.time_ms)
            # After a restart, the log also contains commands from earlier incarnations, whose
            # replies must not be delivered.
            is_own = node.is_gateway_open
            if not store.identity.cluster_id and entry.kind is EntryKind.CONFIG:
                store.update_identity(node.wake, cluster_id=decode(entry.data).cluster_id)
            can_hold = bool(machine.bodies.files or self._held_replies.waiting)
            data = entry.data if entry.kind is _BATCH else b""
            effects = machine.apply(entry.index, entry.time_ms, data)
            check_level(machine.level, node.config.level)
            if not is_own:
                # Old entries would inflate the rates.
                node.job_events.observer.outcomes.pending.clear()
            affected |= effects.notified_nodes
            for owner, session_number, reply in effects.replies:
                if owner != number:
                    affected.add(owner)
                elif is_own and (session := gateway.sessions.get(session_number)) is not None:
                    if type(reply) is Dismissed:
                        gateway.abandon(session)
                    elif can_hold:
                        send = partial(session.reply_received, index=entry.index)
                        self._held_replies.deliver(session, reply, send)
                    else:
                        session.reply_received(reply, entry.index)
            if number in effects.gaps:
                gateway.resend()
        budget.spend(machine.work_units - units_before)
        node.raft.applied(machine.applied_index)
        if node.raft.is_leader and (others := affected - {number}):
            node.raft.notify_commit(others)
        self._state_changed()
        if number in affected:
            gateway.applied(machine, node.raft.now_ms)
            self._reopen_gateway()
        return entries[:applied]

    def replace(self, machine: StateMachine) -> None:
        """Replace the state with one loaded from a leader's snapshot."""
        node = self._node
        self._discard(node.machine.clear_in_steps())
        node.machine, machine.local_node = machine, node.config.node
        check_level(machine.level, node.config.level)
        node.job_events.follow(machine)
        self._comparison.state_replaced()
        self._state_changed()
        node.gateway.snapshot_installed(machine, node.raft.now_ms)
        self._reopen_gateway()

    def _discard(self, parts: Iterator[None]) -> None:
        """Free one part of an old state per reactor iteration.

        Freeing a million jobs at once would take 0.2 s.
        """
        if next(parts, parts) is None:
            self._run_later(self._discard, parts)

    def _state_changed(self) -> None:
        """Record on disk whether users exist."""
        machine, store = self._node.machine, self._node.store
        if machine.access.is_enabled and not store.identity.has_users:
            store.update_identity(self._node.wake, has_users=True)

    def _reopen_gateway(self) -> None:
        """Reopen this node's gateway as a new incarnation if the cluster has closed it."""
        gateway = self._node.gateway
        incarnation = gateway.incarnation + 1
        # A matching incarnation means that the write has already started.
        if gateway.is_closed and self._node.store.identity.incarnation != incarnation:
            self._node.observer.gateway_closed(incarnation)
            self._open_next_incarnation()

    def restart_gateway(self) -> None:
        """Disconnect all clients. The cluster releases their jobs when the gateway reopens."""
        if not self._node.gateway.is_closed:
            self._node.gateway.close()
            self._open_next_incarnation()

    def _open_next_incarnation(self) -> None:
        raft, gateway, store = self._node.raft, self._node.gateway, self._node.store
        incarnation = gateway.incarnation + 1

        def durable() -> None:
            # Persist the incarnation before using it. Otherwise the next process could use the same
            # number after a crash, and no other node would detect the restart.
            raft.incarnation = incarnation
            gateway.reopen(incarnation)
            self._node.wake()

        store.update_identity(durable, incarnation=incarnation)
