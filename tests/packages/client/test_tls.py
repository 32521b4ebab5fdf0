"""Test TLS of the clients: URLs, files and the non-blocking socket."""

import select
import socket
import ssl
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlencode

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
)
from twisted.internet._resolver import GAIResolver
from twisted.internet.epollreactor import EPollReactor
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import StringTransport

from raftd.client import AsyncClient, Client
from raftd.client.drivers.twisted import build_tls_wrapper
from raftd.lab.secure_cluster import SecureCluster
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.tls import SecureSocket, TlsFiles, parse_tls_files, tunnel
from raftd.protocol.connection.url import parse_addresses
from raftd.protocol.wire.client import Members, MembersRequest
from raftd.server.pki.authority import new_authority, new_client, new_node, read_key, save
from raftd.testing.local_cluster import wait_for
from tests.packages.client.variants import VARIANTS
from tests.packages.server.pki.harness import append, new_hierarchy

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tls")
    authority = new_authority("t", 9)
    save(directory, "ca", authority)
    save(directory, "node", new_node(authority, "t", 1, ["127.0.0.1"], 9))
    save(directory, "me", new_client(authority, "t", "me", 9))
    return directory


@pytest.mark.parametrize(
    "url",
    [
        *(
            "raftds://a?ca",
            "raftds://a?ca=",
            "raftds://a?cert=x",
            "raftds://a?key=x",
            "raftds://a?ca=x&ca=y",
            "raftds://?ca=x",
        ),
        *("raftd://a?ca=x", "raftds://a/b?ca=x"),
    ],
)
def test_invalid_urls_are_rejected(url):
    def parse() -> None:
        parse_addresses(url)
        parse_tls_files(url)

    with pytest.raises(ValueError, match=r"raftds?://"):
        parse()


def test_url_with_nodes_and_files():
    url = "raftds://[::1]:7,b?ca=a%20b.pem&certificate=c.pem&key=c.key"
    assert parse_addresses(url) == [("::1", 7), ("b", 11301)]
    assert parse_tls_files(url) == TlsFiles("a b.pem", "c.pem", "c.key")


@pytest.mark.parametrize(
    "use", [lambda files: files.context(), build_tls_wrapper], ids=["ssl", "Twisted"]
)
@pytest.mark.parametrize(
    "files",
    [("no.pem",), ("ca.pem", "me.pem", "node.key"), ("me.key",), ("ca.pem", "me.pem", "no.key")],
)
def test_unusable_files_raise_value_error(directory, use, files):
    with pytest.raises(ValueError, match=r"\.pem|\.key"):
        use(TlsFiles(*(str(directory / name) for name in files)))


@pytest.mark.parametrize("use", [TlsFiles.context, build_tls_wrapper], ids=["ssl", "Twisted"])
def test_file_in_utf_16_is_reported(directory, tmp_path, use):
    (tmp_path / "ca.pem").write_text((directory / "ca.pem").read_text(), "utf-16")
    with pytest.raises(ValueError, match="pem: the file is encoded in UTF-16"):
        use(TlsFiles(str(tmp_path / "ca.pem")))


@pytest.mark.parametrize("use", [TlsFiles.context, build_tls_wrapper], ids=["ssl", "Twisted"])
def test_key_given_instead_of_a_file_name_is_not_shown(directory, use):
    with pytest.raises(ValueError, match="key=FILE") as raised:
        use(TlsFiles(str(directory / "ca.pem"), str(directory / "me.pem"), "s3cret"))
    assert "s3cret" not in str(raised.value)


class Server:
    """A TLS server that accepts one client."""

    def __init__(self, directory: Path) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "node.pem", directory / "node.key")
        self._context = context
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = self._listener.getsockname()
        self.there: ssl.SSLSocket
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        self.there = self._context.wrap_socket(self._listener.accept()[0], server_side=True)

    def connected(self) -> ssl.SSLSocket:
        self._thread.join(10)
        return self.there


def connect(server: Server, directory: Path) -> SecureSocket:
    plain = socket.create_connection(server.address, timeout=10)
    plain.setblocking(False)
    client = SecureSocket(plain, TlsFiles(str(directory / "ca.pem")).context(), "127.0.0.1")
    while not client.do_handshake():
        wait_until_readable(client)
    server.connected()
    return client


def wait_until_readable(client: SecureSocket) -> None:
    poll = select.poll()  # `select` fails for high descriptor numbers
    poll.register(client, select.POLLIN)
    poll.poll(10_000)


def receive(client: SecureSocket) -> bytes:
    """Return the next application data. TLS also sends its own records, such as tickets."""
    while True:
        wait_until_readable(client)
        with suppress(BlockingIOError):
            return client.recv(1 << 16)


def test_close_after_data_is_detected(directory):
    server = Server(directory)
    client = connect(server, directory)
    there = server.connected()
    there.sendall(b"the last answer")
    there.setblocking(False)
    with pytest.raises(ssl.SSLError):  # the close alert is sent, that of the client is missing
        there.unwrap()
    got = receive(client)
    if not client.is_at_eof:  # the data and the close alert arrived separately
        got += receive(client)
    assert (got, client.is_at_eof, client.recv(10)) == (b"the last answer", True, b"")


