"""Clients for `raftd chaos` that use the client protocol and record all requests and replies.

Each client has a session and a few requests in flight. After a disconnect or timeout, it connects
to a random node, resumes its session and resends pending requests. If the session has expired, the
client starts a new one, and the outcome of those requests remains unknown.
"""

import time
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
from twisted.internet.protocol import ClientFactory, Protocol, connectionDone
from twisted.python.failure import Failure

from raftd.common.clock import Reactor
from raftd.common.errors import FrameError
from raftd.common.limits import SESSION_TOKEN_BYTES
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.lab.sim.model.sessions import REQUEST_REPLY, SESSION_REQUEST
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder

_TUBES = ("default", "mail", "video")
_DELAYS_MS = (0, 0, 0, 0, 100, 1_500)
_TTRS_MS = (1_000, 2_000, 4_000)
_WAITS_MS = (0, 200, 1_000)
_RECONNECT_S = 0.1
#: Reply timeout in seconds. It must cover the longest reserve plus an election.
_REPLY_TIMEOUT_S = 4.0
_CHECK_INTERVAL_S = 0.25
#: Probability that a request is a put. Kept low because long queues slow down the model.
_PUT_RATE = 0.25
#: Probability that a client disconnects after a request.
_DISCONNECT_RATE = 0.003


class RecordedConnection(Protocol):
    """A connection to a client listener, attached to the session `token` if one is given.

    When the node's Hello arrives, `on_ready` is called with the session number, or 0 if there is no
    session. `on_reply` is called for each reply.
    """

    transport: Any

    def __init__(
        self,
        on_ready: Callable[[int], None],
        on_reply: Callable[[w.Answer], None],
        on_lost: Callable[[], None],
        token: bytes = b"",
    ) -> None:
        self._token = token
        self._on_ready = on_ready
        self._on_reply = on_reply
        self._on_lost = on_lost
        self._decoder = FrameDecoder()
        self._greeted = False

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self.transport.write(
            w.encode_hello(w.SessionHello("", self._token) if self._token else w.ClientHello())
        )

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)
        while (body := self._decoder.next_frame()) is not None:
            if self._greeted:
                self._on_reply(w.decode_response(body))
                continue
            try:
                session = w.decode_attached_hello(body).session if self._token else 0
            except FrameError:  # the node has refused the connection
                self.transport.loseConnection()
                return
            self._greeted = True
            self._decoder.raise_size_limit()
            self._on_ready(session)

    def send(self, request: w.Request) -> None:
        self.transport.write(w.encode_request(request))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._on_lost()


class _ConnectionFactory(ClientFactory):
    noisy = False

    def __init__(
        self, build: Callable[[], RecordedConnection], on_failed: Callable[[], None]
    ) -> None:
        self._build = build
        self._on_failed = on_failed

    def buildProtocol(self, addr: object) -> RecordedConnection:
        return self._build()

    def clientConnectionFailed(self, connector: object, reason: Failure) -> None:
        self._on_failed()


