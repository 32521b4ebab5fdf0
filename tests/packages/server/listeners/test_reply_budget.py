"""The budget for unsent replies, with Twisted's transports on pairs of sockets."""

import socket
from contextlib import suppress
from itertools import product

import pytest
from msgspec.structs import replace
from OpenSSL import SSL
from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionLost
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from raftd.common.limits import SESSION_TIMEOUT_MS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.commands import Settings
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire import client as w
from raftd.server.config import Tls, TlsMode
from raftd.server.jobs.model.job import JobState
from raftd.server.listeners.line import LineServerFactory
from raftd.server.listeners.runtime.sockets import unsent
from raftd.server.listeners.tls.listener import SecureListener
from raftd.server.pki.authority import new_authority, new_node, save
from raftd.server.pki.certificate_loader import Certificates
from tests.packages.server.listeners import harness
from tests.packages.server.listeners.harness import Client, Listeners, get, put

MIB = 1 << 20
BODY = b"x" * 1_000_000
#: The default budget, one job, and the most recent reply.
MAX_BYTES = 66 * MIB


class SocketTransport(tcp.Connection):
    """A transport with a small socket buffer, and the client's end of the connection."""

    def __init__(self):
        own, self.client = socket.socketpair()
        own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 << 10)
        self.client.setblocking(False)
        super().__init__(own, None, MemoryReactorClock())
        self.connected = 1

    def setTcpNoDelay(self, enabled):
        pass

    def getHost(self):
        return IPv4Address("TCP", "127.0.0.1", 1)

    getPeer = getHost

    @property
    def aborted(self):
        return self._aborting

    def receive(self, max_bytes=1 << 30):
        """Read from the client's end while the transport sends."""
        data = bytearray()
        with suppress(BlockingIOError):
            while len(data) < max_bytes:
                if unsent(self):
                    self.doWrite()
                data += self.client.recv(1 << 16)
        return bytes(data)

    value = receive

    def clear(self):
        pass


class Node:
    """A node with a large job 1 and a large result of job 2."""

    def __init__(self):
        self.listeners = Listeners()
        self.cluster = self.listeners.cluster
        self.cluster.crash(1)
        settings = Settings(MIB, SESSION_TIMEOUT_MS)
        self.cluster.config = replace(self.cluster.config, settings=settings)
        self.cluster.start(1)
        self.cluster.run(1_000)
        self.http = self.listeners.http()
        self.producer = Client(self.listeners.client(), level=FEATURE_LEVEL)
        self.producer.submit(o.SetPolicies([PolicyChange("done", Policy(retain_ms=600_000))]))
        self.producer.submit(put(BODY), put(b"", tube="done"), o.Reserve(["done"], 1, 0), ms=200)
        self.producer.submit(o.Delete([(2, 0)], BODY), ms=200)
        self.transports = []

    def connect(self, listener):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness, "MemoryTransport", SocketTransport)
            opened = (
                self.http.connect() if listener == "http" else getattr(self.listeners, listener)()
            )
        opened.transport.protocol = opened.protocol
        self.transports.append(opened.transport)
        return opened

    def request(self, listener, count=1):
        """Request the job or the result on `count` connections at once. Return their transports."""
        opened = [self.connect(listener) for _ in range(count)]
        data = {
            "line": b"peek 1\r\n",
            "http": get("/v1/jobs/2/result"),
            "client": w.encode_hello(w.SessionHello("sim", b"", level=FEATURE_LEVEL))
            + w.encode_request(w.WaitRequest(1, 2, 0)),
        }
        for connection in opened:
            connection.protocol.dataReceived(data[listener])
        self.cluster.run(50 + 5 * count)
        return [connection.transport for connection in opened]

    def reserve(self, count):
        body = b'{"tubes": ["batch"], "count": %d}' % count
        connection = self.connect("http")
        connection.protocol.dataReceived(
            b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
        )
        self.cluster.run(100)
        return connection.transport

    @property
    def unsent_bytes(self):
        return sum(map(unsent, self.transports))


@pytest.fixture
def node():
    made = Node()
    yield made
    for transport in made.transports:
        transport.client.close()
        if hasattr(transport, "socket"):
            transport.socket.close()


@pytest.mark.extended
@pytest.mark.parametrize("listener", ["line", "client", "http"])
def test_300_slow_readers_stay_within_the_budget(node, listener):
    slow = node.request(listener, 300)
    assert 48 * MIB < node.unsent_bytes < MAX_BYTES
    closed = sum(transport.aborted for transport in slow)
    assert node.listeners.limiter[1].refusals[listener, "slow-reader"] == closed
    assert all(BODY in transport.receive() for transport in slow if not transport.aborted)
    assert node.listeners.limiter[1].replies.used_bytes == 0


def test_listeners_share_the_budget(node):
    for listener in ("line", "client", "http"):
        node.request(listener, 40)
    assert node.unsent_bytes < MAX_BYTES


