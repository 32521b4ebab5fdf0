"""Deliver local clients' commands to the log exactly once.

The gateway collects commands into numbered batches, and a few batches are in flight at a time. It
keeps each batch, unchanged, until this node has applied it. If a batch may have been lost, the
gateway resends it and all later batches. This happens after a leader or term change, a new
connection to the leader, a refusal, a missing batch or a timeout. The state machine ignores
duplicates. Clients receive their replies when this node applies the batch, never from the leader.

A connection that stays open loses nothing, so the timeout is only a safeguard. It usually means
that a link or a disk is slow, and it therefore grows with the size of the batches.

This module does no I/O and reads no clock: the caller passes the time and sends the batches.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from math import ceil, inf

import msgspec

from raftd.common.histogram import COUNTS, LATENCIES, Histogram
from raftd.common.limits import Limits
from raftd.common.slots import Slotted
from raftd.protocol.schema import operations
from raftd.protocol.schema.commands import (
    Batch,
    BulkPut,
    CloseSession,
    Command,
    Leave,
    OpenGateway,
    Put,
    PutMany,
    PutUnique,
    ReleaseSessions,
    SetAside,
    decode_payload,
    encode_payload,
)
from raftd.protocol.schema.levels import FEATURE_LEVEL, downgrade
from raftd.protocol.schema.replies import OutOfMemory
from raftd.protocol.wire.peer import Forward, ForwardRefused
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.work_budget import (
    ABANDON_SESSION_UNITS,
    BASE_COST_COMMANDS,
    Costs,
    WorkBudget,
)
from raftd.server.node.gateway.ordered_channel import (
    ChannelState,
    CloseCommand,
    CommandQueue,
    OrderedChannel,
    Read,
)
from raftd.server.node.gateway.session_channel import OnReply, SessionChannel

#: Delay before refused batches are resent. It doubles with each refusal until a batch is applied,
#: because each retry takes space in the log.
_MIN_RETRY_MS = 20
_MAX_RETRY_MS = 500
#: Upper bound on the resend timeout, which starts at the gateway's `timeout_ms` and doubles each
#: time it expires without a batch being applied.
_MAX_TIMEOUT_MS = 4_000
#: The timeout is extended by the time that the batches take at this rate, in bytes per millisecond.
#: Needless copies therefore use at most 0.4 Mbit/s of a link.
_RESEND_BYTES_PER_MS = 50
#: The weight of a full batch in the window of unapplied batches. The smallest batch weighs 1, so
#: that commands that trickle in do not fill the window during a slow commit, and miss the next one.
_FULL_WEIGHT = 8
_USED = ChannelState.USED  # avoids a slow enum lookup


class _UnappliedBatch(msgspec.Struct, gc=False):
    seq: int  # 0 for the OpenGateway command
    payload: bytes
    created_ms: int | None = None
    weight: int = 1


class Gateway(metaclass=Slotted):
    """Local client sessions and their unapplied commands."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        timeout_ms: int,
        reply_budget: WorkBudget,
        costs: Costs,
        limits: Limits,
        get_level: Callable[[], int] = lambda: FEATURE_LEVEL,
    ) -> None:
        """`timeout_ms` is the initial time to wait for progress before resending batches.

        `reply_budget` limits the work per loop iteration on local replies, which bypass the log.
        `costs` determines how many commands fit in a batch. `get_level` returns the cluster's
        feature level.
        """
        self.node = node
        self._costs = costs
        self._limits = limits
        self._get_level = get_level
        self._batch_units = costs.commands
        self.incarnation = incarnation
        #: Reads waiting for a read index. Each session has at most one.
        self.reads: dict[OrderedChannel, Read] = {}
        #: Number of read rounds that this process has begun.
        self.read_rounds = 0
        self.sessions: dict[int, CommandQueue] = {}
        #: Total size of the commands awaiting a reply.
        self.pending_bytes = 0
        #: While producers are rejected: a function that rejects their puts, given the session's
        #: number. The state machine would reject them too, but after they have taken log space.
        self.rejects_early: Callable[[int, object], OutOfMemory | None] | None = None
        #: Time from the creation of a batch until it is applied here, in seconds.
        self.commit_s = Histogram(LATENCIES)
        #: Number of commands in a batch.
        self.batch_commands = Histogram(COUNTS)
        #: Sessions yet to be notified that the outcome of their commands is unknown.
        self.abandoned: deque[CommandQueue] = deque()
        #: Sessions with local replies that exceeded the budget of an earlier loop iteration.
        self.deferred: OrderedDict[OrderedChannel, None] = OrderedDict()
        self._resumed: OrderedChannel | None = None  # the deferred session whose turn it is
        self._reply_budget = reply_budget
        self._timeout_ms = timeout_ms
        self._next_session = 1
        #: Callback for a graceful shutdown. Set once the node starts releasing all sessions.
        self._on_released: Callable[[], object] | None = None
        #: Whether this node is disconnecting its clients (`evacuation.py`).
        self.is_evacuating = False
        self.is_closed = False
        self._reset()
        self._open()

    def _reset(self) -> None:
        self._sessions_with_commands: OrderedDict[CommandQueue, None] = OrderedDict()
        #: The commands of this node itself, which precede those of its clients.
        self._own_commands: deque[CloseCommand | ReleaseSessions | SetAside] = deque()
        #: Commands that wait for the next batch or tick. No client waits for them, and a batch of
        #: their own would delay the delete that usually follows.
        self.postponed: list[Leave] = []
        self._unapplied: deque[_UnappliedBatch] = deque()
        self._weight = 0  # of the unapplied batches
        self._last_seq = 0
        self._attempt = 1
        self._sent = 0  # number of unapplied batches sent in this attempt
        #: The time at which refused batches are resent, or None.
        self.retry_at_ms: int | None = None
        self._retry_ms = _MIN_RETRY_MS
        self._resend_at_ms = inf  # the deadline for the next batch to be applied
        self._resend_after_ms = self._timeout_ms

    def _open(self) -> None:
        self._add(_UnappliedBatch(0, encode_payload(OpenGateway(self.node, self.incarnation))))

    def _add(self, batch: _UnappliedBatch) -> None:
        self._unapplied.append(batch)
        self._weight += batch.weight

    @property
    def pending(self) -> dict[str, int]:
        """Counts of unfinished work by name. All are 0 when no client is waiting for a reply."""
        return {
            "batches": len(self._unapplied),
            "sessions with commands": len(self._sessions_with_commands),
            "own commands": len(self._own_commands) + len(self.postponed),
            "reads": len(self.reads),
            "pending bytes of sessions": self.pending_bytes
            - sum(session.pending_bytes for session in self.sessions.values()),
        }

    def resume_sessions(self) -> None:
        """Resume deferred sessions and notify abandoned sessions, within the reply budget."""
        while self.abandoned and self._reply_budget.remaining > 0:
            self._reply_budget.spend(ABANDON_SESSION_UNITS)
            self.abandoned.popleft().abandon()
        while self.deferred and self._reply_budget.remaining > 0:
            self._resumed, _ = self.deferred.popitem(last=False)
            self._resumed.resume()
        self._resumed = None

    def try_consume_reply_budget(self, session: OrderedChannel, units: int) -> bool:
        """Charge a local reply for `session` to this iteration's budget.

        Return False and defer the session if the budget is exhausted or other sessions are
        deferred. They take turns with one reply each, however many requests they have pipelined.
        """
        has_turn, self._resumed = session is self._resumed or not self.deferred, None
        if self._reply_budget.remaining <= 0 or not has_turn:
            self.deferred[session] = None
            return False
        self._reply_budget.spend(units)
        return True

    @property
    def is_full(self) -> bool:
        """Whether the commands that await a reply leave no room for puts."""
        return self.pending_bytes >= self._limits.gateway_bytes

    def find_rejection(self, command: Command) -> OutOfMemory | None:
        """Return the reply to `command` if it is a put for which memory or disk space is lacking.

        A put with an idempotency key is rejected only if the gateway is full: it may be a retry of
        a put that already succeeded. Only the state machine can determine that.
        """
        if self.rejects_early is None and self.pending_bytes < self._limits.gateway_bytes:
            return None
        put = getattr(command, "what", command)
        if not isinstance(put, Put | BulkPut | PutMany | PutUnique | operations.Put):
            return None
        if self.rejects_early is None or self.is_full:
            return OutOfMemory("gateway")
        has_key = not isinstance(put, Put | BulkPut) and bool(put.key)
        return None if has_key else self.rejects_early(command.session, put)

    # -- sessions -----------------------------------------------------------------------------

    def open_session(self, on_lost: Callable[[], None]) -> OrderedChannel:
        """Open a session for a client connection.

        `on_lost` is called if the outcome of a command is unknown. It must close the connection.
        """
        session = OrderedChannel(self, self._next_session, on_lost)
        self._next_session += 1
        self.sessions[session.number] = session
        return session

    def open_client_session(self, on_lost: Callable[[], None], on_reply: OnReply) -> SessionChannel:
        """Open a session for a connection that attaches to a replicated client session.

        `on_lost` is as in `open_session`. `on_reply` is called with each reply.
        """
        session = SessionChannel(self, self._next_session, on_lost, on_reply)
        self._next_session += 1
        self.sessions[session.number] = session
        return session

    def enqueue(self, session: CommandQueue) -> None:
        """Include the session's queued commands in upcoming batches."""
        if self._on_released is not None:
            # The node is stopping, and no reply would arrive in time.
            return
        # Ignore sessions that are about to be abandoned.
        if session.number in self.sessions:
            self._sessions_with_commands[session] = None

    @property
    def is_stopping(self) -> bool:
        """Whether `release_sessions` has been called."""
        return self._on_released is not None

    def release_sessions(self, on_released: Callable[[], object]) -> None:
        """Release all connections' jobs for a graceful shutdown, and stop sending commands.

        Sessions that are leaving keep their jobs. `on_released` is called when the release has been
        applied.
        """
        self._on_released = on_released
        self._sessions_with_commands.clear()
        for session in list(self.sessions.values()):
            if isinstance(session, OrderedChannel) and session.is_leaving:
                session.leave()
        self.submit_postponed()
        self._own_commands.append(ReleaseSessions(0))

    def forget(self, session: CommandQueue, close_command: CloseCommand | None) -> None:
        """Remove a closed session.

        `close_command` is required if any of the session's commands have been batched. It is always
        delivered, because the replicated state keeps the session until then.
        """
        self.sessions.pop(session.number, None)
        self._sessions_with_commands.pop(session, None)
        if isinstance(session, OrderedChannel):
            self.deferred.pop(session, None)
            self.reads.pop(session, None)
        if type(close_command) is Leave:
            self.postponed.append(close_command)
        elif close_command is not None:
            self._own_commands.append(close_command)

    def submit_postponed(self) -> None:
        self._own_commands += self.postponed
        self.postponed.clear()

    def submit_own(self, command: CloseCommand | SetAside) -> None:
        """Submit a command that has no reply, even if its session closes."""
        self._own_commands.append(command)

    def request_entry(self) -> None:
        """Submit a command without effect, so that the log gets another entry."""
        self.submit_own(CloseSession(0))

    # -- sending batches ----------------------------------------------------------------------

    def has_work(self, now_ms: int) -> bool:
        """Return whether `collect` would return any batches now."""
        if self.is_closed:
            return False
        if self.retry_at_ms is not None:
            return now_ms >= self.retry_at_ms
        if self._sent < len(self._unapplied):
            return True
        if now_ms >= self._resend_at_ms and self._is_overdue(now_ms):  # avoids a frequent call
            return True
        if self._sessions_with_commands or self._own_commands:
            return self._has_room
        return False

    def _is_overdue(self, now_ms: int) -> bool:
        """Return whether the unapplied batches have taken too long, even for a slow link."""
        if now_ms < self._resend_at_ms:
            return False
        size_bytes = sum(len(batch.payload) for batch in self._unapplied)
        return now_ms >= self._resend_at_ms + size_bytes // _RESEND_BYTES_PER_MS

    @property
    def _has_room(self) -> bool:
        # A lagging node may never apply its batches, but closed sessions must stop receiving jobs.
        if self.is_evacuating and self._own_commands:
            return True
        return self._weight < self._limits.gateway_in_flight * _FULL_WEIGHT

    def collect(self, now_ms: int) -> list[Forward]:
        """Return the batches to send to the leader now. The leader must be known."""
        if not self.has_work(now_ms):
            return []
        if self.retry_at_ms is not None:
            self.resend()
        if self._is_overdue(now_ms):
            self._resend_after_ms = min(2 * self._resend_after_ms, _MAX_TIMEOUT_MS)
            self._resend_at_ms = now_ms + self._resend_after_ms
            self.resend()
        while (self._sessions_with_commands or self._own_commands) and self._has_room:
            self._make_batch(now_ms)
        unsent = islice(self._unapplied, self._sent, None)
        self._sent = len(self._unapplied)
        if self._unapplied and self._resend_at_ms == inf:
            self._resend_at_ms = now_ms + self._resend_after_ms
        return [Forward(self.incarnation, self._attempt, batch.payload) for batch in unsent]

    def _make_batch(self, now_ms: int) -> None:
        """Fill a batch with queued commands, one session at a time."""
        commands: list[Command] = []
        costs, max_units, max_bytes = self._costs, self._batch_units, self._limits.batch_bytes
        size_bytes = units = 0
        if self.postponed:
            self.submit_postponed()
        while self._own_commands and units < max_units:
            commands.append(self._own_commands.popleft())
            units += costs.command
        is_full = False
        while self._sessions_with_commands and not is_full:
            session = next(iter(self._sessions_with_commands))
            queued = session.queued
            is_served = False
            while queued:
                command, command_bytes = queued[0]
                units += (
                    costs.command
                    if type(command) in BASE_COST_COMMANDS
                    else costs.command_cost(command, session.watched)
                )
                if commands and (size_bytes + command_bytes > max_bytes or units > max_units):
                    is_full = True
                    break
                size_bytes += command_bytes
                commands.append(command)
                queued.popleft()
                is_served = True
            if is_served and session.state is _USED:
                session.batched()
            if not queued:
                del self._sessions_with_commands[session]
            elif is_served:
                # The next batch starts with a session that has not been served yet.
                self._sessions_with_commands.move_to_end(session)
        self._last_seq += 1
        self.batch_commands.observe(len(commands))
        if (level := self._get_level()) < FEATURE_LEVEL:
            commands = downgrade(commands, level)
        payload = encode_payload(Batch(self.node, self.incarnation, self._last_seq, commands))
        fraction = 1 if is_full else min(1, max(size_bytes / max_bytes, units / max_units))
        self._add(_UnappliedBatch(self._last_seq, payload, now_ms, ceil(fraction * _FULL_WEIGHT)))

    def leader_changed(self) -> None:
        """Send all unapplied batches to the new leader immediately."""
        self._retry_ms = _MIN_RETRY_MS
        self.resend()

    def resend(self) -> None:
        """Resend all unapplied batches in order."""
        self.retry_at_ms = None
        self._attempt += 1
        self._sent = 0

    def batch_refused(self, refusal: ForwardRefused, now_ms: int) -> None:
        """Schedule a retry after the leader refuses a batch, and hence all later batches."""
        is_current = refusal.incarnation == self.incarnation and refusal.attempt == self._attempt
        if is_current and self.retry_at_ms is None:
            self.retry_at_ms = now_ms + self._retry_ms
            self._retry_ms = min(2 * self._retry_ms, _MAX_RETRY_MS)

    # -- applied entries ----------------------------------------------------------------------

    def applied(self, machine: StateMachine, now_ms: int) -> None:
        """Remove the batches that this node has applied.

        If the cluster has closed this gateway, set `is_closed` and abandon all sessions. The caller
        must then call `reopen`.
        """
        replicated = machine.gateways.get(self.node)
        if replicated is None or replicated.incarnation < self.incarnation:
            return
        if replicated.incarnation > self.incarnation or not replicated.is_open:
            if not self.is_closed:
                self.close()
            return
        while self._unapplied and self._unapplied[0].seq <= replicated.seq:
            batch = self._unapplied.popleft()
            self._weight -= batch.weight
            if batch.created_ms is not None:
                self.commit_s.observe((now_ms - batch.created_ms) / 1000)
            if self._sent:
                self._sent -= 1
            self._resend_at_ms = now_ms + self._timeout_ms if self._unapplied else inf
            self._resend_after_ms = self._timeout_ms
            self._retry_ms = _MIN_RETRY_MS
        if self._on_released is not None and not (self._own_commands or self._unapplied):
            # All replies have been delivered, and the state no longer contains the sessions.
            self.sessions = {}
            self._on_released()

    def snapshot_installed(self, machine: StateMachine, now_ms: int) -> None:
        """Abandon the sessions whose replies were lost because of a snapshot.

        The snapshot includes commands that this node did not apply itself, so their results are
        unknown. A session that is merely blocked in a reserve keeps waiting.
        """
        self.applied(machine, now_ms)
        replicated = machine.gateways.get(self.node)
        if self.is_closed or replicated is None or replicated.incarnation != self.incarnation:
            # The state contains no sessions from this incarnation.
            return
        unapplied: Counter[int] = Counter()
        for batch in self._unapplied:
            payload = decode_payload(batch.payload)
            assert isinstance(payload, Batch)
            unapplied.update(command.session for command in payload.commands)
        for session in list(self.sessions.values()):
            replicated_session = replicated.sessions.get(session.number)
            if session.has_lost_replies(
                unapplied[session.number],
                replicated_session is not None and replicated_session.waiting,
            ):
                self.abandon(session)
        self.resend()

    def abandon(self, session: CommandQueue) -> None:
        """Close a session whose replies cannot be delivered, and then its connection."""
        if session.number in self.sessions:
            is_replicated = session.state is ChannelState.REPLICATED
            self.forget(session, session.close_command if is_replicated else None)
            self.abandoned.append(session)

    def await_read_index(self, reads: Iterable[Read]) -> None:
        """Queue reads to wait for a read index. Reads from closed sessions are dropped."""
        self.reads.update(
            (read.session, read) for read in reads if read.session.number in self.sessions
        )

    def abandon_waiting(self) -> None:
        """Abandon the sessions that have new commands or reads."""
        for session in [*self._sessions_with_commands, *self.reads]:
            self.abandon(session)

    def close(self) -> None:
        """Abandon all sessions and their batches. The caller must then call `reopen`."""
        self.is_closed = True
        self.abandoned.extend(self.sessions.values())
        self.sessions = {}
        self.reads = {}
        self._reset()

    def reopen(self, incarnation: int) -> None:
        """Reopen the gateway as `incarnation`, which must already be on disk.

        Sessions opened while the gateway was closed are preserved.
        """
        assert self.is_closed, "an open gateway keeps its incarnation"
        assert incarnation > self.incarnation, "batch numbers restart in a new incarnation (I15)"
        self.incarnation = incarnation
        self.is_closed = False
        self._open()
