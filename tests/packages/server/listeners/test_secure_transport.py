"""A node's TLS connection, joined in memory with another node or with a client."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import Protocol, connectionDone
from twisted.protocols.policies import WrappingFactory
from zope.interface import implementer

from raftd.server.config import Tls, TlsMode
from raftd.server.listeners.connection import MAX_PENDING_REQUESTS
from raftd.server.listeners.line import LineServerFactory
from raftd.server.listeners.runtime.sockets import unsent
from raftd.server.listeners.tls.listener import SecureListener
from raftd.server.listeners.tls.transport import SecureTransport
from raftd.server.pki import certificate_loader as certificates_module
from raftd.server.pki.authority import (
    create_revocation_list,
    new_authority,
    new_client,
    new_node,
    save,
    write,
)
from raftd.server.pki.certificate_loader import MAX_SESSIONS, Certificates
from tests.packages.server.listeners.harness import Listeners, MemoryTransport
from tests.packages.server.pki.harness import append, new_hierarchy


class End(Protocol):
    """One end of a connection. `wire` has the records that it has sent."""

    def __init__(self, context):
        self.data, self.reason, self.wire = b"", None, MemoryTransport()
        self.tls = SecureTransport(WrappingFactory(None), self, context)
        self.tls.makeConnection(self.wire)

    def dataReceived(self, data):
        self.data += data

    def connectionLost(self, reason):
        self.reason = reason.type

    def take(self):
        data = self.wire.value()
        self.wire.clear()
        return data


def exchange(*ends, step=1 << 30):
    while any(end.wire.value() for end in ends):
        for sender, receiver in (ends, ends[::-1]):
            data = sender.take()
            for start in range(0, len(data), step):
                receiver.tls.dataReceived(data[start : start + step])


@pytest.fixture
def load(tmp_path):
    authority = new_authority("t", 9)
    save(tmp_path, "ca", authority)
    save(tmp_path, "node", new_node(authority, "t", 1, ["here"], 9))
    save(tmp_path, "client", new_client(authority, "t", "me", 2))
    files = Tls(*(str(tmp_path / name) for name in ("ca.pem", "node.pem", "node.key")))
    return lambda: Certificates(files, "t", 1)


def connect(certificates):
    return End(certificates.dial_context()), End(certificates.peer_context())


@pytest.mark.parametrize("step", [7, 16_384, 1 << 30])
def test_data_written_before_and_after_the_handshake_arrives_in_order(load, step):
    client, server = connect(load())
    data = Random(1).randbytes(50_000)
    client.tls.write(data[:20_000])
    assert unsent(client.tls) == 20_000
    exchange(client, server, step=step)
    client.tls.writeSequence([data[20_000:20_001], data[20_001:]])
    exchange(client, server, step=step)
    assert server.data == data


def test_closing_waits_for_the_handshake_and_the_data(load):
    client, server = connect(load())
    client.tls.write(b"last")
    client.tls.loseConnection()
    exchange(client, server)
    assert (server.data, client.wire.disconnecting, server.wire.disconnecting) == (b"last", 1, 1)
    server.tls.connectionLost(connectionDone)
    assert server.reason is ConnectionDone


def test_closing_waits_for_the_producer(load):
    client, server = connect(load())
    exchange(client, server)
    server.tls.registerProducer(object(), True)
    server.tls.loseConnection()
    server.tls.write(b"rest")
    exchange(client, server)
    assert (client.data, client.wire.disconnecting) == (b"rest", False)
    server.tls.unregisterProducer()
    exchange(client, server)
    assert client.wire.disconnecting


def test_producer_does_not_keep_a_closed_connection_open(load):
    client, server = connect(load())
    exchange(client, server)
    server.tls.registerProducer(object(), True)
    client.tls.loseConnection()
    exchange(client, server)
    assert (server.wire.producer, server.wire.disconnecting) == (None, True)


def test_connection_without_a_closing_alert_is_reported_as_lost(load):
    client, server = connect(load())
    exchange(client, server)
    server.tls.connectionLost(connectionDone)
    assert server.reason is ConnectionLost


def test_modified_record_ends_the_connection_after_the_intact_data(load):
    client, server = connect(load())
    exchange(client, server)
    intact, modified = client.tls.encrypt(b"intact"), client.tls.encrypt(b"modified")
    server.tls.dataReceived(intact + modified[:-1] + bytes([modified[-1] ^ 1]))
    server.tls.write(b"ignored")
    assert (server.data, server.wire.disconnecting) == (b"intact", True)


def shake_hands(context, certificates, session=None):
    """Connect a plain `ssl` client. Return it, and the node's end."""
    incoming, outgoing, server = (
        ssl.MemoryBIO(),
        ssl.MemoryBIO(),
        End(certificates.client_context()),
    )
    client = context.wrap_bio(incoming, outgoing, session=session)
    for _ in range(3):
        with suppress(ssl.SSLWantReadError):
            client.read()
        server.tls.dataReceived(outgoing.read())
        incoming.write(server.take())
    return client, server


def create_client_context(directory, version):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.maximum_version = False, version
    context.load_verify_locations(directory / "ca.pem")
    context.load_cert_chain(directory / "client.pem", directory / "client.key")
    return context