def test_send_to_a_closed_connection_raises_os_error(directory):
    server = Server(directory)
    client = connect(server, directory)
    server.connected().close()

    def send() -> bool:
        try:
            client.send(b"x" * 1_000)
        except OSError:
            return True
        return False

    wait_for(send, description="an error")


def test_tunnel_forwards_data_and_closes_with_either_side(directory):
    server = Server(directory)
    near = tunnel(server.address, 10, TlsFiles(str(directory / "ca.pem")))
    there = server.connected()
    data = bytes(range(256)) * 4_000

    def echo() -> None:
        got = 0
        while got < len(data):
            part = there.recv(1 << 16)
            there.sendall(part)
            got += len(part)
        there.close()

    threading.Thread(target=echo, daemon=True).start()
    threading.Thread(target=near.sendall, args=(data,), daemon=True).start()
    back = bytearray()
    while part := near.recv(1 << 16):
        back += part
    assert bytes(back) == data


@pytest.mark.filterwarnings("error::DeprecationWarning")
def test_twisted_client_uses_no_deprecated_functions(directory):
    files = TlsFiles(*(str(directory / name) for name in ("ca.pem", "me.pem", "me.key")))
    connection = build_tls_wrapper(files)(Factory.forProtocol(Protocol), "localhost").buildProtocol(
        None
    )
    connection.makeConnection(StringTransport())


def test_twisted_client_sends_intermediate_certificates(tmp_path):
    root, intermediate = new_hierarchy()
    save(tmp_path, "ca", root)
    save(tmp_path, "node", new_node(root, "t", 1, [], 9))
    save(tmp_path, "me", new_client(intermediate, "t", "me", 9))
    append(tmp_path / "me.pem", intermediate.certificate.public_bytes(Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(tmp_path / "ca.pem")
    context.load_cert_chain(tmp_path / "node.pem", tmp_path / "node.key")
    context.verify_mode = ssl.CERT_REQUIRED
    incoming, outgoing, transport = ssl.MemoryBIO(), ssl.MemoryBIO(), StringTransport()
    node = context.wrap_bio(incoming, outgoing, server_side=True)
    files = TlsFiles(*(str(tmp_path / name) for name in ("ca.pem", "me.pem", "me.key")))
    factory = build_tls_wrapper(files)(Factory.forProtocol(Protocol), "localhost")
    client = factory.buildProtocol(None)
    client.makeConnection(transport)
    incoming.write(transport.value())
    transport.clear()
    with pytest.raises(ssl.SSLWantReadError):
        node.do_handshake()
    client.dataReceived(outgoing.read())
    incoming.write(transport.value())
    node.do_handshake()
    assert node.getpeercert()


def test_names_in_a_certificate_have_no_final_dot():
    hosts = ["a.example.", "a.example", "b.example."]
    extensions = new_node(new_authority("t", 9), "t", 1, hosts, 9).certificate.extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["a.example", "b.example", "localhost"]


def test_absolute_host_name_matches_the_certificate(tmp_path, monkeypatch):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        ip, port = cluster.address(1, "client")
        resolve = Mock(return_value=socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM))
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        resolver = property(lambda reactor: GAIResolver(reactor, getaddrinfo=resolve))
        monkeypatch.setattr(EPollReactor, "nameResolver", resolver)
        url = f"raftds://localhost.:{port}?{urlencode(cluster.tls._asdict())}"
        for create in VARIANTS.values():
            with closing(create(url, timeout=10)) as queue:
                assert queue.put("absolute", "a")
        with AdminConnection(("localhost.", port), 10, cluster.tls) as connection:
            assert isinstance(connection.send_request(MembersRequest(1)).reply, Members)


@pytest.mark.parametrize("load", [TlsFiles.context, build_tls_wrapper])
@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
def test_error_for_an_encrypted_key_names_the_passphrase(directory, tmp_path, load, form):
    key, encryption = read_key(directory / "me.key"), BestAvailableEncryption(b"secret")
    (tmp_path / "me.key").write_bytes(key.private_bytes(Encoding.PEM, form, encryption))
    files = TlsFiles(f"{directory}/ca.pem", f"{directory}/me.pem", f"{tmp_path}/me.key")
    with pytest.raises(ValueError, match=r"me\.key: the key is encrypted: remove its passphrase"):
        load(files)


def test_files_are_reloaded_after_a_change_of_directory(directory, tmp_path, monkeypatch):
    monkeypatch.chdir(directory)
    (directory / "me.token").write_text("old")
    queue = AsyncClient("raftds://a?ca=ca.pem&certificate=me.pem&key=me.key&token=me.token")
    monkeypatch.chdir(tmp_path)
    (directory / "me.token").write_text("new")
    assert queue._tls.context().get_ca_certs()
    assert queue._credentials.read().token == "new"


def test_connection_needs_no_import_when_the_interpreter_exits(tmp_path, monkeypatch):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        host, port = cluster.address(1, "client")
        with Client(f"raftds://{host}:{port}?{urlencode(cluster.tls._asdict())}") as queue:
            queue.connect()
            monkeypatch.setitem(sys.modules, "ssl", None)
            assert queue.put("exit", "a")
