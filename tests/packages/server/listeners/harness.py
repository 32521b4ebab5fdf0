"""A simulated cluster with real listener protocols on transports in memory."""

from collections.abc import Callable
from typing import Any, cast

import msgspec
from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from raftd.common.passwords import hash_token
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Login, Right
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.line import LineServerFactory
from raftd.server.listeners.native.protocol import ClientServerFactory
from raftd.server.web.auth.authenticate import RequestAuthenticator
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.events import Events
from raftd.server.web.http.site import HttpRequest, Site
from raftd.server.web.probes import Operations
from tests.packages.server.web.calls import router_of

TOKEN = b"0123456789abcdef"


class MemoryTransport(StringTransport):
    """A transport that records `abortConnection` and `setTcpNoDelay`."""

    aborted = False

    def abortConnection(self) -> None:
        self.aborted = True
        super().abortConnection()

    def setTcpNoDelay(self, enabled: bool) -> None:
        self.noDelay = enabled


class Listener:
    """A connection to a listener of a node."""

    def __init__(self, cluster: SimCluster, protocol: Any) -> None:
        self.cluster = cluster
        self.protocol = protocol
        self.transport = MemoryTransport()
        self.protocol.makeConnection(self.transport)

    def send(self, data: bytes, ms: float = 30) -> bytes:
        """Send data, run the cluster for `ms` milliseconds and return the received data."""
        self.protocol.dataReceived(data)
        return self.wait(ms)

    def wait(self, ms: float) -> bytes:
        """Run the cluster for `ms` milliseconds and return the received data."""
        self.cluster.run(ms)
        data = self.transport.value()
        self.transport.clear()
        return data

    def hang_up(self) -> None:
        from twisted.internet.error import ConnectionDone
        from twisted.python.failure import Failure

        if self.transport.producer is not None:
            self.transport.unregisterProducer()  # as a socket transport does
        self.protocol.connectionLost(Failure(ConnectionDone()))

    @property
    def is_closed(self) -> bool:
        return self.transport.disconnecting or self.transport.aborted


class Listeners:
    """A cluster, by default with a leader, and listeners on each node."""

    def __init__(
        self, count: int = 1, has_leader: bool = True, cluster: SimCluster | None = None
    ) -> None:
        self.cluster = cluster or SimCluster(count)
        if cluster is None:
            self.cluster.start()
        if has_leader:
            assert self.cluster.run(5_000, lambda: self.cluster.leader != 0)
            self.cluster.run(100)
        self.context = {node: ServerContext() for node in self.cluster.config.voters}
        clock: Any = self.cluster.scheduler
        self.limiter = {
            node: ConnectionLimiter(clock, 1_000) for node in self.cluster.config.voters
        }
        self.authentication = {node: Authentication(clock) for node in self.cluster.config.voters}

    def _listener(
        self,
        factory_type: type[LineServerFactory | ClientServerFactory],
        node: int,
        host: str | None,
    ) -> Listener:
        clock: Any = self.cluster.scheduler
        factory = factory_type(
            clock, self.limiter[node], self.context[node], self.authentication[node]
        )
        factory.node = self.cluster[node]
        address = IPv4Address("TCP", host, 1) if host is not None else None
        protocol = factory.buildProtocol(address)
        assert protocol is not None
        return Listener(self.cluster, protocol)

    def line(self, node: int = 1, host: str | None = None) -> Listener:
        return self._listener(LineServerFactory, node, host)

    def client(self, node: int = 1, host: str | None = None) -> Listener:
        return self._listener(ClientServerFactory, node, host)

    def http(self, node: int = 1) -> HttpListener:
        return HttpListener(self, node)


class HttpListener:
    """The HTTP listener of a node with `/v1`, `/events` and `/metrics`."""

    def __init__(self, listeners: Listeners, node: int) -> None:
        self._cluster = listeners.cluster
        target, clock = listeners.cluster[node], cast(Any, listeners.cluster.scheduler)
        context = listeners.context[node]
        sessions = BrowserSessions(clock, "sim", node)
        callers = RequestAuthenticator(target, clock, listeners.authentication[node], sessions)
        reporter = EventReporter(node, context, lambda configuration: None, lambda: None)
        self.events = Events(target, clock, reporter)
        router = router_of(target, clock, context, sessions)
        operations = Operations(target, clock, context)

        async def handle(call: HttpRequest) -> None:
            await callers.authenticate(call)
            if not await router.handles(call):
                assert self.events.handles(call) or operations.handles(call)

        # With a clock of its own, a test can let minutes pass without running the cluster.
        self._clock = Clock()
        self.site = Site(
            self._clock,
            listeners.limiter[node],
            context,
            listeners.authentication[node],
            handle,
            frozenset("a"),
        )
        self.site.node = target

    def connect(self, host: str = "127.0.0.1") -> Listener:
        protocol = self.site.buildProtocol(IPv4Address("TCP", host, 1))
        assert protocol is not None
        return Listener(self._cluster, protocol)

    def get(self, path: str, token: str = "", connection: Listener | None = None) -> int:
        """Return the status of the response, or 0 if there is none yet."""
        data = (connection or self.connect()).send(get(path, token), 100)
        return int(data.split()[1]) if data else 0

    def request(self, method: str, path: str, token: str, value: object = None) -> tuple[int, str]:
        """Return the status and the body of the response."""
        body = msgspec.json.encode(value) if value is not None else b""
        kind = "Content-Type: application/json\r\n" if value is not None else ""
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n{kind}"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        data = self.connect().send(head.encode() + body, 200)
        return int(data.split()[1]), data.partition(b"\r\n\r\n")[2].decode()