@pytest.mark.extended
def test_sessions_do_not_accumulate(load, tmp_path):
    certificates, context = load(), create_client_context(tmp_path, ssl.TLSVersion.TLSv1_2)
    connections = [shake_hands(context, certificates) for _ in range(MAX_SESSIONS + 3)]
    assert all(server.tls.certificate for _, server in connections)
    assert certificates.client_context().session_stats()["number"] == 3


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_no_session_is_resumed_after_the_periodic_check(load, tmp_path, version):
    certificates, context = load(), create_client_context(tmp_path, version)
    first, _server = shake_hands(context, certificates)
    certificates.check()
    second, server = shake_hands(context, certificates, first.session)
    assert (second.session_reused, server.tls.certificate is not None) == (False, True)


def test_certificate_of_a_returning_client_is_not_parsed_again(load, tmp_path, monkeypatch):
    certificates, context = load(), create_client_context(tmp_path, ssl.TLSVersion.TLSv1_3)
    shake_hands(context, certificates)
    for name in "load_der_x509_certificate", "load_pem_x509_certificate":
        monkeypatch.delattr(f"cryptography.x509.{name}")
    _, server = shake_hands(context, certificates)
    assert server.tls.certificate.uris == ["raftd://t/user/me"]


def test_session_does_not_outlive_its_certificate(load, tmp_path, monkeypatch):
    class Later(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(UTC) + timedelta(days=3)

    certificates, context = load(), create_client_context(tmp_path, ssl.TLSVersion.TLSv1_2)
    first, _server = shake_hands(context, certificates)
    monkeypatch.setattr(certificates_module, "datetime", Later)
    _, server = shake_hands(context, certificates, first.session)
    assert (server.tls.verify_error, server.tls.certificate) == (
        "the certificate has expired",
        None,
    )


class LineConnection:
    """A TLS client and a node's line protocol."""

    def __init__(self, certificates):
        listeners = Listeners()
        self.cluster, limiter = listeners.cluster, listeners.limiter[1]
        clock = self.cluster.scheduler
        factory = LineServerFactory(clock, limiter, listeners.context[1])
        factory.node = self.cluster[1]
        context = certificates.client_context
        listener = SecureListener("line", factory, context, TlsMode.REQUIRED, clock, limiter)
        self.client, self.wire = End(certificates.dial_context()), MemoryTransport()
        self.wire.protocol = listener.buildProtocol(None)
        self.wire.protocol.makeConnection(self.wire)
        self.run()

    def run(self):
        for _ in range(10):
            if data := self.client.take():
                self.wire.protocol.dataReceived(data)
            self.cluster.run(50)
            self.client.tls.dataReceived(self.wire.value())
            self.wire.clear()


@pytest.mark.parametrize("puts", [1, 2 * MAX_PENDING_REQUESTS + 1])
def test_commands_that_arrive_with_the_closing_alert_are_answered(load, puts):
    connection = LineConnection(load())
    connection.client.tls.write(b"put 0 0 60 1\r\nx\r\n" * puts + b"watch a\r\nignore default\r\n")
    connection.client.tls.write(b"reserve\r\n")
    connection.client.tls.loseConnection()
    connection.run()
    assert connection.client.data.count(b"INSERTED") == puts
    assert connection.client.data.endswith(b"TIMED_OUT\r\n")
    assert connection.wire.disconnecting


@implementer(IHalfCloseableProtocol)
class HalfCloseableEnd(End):
    def readConnectionLost(self):
        self.data += b"<end>"

    def writeConnectionLost(self):
        raise AssertionError("this side is never half-closed")


def test_paused_protocol_learns_of_the_close_when_it_resumes(load):
    """A connection that waits for a login would otherwise close before its later commands."""
    certificates = load()
    client, server = End(certificates.dial_context()), HalfCloseableEnd(certificates.peer_context())
    exchange(client, server)
    server.tls.pauseProducing()
    client.tls.write(b"last")
    client.tls.loseConnection()
    exchange(client, server)
    assert server.data == b"last"
    server.tls.resumeProducing()
    server.tls.resumeProducing()
    assert (server.data, server.wire.disconnecting) == (b"last<end>", False)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("place", ["client.pem", "ca.pem"])
def test_clients_of_a_revoked_intermediate_authority_are_refused(tmp_path, version, place):
    root, intermediate = new_hierarchy()
    save(tmp_path, "ca", root)
    save(tmp_path, "node", new_node(root, "t", 1, ["here"], 9))
    save(tmp_path, "client", new_client(intermediate, "t", "me", 9))
    append(tmp_path / place, intermediate.pem)

    def revoke(*revoked):
        lists = (
            create_revocation_list(root, revoked, None),
            create_revocation_list(intermediate, [], None),
        )
        write(tmp_path / "crl.pem", b"".join(lists))

    revoke()
    files = Tls("ca.pem", "node.pem", "node.key", "crl.pem").resolve_paths(str(tmp_path))
    certificates, context = Certificates(files, "t", 1), create_client_context(tmp_path, version)
    first, server = shake_hands(context, certificates)
    second, resumed = shake_hands(context, certificates, first.session)
    assert second.session_reused == (version is ssl.TLSVersion.TLSv1_2)
    assert None not in (server.tls.certificate, resumed.tls.certificate)
    revoke(intermediate.certificate)
    certificates.check()
    _, refused = shake_hands(context, certificates)
    assert refused.tls.verify_error == "the certificate has been revoked"
    assert (server.wire.aborted, resumed.wire.aborted) == (True, True)