class RecordedClient:
    """A client that sends random requests from `start()` until `finish()`."""

    def __init__(
        self,
        reactor: Reactor,
        random: Random,
        number: int,
        addresses: list[HostPort],
        pipeline: int,
        pause_s: float,
    ) -> None:
        """`pipeline` limits the requests in flight. `pause_s` is the mean interval between them."""
        self.calls: list[RecordedCall] = []
        #: Number of session resumptions.
        self.resumed = 0
        #: Descriptions of invalid replies.
        self.problems: list[str] = []
        self._reactor = reactor
        self._random = random
        self._number = number
        self._addresses = addresses
        self._pipeline = pipeline
        self._pause_s = pause_s
        self._connection: RecordedConnection | None = None
        self._token = random.randbytes(SESSION_TOKEN_BYTES)
        self._session = 0
        self._connected_s = 0.0
        self._is_attached = False
        self._operations: dict[int, operations.Operation] = {}  # by request id
        self._pending: dict[int, RecordedCall] = {}  # requests awaiting a reply, by id
        self._reserved: list[operations.JobAndToken] = []
        self._subscription: RecordedCall | None = None
        self._received = 0  # number of the last pushed job
        self._last_id = 0
        self._is_finishing = False
        self._is_closed = False

    def start(self) -> None:
        self._connect()
        self._check_timeouts()

    def finish(self) -> None:
        """Stop sending requests. `is_done` becomes true after the last reply."""
        self._is_finishing = True

    @property
    def is_done(self) -> bool:
        return self._is_finishing and not self._pending

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            self._connection.transport.abortConnection()

    # -- connection ---------------------------------------------------------------------------

    def _connect(self) -> None:
        if self._is_closed:
            return

        def retry() -> None:
            self._reactor.callLater(_RECONNECT_S, self._connect)

        def build() -> RecordedConnection:
            self._connection = connection = RecordedConnection(
                lambda session: self._attached(connection, session),
                self._reply_received,
                lambda: self._lost(connection),
                self._token,
            )
            self._connected_s = time.monotonic()
            return connection

        host, port = self._random.choice(self._addresses)
        self._reactor.connectTCP(host, port, _ConnectionFactory(build, retry), timeout=1)

    def _attached(self, connection: RecordedConnection, session: int) -> None:
        self._is_attached = True
        if self._session and session != self._session:  # the session has expired
            self._pending.clear()
            self._reserved.clear()
            self._subscription, self._received = None, 0
        elif self._session:
            self.resumed += 1
        self._session = session
        for id in self._pending:
            connection.send(self._build_request(id))
        if self._subscription is not None:
            self._submit(connection, operations.Flow(self._subscription.command[2], self._received))
        self._send_next(connection)

    def _lost(self, connection: RecordedConnection) -> None:
        if connection is not self._connection:
            return
        self._connection = None
        self._is_attached = False
        if not self._is_closed:
            self._reactor.callLater(_RECONNECT_S, self._connect)

    def _check_timeouts(self) -> None:
        """Close the connection if the node does not attach the session or reply in time."""
        if self._is_closed:
            return
        now_s = time.monotonic()
        oldest = next(iter(self._pending.values()), None)
        if (
            self._connection is not None
            and not self._is_finishing
            and now_s - self._connected_s > _REPLY_TIMEOUT_S
        ):
            is_late = (
                oldest is not None
                and now_s - max(oldest.sent_at, self._connected_s) > _REPLY_TIMEOUT_S
            )
            if is_late or not self._is_attached:
                self._connection.transport.abortConnection()
        self._reactor.callLater(_CHECK_INTERVAL_S, self._check_timeouts)

    # -- requests -----------------------------------------------------------------------------

    def _send_next(self, connection: RecordedConnection) -> None:
        if connection is not self._connection or self._is_finishing:
            return
        if len(self._pending) < self._pipeline:
            self._submit(connection, self._choose_operation())
            if self._random.random() < _DISCONNECT_RATE:
                self._random.choice(
                    (connection.transport.loseConnection, connection.transport.abortConnection)
                )()
        self._reactor.callLater(
            self._random.expovariate(1 / self._pause_s), self._send_next, connection
        )

    def _submit(self, connection: RecordedConnection, operation: operations.Operation) -> None:
        self._last_id += 1
        call = RecordedCall(
            [SESSION_REQUEST, self._token, self._last_id],
            time.monotonic(),
            operation=msgspec.msgpack.decode(msgspec.msgpack.encode(operation)),
        )
        self._operations[self._last_id] = operation
        self.calls.append(call)
        self._pending[self._last_id] = call
        connection.send(self._build_request(self._last_id))

    def _build_request(self, id: int) -> w.OperationRequest:
        return w.OperationRequest(id, min(self._pending, default=id), [], self._operations[id])

    def _choose_operation(self) -> operations.Operation:
        random = self._random
        choice = random.random()
        delay_ms = random.choice(_DELAYS_MS)
        if choice < _PUT_RATE:
            body = b"client %d job %d" % (self._number, self._last_id) + b"." * random.choice(
                (0, 100, 3_000)
            )
            jobs = [operations.NewJob(random.randrange(3), delay_ms, random.choice(_TTRS_MS), body)]
            return operations.Put(random.choice(_TUBES), jobs * random.choice((1, 1, 3)))
        if choice < 0.6 or not self._reserved:
            return operations.Reserve(
                random.sample(_TUBES, random.randrange(1, 3)),
                random.randrange(1, 4),
                random.choice(_WAITS_MS),
            )
        if (
            choice < 0.62
            and self._subscription is None
            and not any(
                isinstance(operation, operations.Subscribe)
                for operation in self._operations.values()
            )
        ):
            return operations.Subscribe([random.choice(_TUBES)], random.randrange(1, 4))
        if choice < 0.66 and self._subscription is not None:
            return operations.Flow(
                self._subscription.command[2], self._received, random.randrange(1, 4)
            )
        reservations = [
            self._reserved.pop(random.randrange(len(self._reserved)))
            for _ in range(min(len(self._reserved), random.randrange(1, 4)))
        ]
        if choice < 0.92:
            return operations.Delete(reservations)
        return random.choice(
            (
                operations.Release(reservations, delay_ms),
                operations.Fail(reservations, delay_ms, "simulated failure"),
                operations.Release(reservations),
            )
        )

    def _reply_received(self, answer: w.Answer) -> None:
        reply = answer.reply
        if isinstance(reply, r.TakenOver):
            return
        recorded_reply = [
            REQUEST_REPLY,
            answer.id,
            msgspec.msgpack.decode(msgspec.msgpack.encode(reply)),
        ]
        if (
            isinstance(reply, r.Pushed)
            and self._subscription is not None
            and answer.id == self._subscription.command[2]
        ):
            subscription = self._subscription
            self.calls.append(
                RecordedCall(
                    subscription.command,
                    subscription.sent_at,
                    replied_at=time.monotonic(),
                    index=answer.index,
                    reply=recorded_reply,
                    operation=subscription.operation,
                )
            )
            if reply.number > self._received:  # otherwise this is a duplicate push
                self._received = reply.number
                self._reserved.append((reply.job.id, reply.job.token))
            return
        call = self._pending.pop(answer.id, None)
        if call is None:
            self.problems.append(
                f"client {self._number} received a reply without a request: {answer}"
            )
            return
        del self._operations[answer.id]
        call.replied_at, call.reply = time.monotonic(), recorded_reply
        # Index 0 means that the operation was not applied.
        call.index = 0 if isinstance(reply, w.Failed) else answer.index
        if isinstance(reply, r.Jobs):
            self._reserved += [(job.id, job.token) for job in reply.jobs]
        elif isinstance(reply, r.Subscribed):
            self._subscription, self._received = call, 0