@pytest.mark.extended
@pytest.mark.parametrize("listener", ["line", "client", "http"])
def test_fast_reader_is_served_while_slow_readers_are_closed(node, listener):
    node.request("line", 64)
    (fast,) = node.request(listener)
    data = fast.receive(len(BODY) // 2)
    node.request("http", 20)
    assert BODY in data + fast.receive()
    assert node.unsent_bytes < MAX_BYTES


def test_oldest_transfers_finish_if_all_clients_are_slow(node):
    first = node.request("line", 20)
    node.request("line", 100)
    assert all(BODY in transport.receive() for transport in first)


def test_stalled_transfer_is_closed_although_it_is_the_oldest(node):
    (stalled,) = node.request("http")
    node.cluster.run(6_000)
    node.request("line", 80)
    assert stalled.aborted


def test_lost_connection_returns_its_share(node):
    for listener in ("line", "client", "http"):
        (transport,) = node.request(listener)
        transport.abortConnection()
        transport.reactor.advance(0)
    assert node.listeners.limiter[1].replies.used_bytes == 0


def test_http_batches_shrink_when_half_of_the_budget_is_in_use(node):
    for _ in range(4):
        node.producer.submit(put(BODY, tube="batch"), ms=100)
    assert node.reserve(3).receive().count(b'"token"') == 3
    assert node.listeners.limiter[1].replies.used_bytes == 0
    for _ in range(3):
        node.producer.submit(put(BODY, tube="batch"), ms=100)
    node.request("line", 40)
    assert 1 <= node.reserve(3).receive().count(b'"token"') < 3


def test_jobs_of_a_discarded_http_reply_are_released(node):
    node.producer.submit(put(BODY, tube="batch"), ms=100)
    node.request("line", 40)
    worker = node.reserve(1)
    job = node.cluster[1].machine.jobs[3]
    assert job.state == JobState.RESERVED
    node.request("line", 100)
    assert worker.aborted
    node.http._clock.advance(1)
    node.cluster.run(100)
    assert job.state == JobState.READY


@pytest.mark.extended
def test_budget_counts_encrypted_replies(node, tmp_path):
    authority = new_authority("t", 9)
    save(tmp_path, "ca", authority)
    save(tmp_path, "node", new_node(authority, "t", 1, ["here"], 9))
    files = (str(tmp_path / name) for name in ("ca.pem", "node.pem", "node.key"))
    context = Certificates(Tls(*files, verify_clients=False), "t", 1).client_context
    clock, limiter = node.cluster.scheduler, node.listeners.limiter[1]
    lines = LineServerFactory(clock, limiter, node.listeners.context[1])
    lines.node = node.cluster[1]
    listener = SecureListener("line", lines, context, TlsMode.REQUIRED, Clock(), limiter)
    for _ in range(100):
        transport = SocketTransport()
        node.transports.append(transport)
        transport.protocol = listener.buildProtocol(transport.getPeer())
        transport.protocol.makeConnection(transport)
        client = SSL.Connection(SSL.Context(SSL.TLS_METHOD), transport.client)
        client.set_connect_state()
        for _ in range(2):
            with suppress(SSL.WantReadError):
                client.do_handshake()
            transport.doRead()
            node.cluster.run(0.001)  # a handshake starts at the end of the iteration
            transport.doWrite()
        client.sendall(b"peek 1\r\n")
        transport.doRead()
    node.cluster.run(100)
    assert 48 * MIB < node.unsent_bytes < MAX_BYTES
    for transport in node.transports:
        transport.receive()
    assert limiter.replies.used_bytes == 0


# -- undelivered jobs ---------------------------------------------------------------------------


def reserve_without_reading(node, listener):
    """Reserve job 3, which is small, and the large job 4. Return the connection's transport."""
    node.producer.submit(o.SetPolicies([PolicyChange("batch", Policy(max_attempts=1))]))
    node.producer.submit(put(b"small", BODY, tube="batch"), ms=100)
    if listener == "http":
        return node.reserve(2)
    connection = node.connect(listener)
    if listener == "line":
        connection.protocol.dataReceived(b"watch batch\r\nignore default\r\n" + b"reserve\r\n" * 2)
    else:
        hello = w.SessionHello("sim", b"w" * 16, level=FEATURE_LEVEL)
        request = w.OperationRequest(1, 0, [], o.Subscribe(["batch"], 2))
        connection.protocol.dataReceived(w.encode_hello(hello) + w.encode_request(request))
    node.cluster.run(100)
    return connection.transport


def exceed_budget(node, transport):
    node.cluster.run(6_000)  # a stalled transfer is not protected
    node.request("line", 80)
    assert transport.aborted
    transport.reactor.advance(0)


def reset(node, transport):
    transport.connectionLost(Failure(ConnectionLost()))


def reset_while_paused(node, transport):
    transport.protocol.hung_up(is_gone=True)
    transport.reactor.advance(0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("listener", "close", "states"),
    [
        *product(["line", "client"], [exceed_budget], [[JobState.BURIED, JobState.READY]]),
        # The large job may have killed its worker, and would then block the tube.
        *product(["line", "client"], [reset, reset_while_paused], [[JobState.BURIED] * 2]),
        *product(["http"], [exceed_budget, reset], [[JobState.READY] * 2]),  # one reply has both
    ],
)
def test_only_delivered_jobs_fail_when_the_connection_closes(node, listener, states, close):
    transport = reserve_without_reading(node, listener)
    jobs = [node.cluster[1].machine.jobs[id] for id in (3, 4)]
    assert [job.state for job in jobs] == [JobState.RESERVED] * 2
    close(node, transport)
    node.http._clock.advance(1)
    node.cluster.run(SESSION_TIMEOUT_MS + 500)
    assert [job.state for job in jobs] == states
