"""Simulated line protocol clients that use the production gateway.

They send pipelined requests, disconnect at any time, and reconnect to other nodes.
`sim/checks/recorded_calls.py` checks their requests and replies.
"""

from collections.abc import Callable
from typing import Any, Protocol
from zlib import crc32

import msgspec
from msgspec.structs import replace

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.lab.sim.checks import Checks, Violation
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.lab.sim.clients.users import Users
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.plan import SimOptions
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.server.jobs import queries
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.work_budget import LONG_REPLY_UNITS
from raftd.server.node.gateway.ordered_channel import Done, OrderedChannel

_DELAYS_MS = (1, 200, 1_000, 3_000)
_TTRS_MS = (1, 1_500, 4_000, 60_000)
_WAITS_MS = (0, 0, 300, 1_000, 3_000)
PUT_BACK_BODY = b"put back"


_QUERIES: dict[str, Callable[..., queries.Query]] = {
    "peek": queries.peek,
    "stats-job": queries.stats_job,
    "stats-tube": queries.stats_tube,
    "peek-ready": lambda: queries.peek_ready,
    "peek-delayed": lambda: queries.peek_delayed,
    "peek-buried": lambda: queries.peek_buried,
    "list-tubes": lambda: queries.list_tubes,
    "list-tubes-watched": lambda: queries.list_tubes_watched,
    "list-tube-used": lambda: queries.list_tube_used,
    "list-topics": lambda: queries.list_topics,
}


def _flood(session: OrderedChannel) -> None:
    """Submit many requests that the node handles locally."""
    for _ in range(40):
        session.local(lambda: None, lambda result, index: None, LONG_REPLY_UNITS)


def _to_lists(struct: object) -> Any:
    """Convert a command or reply to the model's format."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(struct))


def _convert_result(checks: Checks, result: object) -> Any:
    """Convert a read result to the model's format. A damaged body counts as its true content."""
    if isinstance(result, Job):
        return checks.find_body(result.body)
    return (
        [list(row) if isinstance(row, tuple) else row for row in result]
        if isinstance(result, list)
        else result
    )


class ClientWorld(Protocol):
    """The part of a simulation that clients use."""

    options: SimOptions
    checks: Checks
    users: Users | None

    def choose_process(self, number: int) -> Process | None:
        """Return a process that accepts connections, selected by `number`, or None."""

    def process_at(self, node: int) -> Process | None:
        """Return a node's process if it accepts connections, or None."""

    def record_event(self, event: str, *numbers: int, detail: str = "") -> None: ...

    def now_us(self) -> int: ...


