"""Sessions, which connect clients to the gateway and preserve the order of commands and replies."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from raftd.common.limits import MAX_WATCHED_TUBES
from raftd.protocol.schema import operations
from raftd.protocol.schema.commands import (
    BulkPut,
    CloseSession,
    Command,
    Detach,
    Leave,
    Perform,
    Put,
    PutMany,
    Reserve,
    ReserveJob,
    SessionRequest,
    Touch,
    Watch,
    encode_payload,
)
from raftd.protocol.schema.replies import (
    Jobs,
    NotFound,
    OutOfMemory,
    Reply,
    Reserved,
    ReserveTimedOut,
    Watching,
)
from raftd.protocol.schema.users import Login
from raftd.server.jobs.capacity.sizes import header_bytes, text_bytes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.queries import Query
from raftd.server.jobs.work_budget import (
    BASE_COST_COMMANDS,
    LINE_UNITS,
    READ_ITEM_UNITS,
    READ_UNITS,
    SCANNED_UNITS,
)
from raftd.server.node.gateway.deliveries import Deliveries

#: Called with a reply or the result of a read, and the log index it belongs to.
Done = Callable[[object, int], None]


_NO_JOB = 0  # no job has this id, so a command for it has no effect
#: Memory overhead per command, excluding the job body.
_COMMAND_BYTES = 64
#: Memory used per job id in a request.
_JOB_REFERENCE_BYTES = 16
_WITHOUT_DATA = BASE_COST_COMMANDS - {Put} | {Reserve, operations.Flow}
_PREPARED_COMMANDS = frozenset({Reserve, ReserveJob, Perform, Watch})


def count_put_bytes(put: operations.Put) -> int:
    """Estimate the size of the bodies and of the texts in the options of a put, in bytes.

    Memory limits and quotas are replicated, so `raftd/server/jobs/capacity` has its own rules for
    them.
    """
    size_bytes = len(put.key) + len(put.group)
    for job in put.jobs:
        size_bytes += len(job.body)
    if put.headers:
        size_bytes += header_bytes(put.headers)
    if put.traits:
        size_bytes += sum(map(len, put.traits))
    if put.copy_to:
        size_bytes += sum(map(len, put.copy_to))
    if put.unique is not None:
        size_bytes += text_bytes(put.unique.key)
    if put.link_keys is not None:
        size_bytes += len(put.link_keys.tube) + sum(map(text_bytes, put.link_keys.all_keys))
    return size_bytes


def size_of(command: Command) -> int:
    """Estimate the memory that a command uses, in bytes."""
    operation = (
        command.what if type(command) is SessionRequest or type(command) is Perform else command
    )
    if type(operation) is Put:
        return _COMMAND_BYTES + len(operation.body)
    if type(operation) in _WITHOUT_DATA:
        return _COMMAND_BYTES
    if type(operation) is operations.Put:
        return _COMMAND_BYTES * (1 + len(operation.jobs)) + count_put_bytes(operation)
    if type(operation) is operations.Delete and not (operation.reports or operation.read_signals):
        size = sum(map(len, operation.results)) if operation.results else len(operation.result)
        return _COMMAND_BYTES + _JOB_REFERENCE_BYTES * len(operation.jobs) + size
    if type(operation) is BulkPut:
        return _COMMAND_BYTES * len(operation.bodies) + sum(map(len, operation.bodies))
    if type(operation) is PutMany:
        body_bytes = operations.total_body_bytes(operation.jobs)
        return _COMMAND_BYTES * (1 + len(operation.jobs)) + body_bytes
    jobs = len(operation.jobs) if isinstance(operation, operations.JobsOperation) else 0
    # Other commands can carry data too: a job, a result or a list of changes.
    return max(_COMMAND_BYTES + _JOB_REFERENCE_BYTES * jobs, len(encode_payload(operation)))


def to_repeated[Request: (Reserve, operations.Reserve)](reserve: Request) -> Request:
    """Return a reserve for a second attempt. It waits only if it has no timeout to exceed."""
    return replace(reserve, timeout_ms=0) if reserve.timeout_ms else reserve


def scan_nothing(machine: StateMachine) -> int:
    """Return 0, for queries that scan only the items they return."""
    return 0


class Read(NamedTuple):
    """A linearizable read issued by a session.

    `count_scanned` returns the number of items that the query scans in addition to those in its
    result. `earlier_rounds` is the number of read rounds that began before the read arrived.
    """

    session: OrderedChannel
    query: Query
    done: Done
    count_scanned: Callable[[StateMachine], int]
    earlier_rounds: int

    def count_units(self, machine: StateMachine, result: object) -> int:
        """Return the cost of the read, in work units."""
        items = len(result) if isinstance(result, list) else 0
        return READ_UNITS + items * READ_ITEM_UNITS + self.count_scanned(machine) * SCANNED_UNITS


#: A connection's final command.
CloseCommand = CloseSession | Leave | Detach


class SessionOwner(Protocol):
    """The part of `Gateway` that sessions use."""

    #: Total size of the commands awaiting a reply.
    pending_bytes: int
    #: Number of read rounds that this process has begun.
    read_rounds: int

    @property
    def sessions(self) -> Mapping[int, object]: ...

    def find_rejection(self, command: Command) -> OutOfMemory | None: ...

    def try_consume_reply_budget(self, session: OrderedChannel, units: int) -> bool: ...

    def enqueue(self, session: CommandQueue) -> None: ...

    def forget(self, session: CommandQueue, close_command: CloseCommand | None) -> None: ...

    def await_read_index(self, reads: Iterable[Read]) -> None: ...


class _Request(NamedTuple):
    """A request that has not started yet."""

    start: Callable[..., None]
    argument: Any
    done: Done


class ChannelState(Enum):
    """State of a session."""

    NEW = auto()  # the client has sent no command
    USED = auto()  # a command is waiting to be batched
    REPLICATED = auto()  # a command was batched, so the session may exist in the replicated state
    CLOSED = auto()


_TRANSITIONS = {
    ChannelState.NEW: (ChannelState.USED, ChannelState.CLOSED),
    ChannelState.USED: (ChannelState.REPLICATED, ChannelState.CLOSED),
    ChannelState.REPLICATED: (ChannelState.CLOSED,),
    ChannelState.CLOSED: (),
}
NEW, CLOSED = ChannelState.NEW, ChannelState.CLOSED  # looking up an enum member is slow


class CommandQueue(ABC):
    """A connection's commands waiting to be batched."""

    def __init__(self, gateway: SessionOwner, number: int, on_lost: Callable[[], None]) -> None:
        self.number = number
        #: Called if the outcome of a command is unknown. It must close the connection.
        self.on_lost = on_lost
        #: Commands waiting to be batched, with their `size_of`.
        self.queued: deque[tuple[Command, int]] = deque()
        self.state = ChannelState.NEW
        #: The user's credentials. The state machine checks permissions for each command.
        self.login: Login | None = None
        #: Upper bound on the number of watched tubes.
        self.watched = 1
        self.deliveries = Deliveries()
        self._gateway = gateway
        #: Total size of the commands awaiting a reply.
        self.pending_bytes = 0

    @property
    @abstractmethod
    def close_command(self) -> CloseCommand:
        """The command that is submitted to the log when the connection closes."""

    @abstractmethod
    def reply_received(self, reply: Reply, index: int) -> None:
        """Process a reply from the state machine."""

    @abstractmethod
    def repeat_reserve(self, reply: Reply) -> Reply | None:
        """Submit the reserve again whose `reply` has lost all its jobs, and return None.

        If that is not possible, return the reply to process instead.
        """

    @abstractmethod
    def has_lost_replies(self, unapplied: int, is_waiting: bool) -> bool:
        """Return whether replies have been lost because a snapshot replaced the state.

        `unapplied` is the number of commands in batches that the snapshot does not include.
        `is_waiting` indicates whether a reserve is blocked in the replicated state.
        """

    def batched(self) -> None:
        """Record that this session's first command has been batched."""
        self._advance(ChannelState.REPLICATED)

    def abandon(self) -> None:
        """Drop the session and call `on_lost` when replies can no longer arrive.

        Either the gateway was closed, or this node installed a snapshot that already includes the
        pending commands.
        """
        if self.state is not ChannelState.CLOSED:
            on_lost = self.on_lost
            self._drop()
            on_lost()

    def close(self) -> None:
        """Discard the commands that are not in a batch yet, and submit `close_command`."""
        self._end(self.close_command)

    def _end(self, close_command: CloseCommand) -> None:
        if self.state is not ChannelState.CLOSED:
            is_replicated = self.state is ChannelState.REPLICATED
            self._drop()
            self._gateway.forget(self, close_command if is_replicated else None)

    def _drop(self) -> None:
        self._advance(ChannelState.CLOSED)
        # Break the reference cycle with the owner (`listeners/runtime/garbage_collector.py`).
        self.on_lost = lambda: None
        self.queued.clear()
        self._count_bytes(-self.pending_bytes)

    def _advance(self, state: ChannelState) -> None:
        assert state in _TRANSITIONS[self.state], (
            f"invalid session state transition from {self.state} to {state}"
        )
        self.state = state

    def _count_bytes(self, size: int) -> None:
        self.pending_bytes += size
        self._gateway.pending_bytes += size


