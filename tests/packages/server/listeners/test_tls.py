"""TLS listeners before the end of a handshake, and certificate files."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL import SSL
from twisted.internet.address import IPv4Address
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from raftd.common.limits import CLIENT_HELLO_TIMEOUT_S, HELLO_TIMEOUT_S
from raftd.server.config import Tls, TlsMode
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.tls.handshake_queue import MAX_WAITING
from raftd.server.listeners.tls.listener import (
    MAX_FIRST_FLIGHT_BYTES,
    MAX_PEER_HANDSHAKES,
    SecureListener,
)
from raftd.server.listeners.tls.transport import find_remote_uris
from raftd.server.pki.authority import (
    create_revocation_list,
    new_authority,
    new_client,
    new_node,
    read_key,
    save,
    write,
)
from raftd.server.pki.certificate_loader import Certificates
from tests.packages.server.listeners.harness import MemoryTransport

# TLS would fail with a later version of pyOpenSSL or cryptography that removes a deprecated
# interface.
pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")
ADDRESS = IPv4Address("TCP", "10.0.0.1", 4711)


class Echo(Protocol):
    """A protocol that records received data and sends it back."""

    transport: Any

    def __init__(self, received: list[Any]) -> None:
        self.received = received

    def connectionMade(self) -> None:
        self.received.append(find_remote_uris(self.transport))

    def dataReceived(self, data: bytes) -> None:
        self.received.append(data)
        self.transport.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.received.append("lost")


class EchoFactory(Factory):
    def __init__(self) -> None:
        self.received: list[Any] = []

    def buildProtocol(self, addr: object) -> Echo:
        return Echo(self.received)


class Transport(MemoryTransport):
    """A transport that delivers data to the current protocol of the connection."""

    protocol: Any
    clock: Clock

    def receive(self, data: bytes) -> None:
        if not self.disconnecting:
            self.protocol.dataReceived(data)
            self.clock.advance(0)  # a handshake starts at the end of the iteration

    def lose(self) -> None:
        self.protocol.connectionLost(connectionDone)


class TlsListenerTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        path = Path(directory.name)
        authority = new_authority("t", 9)
        save(path, "ca", authority)
        save(path, "node", new_node(authority, "t", 1, ["here"], 9))
        save(path, "client", new_client(authority, "t", "me", 9))
        self.path = path
        write(path / "crl.pem", create_revocation_list(authority, [], None))
        self.authority = authority
        names = ("ca.pem", "node.pem", "node.key", "crl.pem")
        self.certificates = Certificates(Tls(*(str(path / name) for name in names)), "t", 1)
        self.clock = Clock()
        self.factory = EchoFactory()

    def listener(self, mode: TlsMode = TlsMode.REQUIRED) -> SecureListener:
        limiter = ConnectionLimiter(self.clock, 10_000)
        return SecureListener(
            "line", self.factory, self.certificates.client_context, mode, self.clock, limiter
        )

    def connect(self, listener: SecureListener) -> Transport:
        transport = Transport()
        transport.clock = self.clock
        transport.protocol = listener.buildProtocol(ADDRESS)
        transport.protocol.makeConnection(transport)
        return transport

    def client(self) -> SSL.Connection:
        context = SSL.Context(SSL.TLS_METHOD)
        context.use_certificate_file(str(self.path / "client.pem"))
        context.use_privatekey_file(str(self.path / "client.key"))
        connection = SSL.Connection(context, None)
        connection.set_connect_state()
        return connection

    def exchange(self, client: SSL.Connection, transport: Transport) -> None:
        """Exchange data until both sides have sent everything."""
        for _ in range(10):
            try:
                client.do_handshake()
            except SSL.WantReadError:
                pass
            try:
                transport.receive(client.bio_read(1 << 16))
            except SSL.WantReadError:
                pass
            if data := transport.value():
                transport.clear()
                client.bio_write(data)

    def test_protocol_receives_data_only_after_handshake(self) -> None:
        listener, client = self.listener(), self.client()
        transport = self.connect(listener)
        try:
            client.do_handshake()
        except SSL.WantReadError:
            transport.receive(client.bio_read(1 << 16))
        self.assertEqual(self.factory.received, [])
        client.bio_write(transport.value())
        transport.clear()
        self.exchange(client, transport)
        self.assertEqual(self.factory.received, [frozenset({"raftd://t/user/me"})])
        client.send(b"hello")
        transport.receive(client.bio_read(1 << 16))
        self.assertEqual(self.factory.received[1:], [b"hello"])
        transport.lose()
        self.assertEqual(self.factory.received[2:], ["lost"])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def revoke(self, certificate: x509.Certificate) -> None:
        write(self.path / "crl.pem", create_revocation_list(self.authority, [certificate], None))
        self.certificates.check()

    def test_all_certificates_of_revoked_key_are_refused(self) -> None:
        key = read_key(self.path / "client.key")
        other = new_client(self.authority, "t", "me", 9, key)
        for certificate in (other, new_client(self.authority, "t", "another", 9)):
            self.revoke(certificate.certificate)
            transport = self.connect(self.listener())
            self.exchange(self.client(), transport)
            self.assertEqual(transport.disconnecting, certificate is other)
        self.assertEqual(self.factory.received, [frozenset({"raftd://t/user/me"})])

    def test_connections_of_revoked_certificate_are_closed(self) -> None:
        client = new_client(self.authority, "t", "me", 9)
        transports = []
        for credentials in (client, new_client(self.authority, "t", "another", 9)):
            save(self.path, "client", credentials)
            transports.append(self.connect(self.listener()))
            self.exchange(self.client(), transports[-1])
        lost = self.connect(self.listener())
        save(self.path, "client", client)
        self.exchange(self.client(), lost)
        lost.lose()
        connecting = self.connect(self.listener())  # its handshake started before the revocation
        self.revoke(client.certificate)
        self.assertEqual(
            [transport.aborted for transport in (*transports, lost)], [True, False, False]
        )
        self.exchange(self.client(), connecting)
        self.assertTrue(connecting.disconnecting)

    def test_client_listener_waits_for_a_blocked_event_loop(self) -> None:
        context, limiter = self.certificates.client_context, ConnectionLimiter(self.clock, 9)
        transport = self.connect(
            SecureListener("client", self.factory, context, TlsMode.REQUIRED, self.clock, limiter)
        )
        self.clock.advance(CLIENT_HELLO_TIMEOUT_S - 0.1)
        self.assertFalse(transport.disconnecting)
        self.clock.advance(0.2)
        self.assertTrue(transport.disconnecting)

    def test_incomplete_handshake_times_out(self) -> None:
        listener = self.listener()
        silent, partial = self.connect(listener), self.connect(listener)
        partial.receive(b"\x16\x03\x01\x02\x00\x01")
        self.clock.advance(HELLO_TIMEOUT_S + 0.1)
        self.assertEqual((silent.disconnecting, partial.disconnecting), (True, True))
        silent.lose()
        partial.lose()
        self.assertEqual(listener._limiter.refusals, {("line", "tls"): 2})
        self.assertEqual((self.factory.received, self.clock.getDelayedCalls()), ([], []))

    def test_handshakes_count_towards_connection_limit(self) -> None:
        """Otherwise incomplete handshakes could use the descriptors that the log needs."""
        limiter = ConnectionLimiter(self.clock, 4)
        context = self.certificates.client_context
        listener = SecureListener(
            "line", self.factory, context, TlsMode.REQUIRED, self.clock, limiter
        )
        peers = SecureListener("peer", self.factory, context, TlsMode.REQUIRED, self.clock, limiter)
        here = IPv4Address("TCP", "127.0.0.1", 1)
        admitted = [listener.buildProtocol(here) for _ in range(5)]
        self.assertIsNone(admitted[4])
        self.assertEqual(limiter.refusals, {("line", "too-many-connections"): 1})
        transports = []
        for protocol in admitted[:4]:
            transports.append(Transport())
            transports[-1].protocol, transports[-1].clock = protocol, self.clock
            protocol.makeConnection(transports[-1])
        self.exchange(self.client(), transports[0])
        transports[1].lose()
        transports[2].receive(b"\x16\x03\x01\x00\x01\x00")  # not a valid record
        transports[2].lose()
        self.assertEqual(
            [listener.buildProtocol(here) is not None for _ in range(5)], [True] * 4 + [False]
        )
        self.assertTrue(transports[3].disconnecting)  # the oldest handshake made room
        handshakes = [self.connect(peers) for _ in range(2 * MAX_PEER_HANDSHAKES)]
        self.assertIsNone(peers.buildProtocol(here))
        handshakes[0].lose()
        self.assertIsNotNone(peers.buildProtocol(here))

    def test_oldest_handshakes_are_closed_at_limit(self) -> None:
        listener = self.listener()
        connections = [self.connect(listener) for _ in range(MAX_WAITING + 3)]
        self.assertEqual(
            [connection.disconnecting for connection in connections[:4]], [True, True, True, False]
        )
        self.assertEqual(listener._limiter.refusals, {("line", "tls"): 3})
        for connection in connections:
            connection.lose()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def connect_to_busy_node(self, mode: TlsMode) -> Transport:
        """Return a connection whose handshake waits for its turn."""
        listener = self.listener(mode)
        self.patch(listener._queue, "request_turn", lambda connection: None)
        transport = self.connect(listener)
        transport.receive(b"\x16\x03\x01")
        return transport

    def test_wait_for_a_turn_has_a_longer_timeout_than_the_handshake(self) -> None:
        transport = self.connect_to_busy_node(TlsMode.ACCEPT)
        self.clock.advance(CLIENT_HELLO_TIMEOUT_S - 0.1)
        self.assertFalse(transport.disconnecting)
        self.clock.advance(0.2)
        self.assertEqual((transport.disconnecting, self.factory.received), (True, []))

    def test_data_before_the_turn_is_limited(self) -> None:
        transport = self.connect_to_busy_node(TlsMode.REQUIRED)
        transport.receive(bytes(MAX_FIRST_FLIGHT_BYTES - 3))
        self.assertFalse(transport.disconnecting)
        transport.receive(b"x")
        self.assertTrue(transport.disconnecting)

    def test_plain_text_is_accepted_depending_on_mode(self) -> None:
        refused = self.connect(self.listener())
        refused.receive(b"stats\r\n")
        self.assertEqual((refused.disconnecting, self.factory.received), (True, []))
        accepted = self.connect(self.listener(TlsMode.ACCEPT))
        accepted.receive(b"stats\r\n")
        self.assertEqual(self.factory.received, [None, b"stats\r\n"])

    def test_idle_plain_text_client_stays_connected(self) -> None:
        transport = self.connect(self.listener(TlsMode.ACCEPT))
        self.clock.advance(HELLO_TIMEOUT_S + 0.1)
        transport.receive(b"stats\r\n")
        self.assertEqual(
            (transport.disconnecting, self.factory.received), (False, [None, b"stats\r\n"])
        )

    @pytest.mark.extended
    def test_mutated_handshakes_raise_no_exception_and_leave_no_timers(self) -> None:
        random, listener = Random(7), self.listener()
        client = self.client()
        try:
            client.do_handshake()
        except SSL.WantReadError:
            hello = client.bio_read(1 << 16)
        for _ in range(3_000):
            data = bytearray(hello)
            for _ in range(random.randrange(4)):
                data[random.randrange(1, len(data))] = random.randrange(256)
            cut = random.randrange(1, len(data) + 1)
            transport = self.connect(listener)
            for piece in (data[:cut], random.choice((data[cut:], data, random.randbytes(50)))):
                if piece:
                    transport.receive(bytes(piece))
            transport.lose()
        self.assertEqual((self.factory.received, self.clock.getDelayedCalls()), ([], []))


class CertificateFileTests(SynchronousTestCase):
    def setUp(self) -> None:
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name)
        self.authority = new_authority("t", 9)
        save(self.path, "ca", self.authority)
        save(self.path, "node", new_node(self.authority, "t", 1, ["here"], 9))
        self.files = Tls(*(str(self.path / name) for name in ("ca.pem", "node.pem", "node.key")))

    def test_invalid_certificate_files_do_not_replace_valid_ones(self) -> None:
        """An exception would stop the timer that checks for new files."""
        certificates = Certificates(self.files, "t", 1)
        before = certificates.client_context()
        small = rsa.generate_private_key(65537, 1024)
        for damage in (
            lambda: (self.path / "node.pem").write_bytes(
                b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
            ),
            lambda: (self.path / "node.pem").write_bytes(b""),
            lambda: (self.path / "ca.pem").unlink(),
            lambda: save(self.path, "ca", self.authority),
            lambda: (self.path / "node.pem").write_bytes(self._with_key(small)),
            lambda: (self.path / "node.key").unlink(),
        ):
            damage()
            certificates.check()
            self.assertIs(certificates.client_context(), before)
        save(self.path, "node", new_node(self.authority, "t", 1, ["here"], 9))
        certificates.check()
        self.assertIsNot(certificates.client_context(), before)

    def _with_key(self, key: rsa.RSAPrivateKey) -> bytes:
        """Return a certificate of this node with the given key."""
        names = [x509.UniformResourceIdentifier("raftd://t/node/1")]
        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(self.authority.certificate.subject)
            .issuer_name(self.authority.certificate.subject)
        )
        builder = (
            builder.public_key(key.public_key())
            .serial_number(1)
            .not_valid_before(now)
            .not_valid_after(now + timedelta(days=1))
        )
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self.authority.key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def test_changed_file_mode_is_detected(self) -> None:
        certificates = Certificates(self.files, "t", 1)
        (self.path / "node.key").chmod(0o644)
        before = certificates.client_context()
        certificates.check()
        self.assertIs(certificates.client_context(), before)
        (self.path / "node.key").chmod(0o600)
        certificates.check()
        self.assertIsNot(certificates.client_context(), before)

    def test_expiry_includes_revocation_list(self) -> None:
        now = datetime.now(UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(
            self.authority.certificate.subject
        )
        revocation_list = (
            builder.last_update(now - timedelta(days=1))
            .next_update(now + timedelta(hours=2))
            .sign(self.authority.key, hashes.SHA256())
        )
        (self.path / "crl.pem").write_bytes(revocation_list.public_bytes(Encoding.PEM))
        certificates = Certificates(
            msgspec.structs.replace(self.files, crl=str(self.path / "crl.pem")), "t", 1
        )
        self.assertLess(certificates.remaining_s, 7_201)

    def test_authorities_of_same_cluster_have_different_names(self) -> None:
        """If two authorities shared a name, each one's revocation list would apply to both."""
        self.assertNotEqual(
            self.authority.certificate.subject, new_authority("t", 9).certificate.subject
        )