class SimClient:
    """A simulated client.

    All its choices are derived from the four random `Event.numbers`. They select the node, the
    target (a tube or job), a variant of the request, and details such as delays.
    """

    def __init__(
        self,
        world: ClientWorld,
        number: int,
        pipeline: int,
        tubes: int,
        jobs: list[int],
        fixed_node: int = 0,
    ) -> None:
        """`jobs` is the list of known job IDs, shared by all clients.

        With `fixed_node`, the client connects only to that node.
        """
        self._fixed_node = fixed_node
        #: Whether the client reserves with the operation and never half-closes, like HTTP.
        self.uses_operations = False
        self.calls: list[RecordedCall] = []
        #: Unanswered requests on the current connection, in order.
        self.pending: list[RecordedCall] = []
        #: Called after each reply.
        self.on_reply: Callable[[], object] = lambda: None
        self._connection: _Connection | None = None
        self._world = world
        self._number = number
        self._pipeline = pipeline
        self._tubes = tubes
        self._known_jobs = jobs
        self._reservations: list[tuple[int, int]] = []  # job and token
        self._request_count = 0
        self._connections = 0
        self._is_input_closed = False

    @property
    def process(self) -> Process | None:
        """The process to which the client is connected."""
        return self._connection.process if self._connection is not None else None

    def do(self, verb: str, numbers: tuple[int, ...]) -> None:
        """Execute a planned event: send a request, or close the connection."""
        if verb == "disconnect" or (verb == "half close" and self.uses_operations):
            self.disconnect()
            return
        if verb == "leave":
            self.leave()
            return
        if verb == "half close":
            self.half_close()
            return
        if self._is_input_closed:
            if self.pending:
                return
            self.disconnect()  # the client has received all replies
        connection = self._connect(numbers[0])
        if connection is None or len(self.pending) >= self._pipeline:
            return
        users = self._world.users
        if users is not None and not connection.is_logged_in:
            connection.is_logged_in = True
            login = users.choose_login(self._number)
            self._submit(connection, c.LogIn(connection.session.number, login))
        if verb == "peek":
            self._read(connection, ["peek", self._choose_job(numbers[1])])
        elif verb == "read":
            self._read(connection, self._choose_query(numbers))
        elif verb == "flood":
            connection.send_request(_flood)
        elif verb == "reserve" and self.uses_operations:
            self._submit(connection, c.Perform(connection.session.number, self._reserve(numbers)))
        elif verb == "put" and numbers[3] % 5 == 4:
            self._submit_bulk(connection, numbers)
        elif verb == "expensive":
            for command in self._expensive_commands(connection.session.number, numbers):
                self._submit(connection, command)
        else:
            self._submit(connection, self._build_command(verb, connection.session.number, numbers))

    def change_users(self, numbers: tuple[int, ...]) -> None:
        """Log in as an operator, and change users, rights, quotas or credentials."""
        users, connection = self._world.users, self._connect(numbers[0])
        assert users is not None
        if connection is not None and len(self.pending) < self._pipeline:
            session, changes = connection.session.number, users.choose_changes(numbers[1])
            self._submit(connection, c.LogIn(session, users.choose_operator_login()))
            self._submit(connection, c.ChangeAccess(session, changes, users.methods))

    def put(self, variant: int = 0) -> None:
        """Put a job with a long time to run. `variant` selects its priority and size."""
        self.do("put", (0, 0, variant, 3))

    def peek_newest(self) -> None:
        """Peek at the job whose put was acknowledged most recently."""
        self.do("peek", (0, 0, 0, 0))

    def disconnect(self) -> None:
        """Close the connection, leaving pending requests unanswered."""
        connection = self._connection
        self.connection_lost()
        if connection is not None:
            connection.process.call_soon(connection.close)

    def leave(self) -> None:
        """Close the connection, but keep its reservations."""
        connection, reservations = self._connection, list(self._reservations)
        self.connection_lost()
        self._reservations += reservations
        if connection is not None:
            connection.process.call_soon(connection.leave)

    def half_close(self) -> None:
        """Half-close the connection. The client can still receive replies."""
        if self._connection is not None and not self._is_input_closed:
            self._is_input_closed = True
            for call in self.pending:
                call.stopped_waiting = True
            self._connection.send_request(lambda session: session.stop_waiting())

    def connection_lost(self) -> None:
        """Reset the connection state."""
        self._is_input_closed = False
        self.pending.clear()
        self._reservations.clear()
        self._connection = None

    def _connect(self, number: int) -> _Connection | None:
        """Return the open connection or a new one, or None if no node accepts connections.

        A suspended process accepts no new connections, but receives requests on open connections
        when it resumes.
        """
        if self._connection is None:
            process = (
                self._world.process_at(self._fixed_node)
                if self._fixed_node
                else self._world.choose_process(number)
            )
            if process is not None:
                self._connections += 1
                connection = self._connection = _Connection(
                    process, self._number * 1_000_000 + self._connections
                )
                connection.session = process.node.open_session(lambda: self._lost(connection))
        return self._connection

    def _lost(self, connection: _Connection) -> None:
        """Handle a connection that the node has closed."""
        connection.is_closed = True
        if self._connection is connection:
            self.connection_lost()

    # -- requests -----------------------------------------------------------------------------

    def _choose_job(self, number: int) -> int:
        return (
            self._known_jobs[-1 - number % min(len(self._known_jobs), 30)]
            if self._known_jobs
            else 1
        )

    def _build_command(self, verb: str, session: int, numbers: tuple[int, ...]) -> c.Command:
        _, target, variant, detail = numbers
        tube = f"tube{target % self._tubes}"
        job, token = (
            self._reservations[target % len(self._reservations)]
            if self._reservations and variant % 4
            else (self._choose_job(target), 0)
        )
        token = token if detail % 2 else 0
        match verb:
            case "put":
                return self._put(session, numbers, 0)
            case "put delayed":
                return self._put(session, numbers, _DELAYS_MS[detail % len(_DELAYS_MS)])
            case "reserve":
                return c.Reserve(session, _WAITS_MS[target % len(_WAITS_MS)])
            case "reserve without timeout":
                return c.Reserve(session, None)
            case "declare":
                return c.Declare(session, f"topic{variant % 5}")
            case "undeclare":
                return c.Undeclare(session, f"topic{variant % 5}")
            case "put with key":
                return self._put_with_key(session, target % 40, variant % 10)
            case "put back":
                put = c.PutBack(
                    session, self._choose_job(target), tube, detail % 3, 1_500, PUT_BACK_BODY
                )
                has_details = variant % 3 == 0
                if variant % 2:
                    put = replace(put, group="a", parent=max(0, put.id - 1))
                return (
                    replace(put, headers=(("a", "b"),), time_limit_ms=700) if has_details else put
                )
            case "reserve-job":
                return c.ReserveJob(session, self._choose_job(target))
            case "delete":
                return c.Delete(session, job, token)
            case "release":
                return c.Release(
                    session, job, variant % 3, _DELAYS_MS[detail % 4] if detail % 3 else 0, token
                )
            case "bury":
                return c.Bury(session, job, variant % 3, token)
            case "touch":
                return c.Touch(session, job, token)
            case "kick":
                return c.Kick(session, 1 + target % 5)
            case "kick-job":
                return c.KickJob(session, self._choose_job(target))
            case "use":
                return c.Use(session, tube)
            case "watch":
                return c.Watch(session, tube)
            case "ignore":
                return c.Ignore(session, ("default", tube)[variant % 2])
            case "pause":
                return c.PauseTube(
                    session, ("default", tube)[variant % 2], (0, 500, 2_000)[detail % 3]
                )
        raise AssertionError(f"unknown client verb {verb!r}")

    def _reserve(self, numbers: tuple[int, ...]) -> operations.Reserve:
        _, target, variant, detail = numbers
        tubes = [f"tube{variant % self._tubes}", "default", "tube0"][: 1 + detail % 3]
        wait_ms, name = _WAITS_MS[target % len(_WAITS_MS)], f"worker {self._number}" * (detail % 2)
        return operations.Reserve(tubes, 1 + variant % 3, wait_ms, worker_name=name)

    def _put(self, session: int, numbers: tuple[int, ...], delay_ms: int) -> c.Put:
        _, target, variant, detail = numbers
        body = b"client %d job %d" % (self._number, self._request_count)
        if target % 20 == 0:
            body += bytes(700 + variant % 3_000)  # include whole sectors of zeros
        elif self._world.options.has_large_bodies and target % 3:
            body = body.ljust(MIN_STORED_BODY_BYTES, b".")
        return c.Put(session, variant % 3 * 1_000, delay_ms, _TTRS_MS[detail % len(_TTRS_MS)], body)

    def _put_with_key(self, session: int, number: int, conflict: int) -> c.PutMany:
        """Return a put with an idempotency key. The key may already belong to other jobs."""
        jobs = [
            operations.NewJob(
                1,
                _DELAYS_MS[number % 4] if number % 3 == 0 else 0,
                4_000,
                b"key %d job %d" % (number, n),
            )
            for n in range(1 + number % 3)
        ]
        tube = f"topic{number % 5}" if number % 7 == 0 else "tube0"
        return c.PutMany(
            session,
            tube,
            jobs,
            f"key{number}" if number else "",
            b"%d" % (conflict == 0),
            number % 14 == 0,
        )

    def _start_call(self, connection: _Connection, command: list[Any]) -> RecordedCall:
        self._request_count += 1
        call = RecordedCall(
            command,
            self._world.now_us(),
            (connection.process.node_id, connection.session.number),
            connection=connection.number,
        )
        self.calls.append(call)
        self.pending.append(call)
        return call

    def _submit(self, connection: _Connection, command: c.Command) -> None:
        done = self._start_command(connection, command)
        connection.send_request(lambda session: session.submit(command, done))

    def _start_command(self, connection: _Connection, command: c.Command) -> Done:
        tag, _, *args = _to_lists(command)
        return self._make_callback(
            connection, self._start_call(connection, [tag, *args]), _to_lists
        )

    def _submit_bulk(self, connection: _Connection, numbers: tuple[int, ...]) -> None:
        """Pipeline similar puts. Like the line listener, submit most of them as one command."""
        node, target, variant, detail = numbers
        delay_ms = _DELAYS_MS[detail % len(_DELAYS_MS)] if variant % 7 == 0 else 0
        is_one_command = node % 3
        session, bodies, callbacks = connection.session.number, [], []
        for position in range(2 + target % 5):
            put = self._put(session, (node, target + position, variant, detail), delay_ms)
            if not is_one_command:
                self._submit(connection, put)
                continue
            bodies.append(put.body)
            callbacks.append(self._start_command(connection, put))
        if not is_one_command:
            return
        bulk = c.BulkPut(session, put.pri, put.delay_ms, put.ttr_ms, bodies)

        def done(reply: Any, index: int) -> None:
            for callback, single in zip(
                callbacks, r.split_bulk_reply(reply, len(bodies)), strict=True
            ):
                callback(single, index)

        connection.send_request(lambda session: session.submit(bulk, done))

    def _choose_query(self, numbers: tuple[int, ...]) -> list[Any]:
        """Return a random query."""
        _, target, variant, detail = numbers
        tube = f"tube{target % self._tubes}" if detail % 3 else "default"
        job = self._choose_job(target)
        choices: list[list[Any]] = [["stats-tube", tube]] * 6 + [["stats-job", job]] * 2
        choices += [
            ["peek-ready"],
            ["peek-delayed"],
            ["peek-buried"],
            ["list-tubes"],
            ["list-tubes-watched"],
            ["list-tube-used"],
        ]
        choices += [["list-topics"], ["peek", job]]
        return choices[variant % len(choices)]

    def _expensive_commands(self, session: int, numbers: tuple[int, ...]) -> list[c.Command]:
        """Return a burst of commands that are expensive for their size.

        Without work budgets, these patterns would block a node or slow it down.
        """
        _, target, variant, detail = numbers
        count = 8 + detail % 24
        tube = f"tube{target % self._tubes}"
        jobs = self._known_jobs[-count:]
        match variant % 6:
            case 0:  # remove and add jobs at the same priority
                return [
                    command
                    for id in jobs
                    for command in (c.ReserveJob(session, id), c.Release(session, id, None, 0))
                ]
            case 1:
                return [
                    c.Use(session, tube),
                    *(self._put(session, numbers, 60_000) for _ in range(count)),
                    *[c.Kick(session, 1_000_000)] * 4,
                ]
            case 2:  # reserve many jobs, and request more
                return [
                    *[c.Reserve(session, 0)] * count,
                    *[c.Touch(session, id) for id in jobs],
                    *[c.Reserve(session, 0)] * 8,
                ]
            case 3:
                puts = [self._put(session, numbers, 1_000 + position) for position in range(count)]
                return [*puts, *[c.Delete(session, id) for id in jobs]]
            case 4:  # wait on many tubes
                return [
                    *[c.Watch(session, f"tube{position}") for position in range(8)],
                    c.Reserve(session, 300),
                ]
            case _:
                tubes = [f"tube{position}" for position in range(self._tubes)]
                new_jobs = [
                    operations.NewJob(target % 3, 0, 1_500, b"one of many") for _ in range(count)
                ]
                put_all: list[c.Command] = [
                    command
                    for tube in tubes
                    for command in (
                        c.PauseTube(session, tube, 500),
                        c.PutMany(session, tube, new_jobs),
                    )
                ]
                return [*put_all, *(c.PauseTube(session, tube, 0) for tube in tubes)]

    def _read(self, connection: _Connection, query_fields: list[Any]) -> None:
        call = self._start_call(connection, query_fields)
        done = self._make_callback(
            connection,
            call,
            lambda result: (
                sorted(_convert_result(self._world.checks, result))
                if query_fields == ["list-tubes"]
                else _convert_result(self._world.checks, result)
            ),
        )
        name, *args = query_fields
        query = _QUERIES[name](*args)

        def checked_query(machine: StateMachine, now_ms: int, node: int, session: int) -> object:
            call.clock_ms = now_ms
            if now_ms < machine.now_ms:
                raise Violation(
                    f"I22: the log time of a read ({now_ms} ms) is earlier than "
                    f"that of the last applied entry ({machine.now_ms} ms)"
                )
            return query(machine, now_ms, node, session)

        def read(session: OrderedChannel) -> None:
            session.register()
            session.read(checked_query, done)

        connection.send_request(read)

    def _make_callback(
        self, connection: _Connection, call: RecordedCall, describe: Callable[[object], object]
    ) -> Done:
        acknowledged_index = self._world.checks.acknowledged

        def done(reply: object, index: int) -> None:
            if not connection.process.alive:
                return
            if connection.is_closed:
                raise Violation(f"received a reply on a closed connection: {call}")
            if connection is not self._connection:
                return  # the connection is closed
            if self.pending[:1] != [call]:
                raise Violation(f"{call} received its reply out of order or twice")
            self.pending.pop(0)
            call.replied_at, call.index, call.reply = self._world.now_us(), index, describe(reply)
            reply_hash = crc32(msgspec.msgpack.encode(call.reply))
            self._world.record_event(
                "answer to",
                self._number,
                index,
                reply_hash,
                detail=f"{call.command} -> {call.reply}",
            )
            if index:
                self._world.checks.check_reply(index, call.is_read, acknowledged_index)
            if isinstance(reply, r.Inserted):
                self._known_jobs.append(reply.id)
            elif isinstance(reply, r.InsertedMany):
                self._known_jobs.extend(range(reply.first, reply.first + reply.count))
            elif isinstance(reply, r.Reserved):
                self._reservations.append((reply.id, reply.token))
            elif isinstance(reply, r.Jobs):
                self._reservations += [(job.id, job.token) for job in reply.jobs]
            elif isinstance(reply, r.NotAuthorized) and self._request_count % 2:
                connection.is_logged_in = False  # try other credentials
            self.on_reply()

        return done


class _Connection:
    """A connection between a client and a process."""

    session: OrderedChannel

    def __init__(self, process: Process, number: int) -> None:
        self.process = process
        self.number = number  # unique within a run
        self.is_closed = False  # as seen by the process
        self.is_logged_in = False

    def send_request(self, request: Callable[[OrderedChannel], object]) -> None:
        """Deliver a request to the process."""

        def arrive() -> None:
            if not self.is_closed:
                request(self.session)
                self.process.node.wake()

        self.process.call_soon(arrive)

    def close(self) -> None:
        self._end(lambda: self.session.close())

    def leave(self) -> None:
        self._end(lambda: self.session.leave())

    def _end(self, close: Callable[[], None]) -> None:
        if not self.is_closed:
            self.is_closed = True
            close()
            self.process.node.wake()
