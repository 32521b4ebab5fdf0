"""The queue's state machine, independent of clocks, configuration, hash order and randomness.

Before executing its own commands, an entry resumes work left over from earlier entries: it
dispatches jobs to waiting sessions, fires due timers, and closes sessions. All effects occur at the
entry's timestamp. Work per entry is limited (`work_budget.py`); if any remains, the leader appends
another entry.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain, groupby
from typing import Any, cast

import msgspec

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.capacity import (
    framework_results,
    memory_and_disk_limits,
    memory_estimate,
    upkeep,
)
from raftd.server.jobs.containers.timers import Kind, Timer
from raftd.server.jobs.handlers import (
    bulk_puts,
    damaged_bodies,
    idle_periods,
    operation_table,
    parent_closing,
    request_deduplication,
    schedules,
    time_to_run,
    tube_operations,
)
from raftd.server.jobs.levels import old_budget, old_limits, upgrade_sweep
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import GatewayState
from raftd.server.jobs.policies import job_expiry, records
from raftd.server.jobs.sessions import clients, connections, reachability, subscriptions
from raftd.server.jobs.snapshot.disposal import clear_in_steps
from raftd.server.jobs.snapshot.hashes import is_comparable, summarize
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.state import AddressedReply, Queue
from raftd.server.jobs.workflows import groups

#: Work limit for work outside of entries.
_NO_LIMIT = 1 << 62
_PARENT = Kind.PARENT  # avoids a slow enum lookup


class Effects(msgspec.Struct):
    """Side effects of applying a log entry.

    `replies` are in order. `notified_nodes` are the nodes whose gateways must be
    notified that the entry was applied. `gaps` are the nodes whose batch was rejected because the
    previous one is missing.
    """

    replies: list[AddressedReply]
    notified_nodes: set[int]
    gaps: set[int]


class StateMachine(Queue):
    """The replicated state of the queue, to which log entries are applied."""

    def apply(self, index: int, time_ms: int, data: bytes) -> Effects:
        """Apply an entry. `data` is empty for an entry that only advances log time.

        Invalid data is treated as empty. Any exception is a bug and must stop the node.
        """
        if index != self.applied_index + 1 or time_ms < self.now_ms:
            raise AssertionError(
                f"entry {index} (log time {time_ms} ms) cannot follow "
                f"entry {self.applied_index} (log time {self.now_ms} ms)"
            )
        self.replies = []
        effects = Effects(self.replies, set(), set())
        self.applied_index = index
        self.now_ms = time_ms
        if self.costs is not self._costs_since_level_2:  # the level never decreases
            self.select_costs()
        costs, kept_bytes, large_bytes = self.costs, self.kept.size_bytes, self.kept.large_bytes
        set_bytes = self.kept.result_sets.size_bytes
        self.work_limit = self.work_units + costs.carryover
        if (due_ms := self.next_due_ms()) is not None and due_ms <= time_ms:
            reservations.dispatch_remaining(self)
            fire_timers(self)
            connections.close_sessions(self)
        # Work units charged by `charge_to_batch` are already included in the limit.
        self.work_limit += costs.entry - costs.commands - costs.carryover
        if data:
            self._apply_payload(c.decode_payload(data), effects)
            if self.closing or self.clients.detaching:
                connections.close_sessions(self)
        # The transitions of groups and parents defer this work (`workflows/`).
        if self.timers.count and (timer := self.timers.min()) and timer[1] >= _PARENT:
            fire_timers(self)
        if self.workflows.unblocked:
            reservations.dispatch_unblocked(self)
        if self.tracking.link_keys.due:
            framework_results.store_result_links(self)
        if self.rules.has_budgets:
            upkeep.end_entry(self, kept_bytes, large_bytes)
        elif self.rules.enforces_limits:
            old_budget.end_entry(self, kept_bytes - set_bytes)
        if self.pushing_nodes:
            effects.notified_nodes.update(self.pushing_nodes)
            self.pushing_nodes.clear()
        counts = self.counts
        queued = counts.ready + counts.blocked + counts.delayed + counts.buried
        assert queued + counts.reserved == self.jobs.count, "each job is in one state (I17, I24)"
        return effects

    def _apply_payload(self, payload: c.Payload | None, effects: Effects) -> None:
        if type(payload) is c.Batch:
            effects.notified_nodes.add(payload.node)
            if self._apply_batch(payload):
                effects.gaps.add(payload.node)
            return
        match payload:
            case c.OpenGateway(node, incarnation):
                effects.notified_nodes.add(node)
                connections.open_gateway(self, node, incarnation)
            case c.CloseGateway(node, incarnation):
                effects.notified_nodes.add(node)
                connections.close_gateway(self, node, incarnation)
            case c.Reachability() as change:
                reachability.set_reachability(self, change)
            case c.Settings() as settings:
                self.settings, self.settings_index = settings, self.applied_index
            case c.DiskSpace() as disk:
                memory_and_disk_limits.set_disk_space(self, disk)
            case c.MemoryLimit() as limit:
                memory_and_disk_limits.set_memory_limit(self, limit)
            case c.DiskLimit() as disk_limit:
                memory_and_disk_limits.set_disk_limit(self, disk_limit)
            case c.LowMemory() | c.Evict():
                old_limits.apply_memory_entry(self, payload)
            case c.Features(level):
                upgrade_sweep.raise_level(self, level)
            case c.Tick() as tick:
                self.charge_to_batch(self.costs.command + self.costs.job)
                schedules.tick(self, tick)
            case c.Directory(node, directory_id):
                self.directories.setdefault(node, directory_id)
        idle_periods.restart(self)

    def _apply_batch(self, batch: c.Batch) -> bool:
        """Apply a batch if it is next in sequence. Return whether an earlier batch is missing."""
        node = batch.node
        gateway = self.gateways.get(node)
        if (
            gateway is None
            or not gateway.is_open
            or gateway.incarnation != batch.incarnation
            or batch.seq <= gateway.seq
        ):
            return False
        if batch.seq != gateway.seq + 1:
            return True
        gateway.seq = batch.seq
        command_count, table, replies = 0, operation_table.TRANSITIONS, self.replies
        commands: Iterable[c.Command] = batch.commands
        if len(batch.commands) >= bulk_puts.MIN_BULK_JOBS:
            commands = chain.from_iterable(self._apply_in_bulk(gateway, batch.commands))
        for command in commands:
            row = table.get(type(command))
            if row is None:
                if type(command) is c.SessionRequest:
                    command_count += 1
                    request_deduplication.apply_request(self, gateway, command)
                    continue
                if type(command) in _SESSION_COMMANDS:
                    self._apply_session_command(gateway, command)
                    continue
                if type(command) is c.SetAside:
                    command_count += 1
                    damaged_bodies.set_aside(self, gateway, command)
                    continue
            command_count += len(command.bodies) if type(command) is c.BulkPut else 1
            number = command.session
            session = gateway.sessions.get(number)
            if session is None:
                if self.closed and (node, number, gateway.incarnation) in self.closed:
                    continue
                session = connections.open_session(self, gateway, number)
            elif session.waiting:
                # Gateways hold back commands from a waiting session. A command that arrives anyway
                # ends the wait.
                reservations.end_wait(self, session)
                replies.append((node, number, r.ReserveTimedOut()))
            if row is None or self.access.is_enabled:
                reply = operation_table.apply_command(self, session, command)
            else:
                reply = row[0](self, session, command)
            if reply is not None:
                replies.append((node, number, reply))
        self.charge_to_batch(command_count * self.costs.command)
        return False

    def _apply_in_bulk(
        self, gateway: GatewayState, commands: list[c.Command]
    ) -> Iterator[Iterable[c.Command]]:
        """Apply the commands that are faster together, and yield the others, in their order."""
        for kind, similar in groupby(commands, type):
            part: list[Any] = list(similar)
            if kind is c.Put and len(part) >= bulk_puts.MIN_BULK_JOBS:
                yield bulk_puts.apply_bulk_puts(self, gateway, part)
            else:
                yield part

    def _apply_session_command(self, gateway: GatewayState, command: c.Command) -> None:
        """Open, silence, detach or close sessions."""
        number = command.session
        if isinstance(command, c.Attach | c.AttachAs):
            reply = clients.attach(self, gateway, command)
            self.replies.append((gateway.node, number, reply))
            return
        if isinstance(command, c.Liveness):
            if (client := gateway.attached.get(number)) is not None:
                subscriptions.set_liveness(self, client, command)
            return
        if isinstance(command, c.Detach):
            clients.detach(self, gateway, number, command.delivered_token, command.is_client_gone)
        elif isinstance(command, c.ReleaseSessions):
            connections.close_connections(self, gateway, releases=True)
        else:
            session = gateway.sessions.pop(number, None)
            if session is None:
                return
            if isinstance(command, c.Leave):
                session.detach_reservations()
            elif isinstance(command, c.CloseSession):
                session.delivered_token = command.delivered_token
            gateway.waiting -= session.waiting
            connections.close(self, session)
        connections.close_sessions(self)

    def next_due_ms(self) -> int | None:
        """Return the log time at which the next entry is needed, or None. It can be in the past."""
        clients = self.clients
        if self.closing or self.undispatched or clients.detaching or clients.unsettled_sets:
            return self.now_ms
        if not self.timers.count:
            return self.upkeep_due_ms
        first, due_ms = self.timers.min(), self.upkeep_due_ms
        return first[0] if first is not None and (due_ms is None or first[0] < due_ms) else due_ms

    def close_all_sessions(self) -> None:
        """Close all gateways and sessions, release their jobs, and suspend idle periods.

        This prepares the state for a new cluster. A reserved job may have started, so it expires
        like a job that has failed.
        """
        self.select_costs()
        for job in self.jobs.values():
            if job.state is JobState.RESERVED:
                records.exempt_from_tube_ttl(self, job)
        for gateway in list(self.gateways.values()):
            connections.close_gateway(self, gateway.node, gateway.incarnation)
        for session in list(self.clients.sessions.values()):
            clients.end_session(self, session)
        for closing in self.closing:
            closing.releases = True
        self.work_limit = _NO_LIMIT
        connections.close_sessions(self)
        reservations.dispatch_remaining(self)  # remove closed sessions from the queues
        framework_results.store_result_links(self)
        idle_periods.suspend(self)
        self.gateways.clear()
        self.directories.clear()
        memory_and_disk_limits.forget_limits(self)
        self.restore_limits()

    def restore_limits(self) -> None:
        """Recompute the values that are derived from a loaded state."""
        if self.rules.enforces_limits:
            memory_and_disk_limits.size_outcomes(self)
            memory_estimate.measure(self)
            module = upkeep if self.rules.has_budgets else old_budget
            self.upkeep_due_ms = module.find_next_due_ms(self)

    def clear_in_steps(self) -> Iterator[None]:
        """Clear the state incrementally after it has been replaced."""
        return clear_in_steps(self)

    def digest(self) -> str:
        """Return a hash of the whole state, for the simulator and tests.

        Nodes that have applied the same entries have the same hash (invariant I12). The hash can
        change between versions.
        """
        derived = [
            [
                [tube.urgent, tube.reserved, tube.jobs, tube.using, tube.watching],
                [tube.dead, tube.bytes, list(tube.ready), list(tube.delayed)],
                [
                    tube.blocked,
                    [*tube.groups.heads, *tube.groups.retry_heads] if tube.groups else [],
                ],
            ]
            for tube in self.tubes.values()
        ]
        waiting = sorted((gateway.node, gateway.waiting) for gateway in self.gateways.values())
        state = [list(dump(self, omit_locations=True)), list(self.timers), derived, waiting]
        if is_comparable(self):
            state.append([summarize(self)])
        return sha256(msgspec.msgpack.encode(state)).hexdigest()


#: Commands that open, silence, detach or close sessions.
_SESSION_COMMANDS = {
    *(c.Attach, c.AttachAs, c.Liveness, c.Detach),
    *(c.ReleaseSessions, c.CloseSession, c.Leave),
}


def fire_timers(queue: Queue) -> None:
    """Fire the timers that are due, up to the work limit."""
    while queue.work_units < queue.work_limit:
        timer = queue.timers.min()
        if timer is None or timer[0] > queue.now_ms:
            return
        queue.work_units += queue.costs.timer
        fire(queue, timer)


def fire(queue: Queue, timer: Timer) -> None:
    """Perform the action of a timer that is due."""
    due_ms, kind, id = timer
    if kind is Kind.DELAY:
        job = queue.jobs[cast(int, id)]
        if job_expiry.is_overdue(queue, job):
            job_expiry.ttl_expired(queue, job)
        else:
            reservations.dequeue(queue, [job])
            placement.make_ready(queue, job, JobEventKind.DELAY_EXPIRED, None)
    elif kind is Kind.TTR:
        job = queue.jobs[cast(int, id)]
        time_to_run.ttr_expired(queue, job, idle_periods.is_interrupted(queue, due_ms))
    elif kind is Kind.TIME_LIMIT:
        time_to_run.time_limit_expired(queue, queue.jobs[cast(int, id)])
    elif kind is Kind.PAUSE:
        tube_operations.resume(queue, queue.tubes[cast(str, id)])
    elif kind is Kind.CLIENT_WAIT:
        _, number, request_id = cast(tuple[int, int, int], id)
        subscriptions.reserve_timed_out(queue, number, request_id)
    elif kind is Kind.DETACHED:
        session = queue.clients.sessions[cast(int, id)]
        clients.timer_fired(queue, session, idle_periods.is_interrupted(queue, due_ms))
    elif kind is Kind.RATE:
        tube = queue.tubes[cast(str, id)]
        reservations.clear_rate_limit(queue, tube)
        reservations.dispatch(queue, tube)
    elif kind is Kind.UNUSED:
        tube_operations.lease_timed_out(queue, queue.tubes[cast(str, id)])
    elif kind is Kind.PARENT:
        parent_closing.timer_fired(queue, cast(int, id), due_ms)
    elif kind is Kind.GROUP_RULES:
        groups.update_next_group(queue, queue.tubes[cast(str, id)])
    elif kind is Kind.EXPIRE:
        job_expiry.ttl_expired(queue, queue.jobs[cast(int, id)])
    elif kind is Kind.DEAD:
        job_expiry.dead_ttl_expired(queue, queue.jobs[cast(int, id)])
    else:
        connections.wait_timed_out(queue, timer, cast(tuple[int, int, int], id))
