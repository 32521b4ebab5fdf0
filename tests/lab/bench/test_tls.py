"""Test the TLS layer of the load generator."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftd.lab.bench.loaders.tls import TlsSocket
from raftd.lab.secure_cluster import create_certificates
from raftd.testing.local_cluster import wait_for

pytestmark = pytest.mark.slow

#: The header of a TLS 1.3 record with one byte of data.
HEADER = bytes.fromhex("1703030012")


@pytest.fixture
def connected(tmp_path):
    """Return the files of a client, the context of a server, and their plain sockets."""
    files = create_certificates(tmp_path / "tls", [1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "tls/node-1.pem", tmp_path / "tls/node-1.key")
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), 30) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(30)
        yield files, context, client, server


def test_one_read_returns_all_records(connected):
    files, context, plain_client, plain_server = connected
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(context.wrap_socket, plain_server, server_side=True)
        client = TlsSocket(plain_client, files)
    with closing(client), accepted.result() as server:
        client.sendall(b"request")
        assert server.recv(100) == b"request"
        for record in (b"a", b"b", b"c"):
            server.sendall(record)
        wait_for(lambda: plain_client.recv(1 << 16, socket.MSG_PEEK).count(HEADER) == 3)
        assert client.recv(1 << 16) == b"abc"
        server.sendall(b"a record that takes several reads")
        assert client.recv(7) == b"a record that takes several reads"
        server.close()
        assert client.recv(100) == b""


def test_handshake_ends_if_the_server_closes_the_connection(connected):
    files, _, client, server = connected
    server.shutdown(socket.SHUT_WR)
    with pytest.raises(ssl.SSLEOFError):
        TlsSocket(client, files)
