"""The peer listener: accepted and refused connections."""

from functools import partial
from random import Random
from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.internet.error import (
    ConnectionDone,
    ConnectionRefusedError,
    DNSLookupError,
    TimeoutError,
)
from twisted.internet.task import Clock
from twisted.logger import globalLogPublisher
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from raftd.common.limits import HELLO_TIMEOUT_S, MAX_UNKNOWN_PEERS
from raftd.protocol.wire.frames import FrameDecoder, frame
from raftd.protocol.wire.peer import (
    Hello,
    Refusal,
    RefusalCode,
    decode,
    decode_hello,
    encode,
    encode_hello,
)
from raftd.raft.messages import PreVote, PreVoteReply
from raftd.server.config import Config, Tls, TlsMode
from raftd.server.listeners.network import is_authenticated_peer
from raftd.server.listeners.peer.protocol import CLOSE_TIMEOUT_S, PeerProtocol, PeerTransport, dial
from tests.packages.server.listeners.harness import MemoryTransport


class FakeNode:
    """A node that records received messages and accepts or refuses peers as configured."""

    def __init__(self) -> None:
        self.received: list[tuple[int, object]] = []
        self.links: list[int] = []
        self.partial: list[int] = []
        self.reason: str | None = None
        self.refusals: list[Refusal] = []
        self.accepts_immediately = True
        self.accepts: list = []
        self.config = SimpleNamespace(node=1)

    def hello(self) -> Hello:
        return Hello("demo", (1, 2), b"", 1, 1, b"d" * 16, 1)

    def handle_hello(self, hello: Hello, accept) -> Refusal | None:
        if self.reason is not None:
            return Refusal(RefusalCode.OTHER_CLUSTER, self.reason)
        if self.accepts_immediately:
            accept()
        else:
            self.accepts.append(accept)
        return None

    def was_refused(self, refusal: Refusal) -> None:
        self.refusals.append(refusal)

    def receive(self, sender: int, message: object) -> None:
        self.received.append((sender, message))

    def link_changed(self, peer: int) -> None:
        self.links.append(peer)

    def partial_message_received(self, peer: int, size_bytes: int) -> None:
        self.partial.append(peer)


class FailingEndpoint:
    """An endpoint whose attempts the test fails."""

    def __init__(self) -> None:
        self.attempts: list[Deferred] = []

    def connect(self, factory: object) -> Deferred:
        self.attempts.append(Deferred())
        return self.attempts[-1]


HELLO = encode_hello(Hello("demo", (1, 2), b"", 2, 1, b"e" * 16, 1))


class PeerTransportTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.listener = PeerTransport(self.clock, Random(1))
        self.listener.node = self.node
        self.lines: list[str] = []
        globalLogPublisher.addObserver(self.record_line)
        self.addCleanup(globalLogPublisher.removeObserver, self.record_line)

    def record_line(self, event: dict) -> None:
        if event.get("log_namespace", "").startswith("raftd") and event.get("log_format"):
            self.lines.append(event["log_format"].format(**event))

    def connect(self, expected: int = 0) -> PeerProtocol:
        protocol = self.listener.build(expected)
        protocol.makeConnection(MemoryTransport())
        return protocol

    def decode_sent(self, protocol: PeerProtocol) -> list[object]:
        decoder = FrameDecoder()
        decoder.feed(protocol.transport.value())
        decoder.raise_size_limit()
        first = decoder.next_frame()
        assert first is not None
        messages: list[object] = [decode_hello(first)]
        while (body := decoder.next_frame()) is not None:
            messages.append(decode(body))
        return messages

    def test_only_small_frames_are_joined(self):
        protocol = self.connect()
        protocol.dataReceived(HELLO)
        writes: list[bytes] = []
        protocol.transport.write = writes.append
        small, large = (Refusal(RefusalCode.TIMEOUT, "x" * size) for size in (10, 200_000))
        for messages in ([small, small], [large, small]):
            for message in messages:
                self.listener.send(2, message)
            self.listener.flush()
        self.assertEqual(writes, [2 * encode(small), encode(large), encode(small)])

    def test_peers_exchange_messages_after_hellos(self) -> None:
        protocol = self.connect()
        protocol.dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual(self.node.received, [(2, PreVote(3, 2, 1))])
        self.assertEqual(self.node.links, [2])
        self.listener.send(2, PreVoteReply(3, True))
        self.listener.send(9, PreVoteReply(3, True))  # not connected
        self.listener.flush()
        self.assertEqual(self.decode_sent(protocol), [self.node.hello(), PreVoteReply(3, True)])

    def test_connection_meant_for_another_node_displaces_nothing(self) -> None:
        hello = Hello("demo", (1, 2), b"id", 2, 1, b"e" * 16, 10, started_us=1)
        other = PeerTransport(self.clock, Random(2))
        other.node = SimpleNamespace(hello=lambda: hello)

        def receive_call_for(node: int) -> PeerProtocol:
            outgoing, incoming = other.build(node), self.connect()
            outgoing.makeConnection(MemoryTransport())
            incoming.dataReceived(outgoing.transport.value())
            return incoming

        established, misdirected = receive_call_for(1), receive_call_for(3)
        self.assertFalse(established.is_closed)
        self.assertTrue(misdirected.is_closed)
        self.assertEqual(self.node.links, [2])
        # The peer needs the hello to log which node has this address.
        self.assertEqual(self.decode_sent(misdirected), [self.node.hello()])

    def test_messages_can_arrive_byte_by_byte(self) -> None:
        protocol = self.connect()
        for byte in HELLO + encode(PreVote(3, 2, 1)):
            protocol.dataReceived(bytes([byte]))
        self.assertEqual(self.node.received, [(2, PreVote(3, 2, 1))])
        self.assertIn(2, self.node.partial)  # a partial message counts as activity

    def test_messages_wait_until_peer_is_accepted(self) -> None:
        self.node.accepts_immediately = False
        protocol = self.connect()
        protocol.dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual((self.node.received, protocol.transport.producerState), ([], "paused"))
        self.node.accepts[0]()
        self.assertEqual(
            (self.node.received, protocol.transport.producerState),
            ([(2, PreVote(3, 2, 1))], "producing"),
        )

    def test_refusal_is_sent_to_peer_and_logged_once(self) -> None:
        self.node.reason = "it belongs to cluster 'x', this node to 'demo'"
        for _ in range(3):
            protocol = self.connect()
            protocol.dataReceived(HELLO)
            self.assertTrue(protocol.transport.disconnecting)
            self.assertEqual(
                self.decode_sent(protocol)[-1], Refusal(RefusalCode.OTHER_CLUSTER, self.node.reason)
            )
        self.assertEqual(
            len([line for line in self.lines if "refused node 2: it belongs to cluster" in line]),
            1,
        )
        self.assertEqual(self.listener.retry_policy(2)(0), 1.0)
        self.node.reason = None
        self.connect().dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual(self.lines[-1], "connected to node 2")

    def test_node_with_tls_refuses_plain_text_unless_configured(
        self,
    ) -> None:
        """Without TLS, a peer cannot prove its identity."""

        def configure(mode):
            config = Config("demo", "data", {}, tls=Tls("ca", "certificate", "key", mode=mode))
            self.listener.is_authenticated_peer = partial(is_authenticated_peer, config)

        configure(TlsMode.REQUIRED)
        refused = self.connect()
        refused.dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual((refused.transport.disconnecting, self.node.received), (True, []))
        configure(TlsMode.ACCEPT)
        self.connect().dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual(self.node.received, [(2, PreVote(3, 2, 1))])

    def test_refused_connection_is_aborted_after_timeout(self) -> None:
        """With TLS, closing waits for the close message of the peer, which may never arrive."""
        self.node.reason = "it belongs to cluster 'x', this node to 'demo'"
        protocol = self.connect()
        protocol.dataReceived(HELLO)
        transport = protocol.transport
        self.assertEqual(
            (transport.producerState, transport.disconnecting, transport.aborted),
            ("producing", True, False),
        )
        self.clock.advance(CLOSE_TIMEOUT_S + 0.1)
        self.assertTrue(transport.aborted)
        protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_refusal_by_peer_is_logged_once(self) -> None:
        for _ in range(3):
            protocol = self.connect(expected=2)
            protocol.dataReceived(
                HELLO + encode(Refusal(RefusalCode.OTHER_DIRECTORY, "its disk was wiped"))
            )
            self.assertTrue(protocol.transport.disconnecting)
            protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(
            self.lines, ["connected to node 2", "node 2 refused this node: its disk was wiped"]
        )

    def test_reason_for_missing_connection_is_known(self) -> None:
        endpoint = FailingEndpoint()
        service = dial(self.listener, 2, endpoint, self.clock)
        service.startService()
        for error, problem in (
            (DNSLookupError("no results for b.example"), "no results for b.example"),
            (ConnectionRefusedError("111"), "Connection was refused by other side: 111"),
            (TimeoutError(), "the connection timed out"),
        ):
            endpoint.attempts.pop().errback(error)
            self.assertIn(problem, self.listener.find_problem(2))
            self.clock.advance(5)
        service.stopService()
        refused = self.connect(expected=2)
        refused.dataReceived(HELLO + encode(Refusal(RefusalCode.OTHER_DIRECTORY, "wiped")))
        refused.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.listener.find_problem(2), "the peer refused the connection: wiped")
        connected = self.connect(expected=2)
        connected.dataReceived(HELLO + encode(PreVote(3, 2, 1)))
        self.assertEqual(self.listener.find_problem(2), "")
        connected.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.listener.find_problem(2), "Connection was closed cleanly")

    def test_invalid_input_is_refused_with_reason(self) -> None:
        for data in (
            b"GET / HTTP/1.1\r\n\r\n",
            frame(b"nonsense"),
            frame(b"raftd-peer\x09"),
            frame(b"raftd-peer\x02junk"),
            HELLO + frame(b"\xc1"),
            HELLO + frame(b"\x92\x18\x1e\xa2\xff\xfe"),
            HELLO + frame(b"\x92\x1e\xa2\xff\xfe"),
            frame(b"raftd-peer\x02\x95\xa2\xff\xfe"),
            HELLO + frame(b"\x93\x07\x01\x02" + b"\x91" * 5_000),
            HELLO + b"\xff\xff\xff\xff",
        ):
            protocol = self.connect()
            protocol.dataReceived(data)
            self.assertTrue(protocol.transport.disconnecting, data)
        self.assertEqual(self.flushLoggedErrors(), [])
        self.assertTrue(any("exceeds the limit" in line for line in self.lines))
        self.assertTrue(any("version 9" in line for line in self.lines))

    def test_connection_without_hello_is_closed(self) -> None:
        protocol = self.connect()
        self.clock.advance(HELLO_TIMEOUT_S)
        self.assertTrue(protocol.transport.disconnecting)

    def test_unexpected_node_at_address_is_refused(self) -> None:
        protocol = self.connect(expected=3)
        protocol.dataReceived(HELLO)
        self.assertTrue(protocol.transport.disconnecting)
        self.assertTrue(any("node 2 replied at the address" in line for line in self.lines))

    def test_new_connection_replaces_previous_one(self) -> None:
        older, newer = self.connect(), self.connect()
        older.dataReceived(HELLO)
        newer.dataReceived(HELLO)
        self.assertTrue(older.transport.disconnecting)
        older.connectionLost(Failure(ConnectionDone()))
        self.listener.send(2, PreVoteReply(3, True))
        self.listener.flush()
        self.assertEqual(self.decode_sent(newer)[-1], PreVoteReply(3, True))
        newer.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.node.links, [2, 2, 2])

    def test_queued_messages_are_dropped_with_lost_connection(self) -> None:
        protocol = self.connect()
        protocol.dataReceived(HELLO)
        self.listener.send(2, PreVoteReply(3, True))
        protocol.connectionLost(Failure(ConnectionDone()))
        self.listener.flush()
        self.assertEqual(self.decode_sent(protocol), [self.node.hello()])

    def test_oldest_connection_without_hello_is_closed_at_limit(self) -> None:
        pending = [self.connect() for _ in range(MAX_UNKNOWN_PEERS)]
        known = self.connect()
        self.assertEqual([protocol.transport.aborted for protocol in pending[:2]], [True, False])
        pending[0].connectionLost(Failure(ConnectionDone()))
        known.dataReceived(HELLO)
        self.connect()
        self.assertFalse(pending[1].transport.aborted)
        # Refused connections keep their descriptors until they are closed, so new ones are finally
        # rejected.
        admitted = 0
        while self.listener.build(0) is not None:
            self.listener._unauthenticated.popitem()
            self.connect()
            admitted += 1
        self.assertEqual(admitted, MAX_UNKNOWN_PEERS)
        self.assertFalse(known.transport.aborted)