class SinglePutClient(RecordedClient):
    """A client that puts one job through one node."""

    def _send_next(self, connection: RecordedConnection) -> None:
        super()._send_next(connection)
        self.finish()

    def _choose_operation(self) -> operations.Operation:
        return operations.Put(
            "default", [operations.NewJob(1, 0, _TTRS_MS[-1], b"final job %d" % self._number)]
        )

    @property
    def is_done(self) -> bool:
        return bool(self.calls) and self.calls[-1].replied_at is not None


class StatusMonitor:
    """A client that polls one node's status, even when there is no leader."""

    def __init__(self, reactor: Reactor, address: HostPort, interval_s: float) -> None:
        #: The node's latest status, or None if it is unreachable.
        self.status: w.Status | None = None
        self._reactor = reactor
        self._address = address
        self._interval_s = interval_s
        self._connection: RecordedConnection | None = None
        self._is_closed = False
        self._connect()

    def _connect(self) -> None:
        if self._is_closed:
            return

        def build() -> RecordedConnection:
            self._connection = RecordedConnection(self._send_next, self._reply_received, self._lost)
            return self._connection

        self._reactor.connectTCP(*self._address, _ConnectionFactory(build, self._lost), timeout=1)

    def _lost(self) -> None:
        self.status = self._connection = None
        if not self._is_closed:
            self._reactor.callLater(_RECONNECT_S, self._connect)

    def _send_next(self, session: int = 0) -> None:
        if self._connection is not None:
            self._connection.send(w.StatusRequest(1))

    def _reply_received(self, answer: w.Answer) -> None:
        if isinstance(answer.reply, w.Status):
            self.status = answer.reply
        self._reactor.callLater(self._interval_s, self._send_next)

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            self._connection.transport.abortConnection()
