"""A node's TLS connection, joined in memory with another node or with a client."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.protocol import Protocol, connectionDone
from twisted.protocols.policies import WrappingFactory

from raftd.config import Tls
from raftd.pki import certificate_loader as certificates_module
from raftd.pki.authority import new_authority, new_client, new_node, save
from raftd.pki.certificate_loader import MAX_SESSIONS, Certificates
from raftd.server.runtime.sockets import unsent
from raftd.server.tls.transport import SecureTransport
from tests.server.harness import MemoryTransport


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


def test_certificates_load_without_memfd(load, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    client, server = connect(load())
    exchange(client, server)
    assert server.tls.certificate is not None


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