def get(path: str, token: str = "") -> bytes:
    """Return the bytes of a GET request."""
    authorization = f"Authorization: Bearer {token}\r\n" if token else ""
    return f"GET {path} HTTP/1.1\r\nHost: a\r\n{authorization}\r\n".encode()


def change_access(listeners: Listeners, token: str, *changes: g.Change, node: int = 1) -> None:
    """Change users and permissions as the user with this token."""
    target = listeners.cluster[node]
    session = target.open_session(lambda: None)
    done: list[object] = []
    session.submit(
        c.LogIn(session.number, Login("token", "", hash_token(token))),
        lambda reply, index: None,
    )
    session.submit(
        c.ChangeAccess(session.number, list(changes)), lambda reply, index: done.append(reply)
    )
    target.wake()
    assert listeners.cluster.run(1_000, lambda: done == [r.AccessChanged()]), done
    session.close()
    target.wake()
    listeners.cluster.run(200)


def make_users(listeners: Listeners, token: str, node: int = 1) -> None:
    """Create the user root with all permissions and this token."""
    target = listeners.cluster[node]
    session = target.open_session(lambda: None)
    grants: list[g.Change] = [g.AddGrant("root", Grant(right, ALL_TUBES)) for right in Right]
    changes: list[g.Change] = [
        g.AddUser("root"),
        g.AddToken("root", "t", hash_token(token)),
        *grants,
    ]
    done: list[object] = []
    session.submit(c.ChangeAccess(session.number, changes), lambda reply, index: done.append(reply))
    target.wake()
    assert listeners.cluster.run(1_000, lambda: done == [r.AccessChanged()])
    session.close()
    target.wake()
    listeners.cluster.run(200)


def decode_responses(data: bytes) -> list[w.Answer]:
    """Return the responses of the client protocol in `data`."""
    decoder = FrameDecoder()
    decoder.raise_size_limit()
    decoder.feed(data)
    responses = []
    while (body := decoder.next_frame()) is not None:
        responses.append(w.decode_response(body))
    return responses


def put(
    *bodies: bytes, tube: str = "mail", delay_ms: int = 0, ttr_ms: int = 60_000, key: str = ""
) -> operations.Put:
    return operations.Put(
        tube, [operations.NewJob(10, delay_ms, ttr_ms, body) for body in bodies], key
    )


class Client:
    """A connection that is attached to a session."""

    def __init__(
        self, listener: Listener, token: bytes = TOKEN, first: int = 1, **hello: Any
    ) -> None:
        self.listener = listener
        decoder = FrameDecoder()
        decoder.raise_size_limit()
        decoder.feed(listener.send(w.encode_hello(w.SessionHello("sim", token, **hello))))
        self.hello = w.decode_attached_hello(decoder.next_frame() or b"")
        self.next = first

    def submit(
        self, *submitted: operations.Operation, confirmed: int = 0, ms: float = 40
    ) -> list[tuple[int, Any]]:
        requests = []
        for operation in submitted:
            requests.append(w.OperationRequest(self.next, confirmed, [], operation))
            self.next += 1
        return self.send(*requests, ms=ms)

    def send(self, *requests: w.Request, ms: float = 40) -> list[tuple[int, Any]]:
        return self.decode(self.listener.send(b"".join(map(w.encode_request, requests)), ms))

    def wait(self, ms: float) -> list[tuple[int, Any]]:
        return self.decode(self.listener.wait(ms))

    @staticmethod
    def decode(data: bytes) -> list[tuple[int, Any]]:
        return [(response.id, response.reply) for response in decode_responses(data)]


class IterationClock:
    """A clock whose time advances within a loop iteration, and whose calls run in the next one."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.calls: list[Callable[[], None]] = []

    def seconds(self) -> float:
        return self.now_s

    def callLater(self, seconds: float, call: Callable[[], None]) -> None:
        assert seconds == 0
        self.calls.append(call)

    def next_iteration(self) -> None:
        calls, self.calls = self.calls, []
        for call in calls:
            call()


class BusyClient:
    """A connection with a number of requests, each of which takes `cost_ms`."""

    def __init__(
        self,
        name: str,
        clock: IterationClock,
        limiter: ConnectionLimiter,
        requests: int,
        cost_ms: float,
        log: list[str],
    ) -> None:
        self.name, self.clock, self.limiter = name, clock, limiter
        self.requests, self.cost_ms, self.log = requests, cost_ms, log

    def resume(self) -> None:
        while self.requests:
            if not self.limiter.has_time_budget(self.clock.seconds()):
                self.limiter.wait(self)
                return
            self.requests -= 1
            self.clock.now_s += self.cost_ms / 1000
            self.log.append(self.name)
