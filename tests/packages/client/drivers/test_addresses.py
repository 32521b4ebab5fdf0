"""Test how all clients choose among the addresses of a name in the URL."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack, closing, suppress

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.epollreactor import EPollReactor

from raftd.client import AsyncClient, TwistedClient, Unreachable
from raftd.client.core import connection, node_choice
from raftd.common.errors import NodeNotListening, NodeNotResponding
from raftd.protocol.connection.admin import AdminConnection, connect_to_any
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow

NAME = "queue.test"
REFUSING, FROZEN, SILENT, HEALTHY = "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.1"

every_client = pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    """The port of a node at HEALTHY. FROZEN accepts connections, and SILENT ignores them."""
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(tmp_path_factory.mktemp("addresses"), 1))
        cluster.leader()
        _, port = cluster.address(1, "client")
        stack.enter_context(socket.create_server((FROZEN, port)))
        stack.enter_context(socket.create_server((SILENT, port), backlog=0))
        stack.enter_context(socket.create_connection((SILENT, port)))  # this fills the backlog
        yield port


class Resolver:
    """A resolver that knows NAME, and answers after `delay_s` if `is_answering` is set."""

    def __init__(self, resolve):
        self.ips = [HEALTHY]
        self.delay_s = 0
        self.is_answering = threading.Event()
        self.is_answering.set()
        self._resolve = resolve

    def __call__(self, host, port, *arguments, **options):
        if host == NAME:
            time.sleep(self.delay_s)  # a slow name server
            assert self.is_answering.wait(30)
        if not (ips := self.ips if host == NAME else [host]):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        kind, flags = socket.SOCK_STREAM, socket.AI_NUMERICHOST
        return [found for ip in ips for found in self._resolve(ip, port, type=kind, flags=flags)]


@pytest.fixture
def resolver(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolver := Resolver(socket.getaddrinfo))
    yield resolver
    resolver.is_answering.set()


@pytest.mark.extended
@every_client
@pytest.mark.parametrize("first", [REFUSING, FROZEN, SILENT])
def test_client_gets_past_the_first_address(port, resolver, monkeypatch, make, first):
    monkeypatch.setattr(connection, "_HELLO_TIMEOUT_S", 0.3)
    monkeypatch.setattr(connection, "_CONNECT_TIMEOUT_S", 0.3)
    resolver.ips = [first, HEALTHY]
    with closing(make(f"raftd://{NAME}:{port}", timeout=10)) as queue:
        assert queue.put("addresses", "a")


@pytest.mark.parametrize("first", [REFUSING, FROZEN, SILENT])
def test_command_gets_past_the_first_address(port, resolver, monkeypatch, first):
    def connect(address, timeout_s, tls, credentials, ip):
        """Shorten only the timeout that must expire."""
        assert timeout_s == 10
        return AdminConnection(address, 0.1 if ip == first else timeout_s, tls, credentials, ip)

    monkeypatch.setattr("raftd.protocol.connection.admin.AdminConnection", connect)
    resolver.ips = [first, HEALTHY]
    with connect_to_any([(NAME, port)], 10) as admin:
        assert admin.address == (NAME, port)


@pytest.mark.parametrize("lost", [REFUSING, FROZEN, SILENT, None])
def test_command_tries_a_load_balancer_again(port, monkeypatch, lost):
    """The first attempts lead to a failed node or, with None, to a failed name server."""
    answers = [lost, lost, HEALTHY]

    def find_ips(host):
        if (ip := answers.pop(0)) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [ip]

    def connect(address, timeout_s, tls, credentials, ip):
        return AdminConnection(address, 0.1 if ip == lost else timeout_s, tls, credentials, ip)

    monkeypatch.setattr("raftd.protocol.connection.admin.find_ips", find_ips)
    monkeypatch.setattr("raftd.protocol.connection.admin.AdminConnection", connect)
    with connect_to_any([(NAME, port)], 10) as admin:
        assert admin.node == 1


def test_command_gives_up_in_time_and_does_not_repeat_a_permanent_failure(port, monkeypatch):
    def find_ips(host):
        lookups.append(host)
        if host == NAME:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [host]

    lookups = []
    monkeypatch.setattr("raftd.protocol.connection.admin.find_ips", find_ips)
    with pytest.raises(NodeNotResponding, match=r"not known; .* timed out"):
        connect_to_any([(NAME, port), (FROZEN, port)], 0.1)
    assert lookups == [NAME, FROZEN]
    with pytest.raises(NodeNotListening):
        connect_to_any([(REFUSING, port)], 600)


@pytest.mark.extended
@every_client
def test_lookup_can_take_longer_than_an_attempt(port, resolver, monkeypatch, make):
    monkeypatch.setattr(node_choice, "_FIRST_LOOKUP_WAIT_S", 0.2)
    monkeypatch.setattr(connection, "_CONNECT_TIMEOUT_S", 0.2)
    resolver.delay_s = 0.4
    with closing(make(f"raftd://{NAME}:{port}", timeout=10)) as queue:
        assert queue.put("addresses", "a")


@every_client
def test_unknown_name_is_reported_and_retried(port, resolver, make):
    resolver.ips = []
    with closing(make(f"raftd://{NAME}:{port}")) as queue:
        with suppress(Unreachable):
            queue.connect(0)
        wait_for(lambda: f"cannot resolve the host name {NAME}: Name or" in queue.last_error, 5)
        resolver.ips = [HEALTHY]
        assert queue.put("addresses", "a")


@every_client
def test_busy_thread_pool_delays_neither_a_lookup_nor_the_next_address(port, resolver, make):
    def occupy_pool():
        for _ in range(32):  # no default pool is larger
            if isinstance(queue.inner, AsyncClient):
                asyncio.get_running_loop().run_in_executor(None, is_done.wait)
            else:
                queue.inner._reactor.callInThread(is_done.wait)

    resolver.ips, is_done = [], threading.Event()
    with closing(make(f"raftd://{NAME}:{port}", timeout=10)) as queue, ExitStack() as stack:
        if isinstance(getattr(queue, "inner", None), TwistedClient):
            stack.callback(queue.inner._reactor.getThreadPool().stop)
        stack.callback(is_done.set)
        if hasattr(queue, "inner"):  # the blocking client has no event loop, and so no pool
            queue._wait(occupy_pool)
        resolver.ips = [REFUSING, HEALTHY]
        assert queue.put("addresses", "a")


@every_client
def test_closed_client_does_not_connect_after_its_lookup(resolver, make):
    resolver.is_answering.clear()
    with socket.create_server((HEALTHY, 0)) as server:
        url = f"raftd://{NAME}:{server.getsockname()[1]}"
        with closing(make(url)) as queue, pytest.raises(Unreachable):
            queue.connect(0)
        resolver.is_answering.set()
        server.settimeout(0.1)
        with pytest.raises(TimeoutError):
            server.accept()


class InstalledResolver:
    """A resolver for a reactor, which answers immediately."""

    def __init__(self, ips):
        self.ips = ips

    def resolveHostName(self, receiver, host, port=0):
        receiver.resolutionBegan(None)
        for ip in self.ips:
            receiver.addressResolved(IPv4Address("TCP", ip, port))
        receiver.resolutionComplete()


@pytest.mark.parametrize(("installed", "system"), [([REFUSING, HEALTHY], []), ([], [HEALTHY])])
def test_twisted_client_uses_an_installed_resolver(port, resolver, monkeypatch, installed, system):
    monkeypatch.setattr(EPollReactor, "nameResolver", InstalledResolver(installed))
    resolver.ips = system
    with closing(VARIANTS["TwistedClient"](f"raftd://{NAME}:{port}", timeout=10)) as queue:
        assert queue.put("addresses", "a")
