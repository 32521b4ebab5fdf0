"""Revoked certificates at all listeners of nodes with TLS, with real sockets."""

import runpy
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_twisted
from cryptography import x509
from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater

from raftd.client.deferred import TwistedClient
from raftd.client.drivers.twisted import build_tls_wrapper
from raftd.client.errors import Unreachable
from raftd.protocol.connection.tls import TlsFiles
from raftd.server import config
from raftd.server.daemon.service import RaftdService
from raftd.server.pki import revocations
from raftd.server.pki.authority import (
    create_revocation_list,
    new_authority,
    new_client,
    new_node,
    save,
    write,
)
from raftd.testing.local_cluster import free_ports

pytestmark = [pytest.mark.extended, pytest.mark.slow]
LISTENERS = ("peer", "line", "client", "http")
RESERVE = b"""\
POST /v1/reserve HTTP/1.1\r
Host: 127.0.0.1\r
Content-Type: application/json\r
Content-Length: 36\r
\r
{"tubes": ["none"], "timeout_s": 30}"""


class RequestProtocol(Protocol):
    """A protocol that sends a request and records the data until the connection is lost."""

    transport: Any

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.received = b""
        self.is_lost = False

    def connectionMade(self) -> None:
        self.transport.write(self.request)

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: object = None) -> None:
        self.is_lost = True


class Cluster:
    """Nodes with TLS in this process."""

    def __init__(self, directory: Path, count: int) -> None:
        self.directory = directory
        self.authority = new_authority("t", 9)
        save(directory, "ca", self.authority)
        save(directory, "lost", new_client(self.authority, "t", "lost", 9))
        save(directory, "other", new_client(self.authority, "t", "other", 9))
        write(directory / "crl.pem", create_revocation_list(self.authority, [], None))
        ports = iter(free_ports(4 * count))
        nodes = {
            node: {"host": "127.0.0.1", **{name: next(ports) for name in LISTENERS}}
            for node in range(1, count + 1)
        }
        names = {"certificate": "node-{node}.pem", "key": "node-{node}.key"}
        names |= {"ca": "ca.pem", "crl": "crl.pem"}
        tls = {name: str(directory / file) for name, file in names.items()}
        self.config = config.check(
            {"cluster": "t", "data": str(directory / "data"), "nodes": nodes, "tls": tls}
        )
        for node in nodes:
            self.certify(node)
        self.services = [RaftdService(self.config, node, reactor) for node in nodes]

    def certify(self, node: int) -> None:
        save(self.directory, f"node-{node}", new_node(self.authority, "t", node, ["127.0.0.1"], 9))

    def revoke(self, name: str) -> None:
        certificate = x509.load_pem_x509_certificate((self.directory / f"{name}.pem").read_bytes())
        write(
            self.directory / "crl.pem", create_revocation_list(self.authority, [certificate], None)
        )

    async def __aenter__(self) -> Cluster:
        for service in self.services:
            service.privilegedStartService()
            service.startService()
        return self

    async def __aexit__(self, *reason: object) -> None:
        for service in self.services:
            await service.stopService()

    async def wait(self, listener: str, request: bytes, name: str) -> RequestProtocol:
        """Connect to node 1 with a certificate and send a request that stays open."""
        files = TlsFiles(
            *(str(self.directory / file) for file in ("ca.pem", f"{name}.pem", f"{name}.key"))
        )
        port = getattr(self.config.address(1), listener)
        protocol = RequestProtocol(request)
        factory = build_tls_wrapper(files)(Factory.forProtocol(lambda: protocol), "127.0.0.1")
        await TCP4ClientEndpoint(reactor, "127.0.0.1", port).connect(factory)
        return protocol

    def client(self, name: str) -> TwistedClient:
        own = self.directory / name
        files = f"ca={self.directory}/ca.pem&certificate={own}.pem&key={own}.key"
        address = f"127.0.0.1:{self.config.address(1).client}"
        return TwistedClient(f"raftds://{address}?{files}", timeout=2)


@pytest.fixture(autouse=True)
def check_certificates_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.server.listeners.network.CERTIFICATE_CHECK_S", 0.5)


async def until(condition: Any, seconds: float = 20) -> bool:
    for _ in range(int(seconds / 0.05)):
        if condition():
            return True
        await deferLater(reactor, 0.05, lambda: None)
    return False


@pytest_twisted.ensureDeferred
async def test_waiting_connections_of_revoked_client_are_closed(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        requests = [
            ("line", b"reserve\r\n"),
            ("http", b"GET /events HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"),
            ("http", RESERVE),
        ]
        lost = [await cluster.wait(*request, "lost") for request in requests]
        others = [await cluster.wait(*request, "other") for request in requests]
        client = cluster.client("lost")
        client.startService()
        await client.put("t", "x")
        client.reserve("none", timeout=60).addErrback(lambda failure: None)
        assert await until(lambda: lost[1].received and others[1].received)
        assert [connection.received for connection in (lost[0], lost[2])] == [b"", b""]
        cluster.revoke("lost")
        assert await until(lambda: all(connection.is_lost for connection in lost))
        with pytest.raises(Unreachable):
            await client.put("t", "x")
        assert not any(connection.is_lost for connection in others)
        await client.stopService()
        for connection in others:
            connection.transport.abortConnection()
        assert await until(lambda: all(connection.is_lost for connection in others))


@pytest_twisted.ensureDeferred
async def test_node_with_revoked_certificate_is_disconnected_until_it_has_new_one(tmp_path):
    async with Cluster(tmp_path, 3) as cluster:

        def are_connected() -> list[bool]:
            return [3 in service._peers.reachable for service in cluster.services[:2]]

        assert await until(lambda: are_connected() == [True, True])
        cluster.revoke("node-3")
        assert await until(lambda: are_connected() == [False, False])
        assert 2 in cluster.services[0]._peers.reachable
        cluster.certify(3)
        assert await until(lambda: are_connected() == [True, True])


def test_old_version_of_cryptography_is_explained(monkeypatch):
    monkeypatch.setattr("cryptography.x509.ObjectIdentifier", Mock(side_effect=ValueError))
    with pytest.raises(ImportError, match="need cryptography 44 or later"):
        runpy.run_path(revocations.__file__)