class OrderedChannel(CommandQueue):
    """A client connection that processes requests and replies in order.

    A read starts when all earlier commands have been applied here. Later commands wait until the
    read is complete, and all requests wait behind a blocking reserve.

                  submit         batched                close, leave, abandon
            NEW ──────────▶ USED ──────────▶ REPLICATED     (from each state)     ──────────▶ CLOSED

    In addition, requests wait while the session is blocked (by a read or a blocking reserve) or
    paused (the client is not reading replies). After `stop_waiting`, reserves never block.
    """

    def __init__(self, gateway: SessionOwner, number: int, on_lost: Callable[[], None]) -> None:
        super().__init__(gateway, number, on_lost)
        #: The callback and size of each command in the gateway or the log, and the command itself
        #: if it reserves jobs.
        self._awaiting_reply: deque[tuple[Done, int, Reserve | ReserveJob | Perform | None]] = (
            deque()
        )
        #: Requests that have not started.
        self._requests: deque[_Request] = deque()
        #: Whether a read or a blocking reserve is holding up later requests.
        self._is_blocked = False
        self._is_input_closed = False
        self._is_paused = False
        #: The gateway's `read_rounds` when input last arrived, if the connection buffers its input.
        self.rounds_before_input: int | None = None
        #: Whether the client may have its jobs already, so that `leave` is expected.
        self.is_leaving = False

    def submit(self, command: Command, done: Done) -> None:
        """Submit a command to the log. `done` receives its reply.

        Do nothing if the session is closed.
        """
        if self.state is CLOSED:
            return
        if rejection := self._gateway.find_rejection(command):
            self.local(lambda: rejection, done)
            return
        if self.state is NEW:
            self._advance(ChannelState.USED)
        size = size_of(command)
        self._count_bytes(size)
        if self._requests or self._is_blocked or self._is_paused:
            self._requests.append(_Request(OrderedChannel._start_command, (command, size), done))
        else:
            self._start_command((command, size), done)

    def read(
        self, query: Query, done: Done, count_scanned: Callable[[StateMachine], int] = scan_nothing
    ) -> None:
        """Run a linearizable query. `done` receives its result. `count_scanned` is as in `Read`."""
        if (earlier_rounds := self.rounds_before_input) is None:
            earlier_rounds = self._gateway.read_rounds
        read = Read(self, query, done, count_scanned, earlier_rounds)
        self._queue_request(_Request(OrderedChannel._start_read, read, done))

    def local(self, make_reply: Callable[[], object], done: Done, units: int = LINE_UNITS) -> None:
        """Call `make_reply` after all earlier requests. `done` receives its result.

        `units` is the cost charged to the gateway's reply budget.
        """
        self._queue_request(_Request(OrderedChannel._start_local, (make_reply, units), done))

    def register(self) -> None:
        """Register the session in the cluster before its first read."""
        if self.state is ChannelState.NEW:
            self.submit(Touch(self.number, _NO_JOB), lambda reply, index: None)

    def stop_waiting(self) -> None:
        """Time out current and future reserves after the client half-closes the connection."""
        if self._is_input_closed or self.state is ChannelState.CLOSED:
            return
        self._is_input_closed = True
        if self._is_blocked and self._awaiting_reply:
            # Any command ends the wait. The reply to the touch is discarded.
            self._count_bytes(_COMMAND_BYTES)
            touch = Touch(self.number, _NO_JOB)
            self._start_command((touch, _COMMAND_BYTES), lambda reply, index: None)

    def leave(self) -> None:
        """Close the session but keep its reservations until their time to run expires.

        Clients can still act on the jobs by supplying the reservation tokens.
        """
        self._end(Leave(self.number))

    def _drop(self) -> None:
        super()._drop()
        self._requests.clear()
        self._awaiting_reply.clear()

    def _queue_request(self, request: _Request) -> None:
        if self.state is not ChannelState.CLOSED:
            self._requests.append(request)
            self._start_requests()

    @property
    def is_blocked(self) -> bool:
        """Whether a read or a blocking reserve is in progress."""
        return self._is_blocked

    @property
    def unanswered(self) -> int:
        """The number of commands in the gateway or the log that are awaiting a reply."""
        return len(self._awaiting_reply)

    @property
    def close_command(self) -> CloseSession:
        """The command that closes the session and releases its jobs."""
        return CloseSession(self.number, self.deliveries.token)

    def has_lost_replies(self, unapplied: int, is_waiting: bool) -> bool:
        """Return whether any command except a waiting reserve has lost its reply."""
        missed = len(self._awaiting_reply) - len(self.queued) - unapplied
        return missed > 1 or (missed == 1 and not is_waiting)

    def pause(self, is_paused: bool) -> None:
        """Pause request processing while the client is not reading replies, or resume it."""
        self._is_paused = is_paused
        self._start_requests()

    def resume(self) -> None:
        """Resume after `try_consume_reply_budget` returned False."""
        self._start_requests()

    def _start_requests(self) -> None:
        while self._requests and not self._is_blocked and not self._is_paused:
            start, argument, done = self._requests[0]
            if self._awaiting_reply and start is not OrderedChannel._start_command:
                # Earlier replies must be sent first. Each one calls this method again.
                return
            if start is OrderedChannel._start_local and not self._gateway.try_consume_reply_budget(
                self, argument[1]
            ):
                return
            self._requests.popleft()
            start(self, argument, done)

    def _start_command(self, argument: tuple[Command, int], done: Done) -> None:
        """Queue a command for the next batch, ahead of any requests that have not started."""
        command, size = argument
        reserve = self._prepare(command) if type(command) in _PREPARED_COMMANDS else None
        self._awaiting_reply.append((done, size, reserve))
        self.queued.append((reserve or command, size))
        self._gateway.enqueue(self)

    def _prepare(self, command: Command) -> Reserve | ReserveJob | Perform | None:
        """Record the effect of a command on this channel. If it reserves jobs, return it."""
        if type(command) is Reserve:
            if self._is_input_closed:
                return Reserve(self.number, 0)
            self._is_blocked |= command.timeout_ms != 0
            return command
        if type(command) is Perform and type(command.what) is operations.Reserve:
            assert not self._is_input_closed, "only the line protocol supports a half-close"
            self._is_blocked = command.what.timeout_ms != 0
            self.watched = max(self.watched, len(command.what.tubes))
            return command
        if type(command) is Watch:
            self.watched = min(self.watched + 1, MAX_WATCHED_TUBES)
        return command if type(command) is ReserveJob else None

    def repeat_reserve(self, reply: Reply) -> Reply | None:
        """Repeat the oldest pending command, unless later commands would overtake it."""
        done, size, reserve = self._awaiting_reply[0]
        if type(reserve) is ReserveJob:
            return NotFound()
        if len(self._awaiting_reply) > 1:
            return ReserveTimedOut() if type(reply) is Reserved else reply
        self._awaiting_reply.clear()
        if type(reserve) is Perform and type(reserve.what) is operations.Reserve:
            self._start_command((Perform(self.number, to_repeated(reserve.what)), size), done)
        else:
            assert type(reserve) is Reserve, "only a reserve receives jobs"
            self._start_command((to_repeated(reserve), size), done)
        return None

    def _start_read(self, read: Read, done: Done) -> None:
        self._is_blocked = True
        self._gateway.await_read_index([read])

    def _start_local(self, argument: tuple[Callable[[], object], int], done: Done) -> None:
        done(argument[0](), 0)

    def reply_received(self, reply: Reply, index: int) -> None:
        """Process the reply to the oldest pending command."""
        done, size, reserve = self._awaiting_reply.popleft()
        if reserve is not None:
            if type(reply) is Reserved:
                self.deliveries.add(reply.token)
            elif type(reply) is Jobs and reply.jobs:
                self.deliveries.add(reply.jobs[-1].token)
        self._count_bytes(-size)
        self._is_blocked = self._is_blocked and bool(self._awaiting_reply)
        if type(reply) is Watching and not self._awaiting_reply:
            self.watched = reply.count
        done(reply, index)
        if self._requests:
            self._start_requests()

    def read_completed(self, read: Read, result: object, index: int) -> None:
        """Deliver the result of a read, unless the session or its gateway is closed."""
        if self.state is ChannelState.CLOSED or self.number not in self._gateway.sessions:
            return
        self._is_blocked = False
        read.done(result, index)
        self._start_requests()
