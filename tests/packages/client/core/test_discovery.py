"""Test the addresses that clients learn from the cluster."""

import socket
import threading
import time
from contextlib import ExitStack, closing
from random import Random

import pytest

from raftd.client.core import connection
from raftd.client.core.core import Core
from raftd.client.retry import Retry
from raftd.protocol.connection.credentials import NO_CREDENTIALS
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from tests.packages.client.core.harness import PUT, FakeNode, serve_once
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow


def talk(core, node, now_s):
    """Connect the client to `node`. Return whether it keeps the connection."""
    assert core.wants_connection(now_s)
    core.connected(now_s)
    while data := core.output():
        if not core.received(node.answer(data), now_s):
            return False
    return True


def find_attempts(core):
    """Return the hosts that the client tries while all connections fail."""
    hosts = set()
    for now_s in range(100, 200, 10):
        core.lost(now_s, "refused")
        assert core.wants_connection(now_s + 5)
        hosts.add(core.address[0])
    return hosts


@pytest.mark.parametrize(
    ("source", "usable"), [("192.0.2.1", set()), ("localhost", {"127.0.0.2", "::1"})]
)
def test_wildcard_and_remote_loopback_addresses_are_ignored(source, usable):
    core = Core([(source, 1)], "", Random(1), Retry())
    hosts = ["0.0.0.0", "::", "::ffff:0.0.0.0", "127.0.0.2", "::1", "192.0.2.2"]
    talk(core, FakeNode([(host, 2) for host in hosts]), 0)
    assert find_attempts(core) == {source, "192.0.2.2", *usable}


def test_addresses_of_former_members_are_forgotten():
    core = Core([("url", 1)], "", Random(1), Retry())
    talk(core, FakeNode([("192.0.2.1", 1), ("192.0.2.2", 1)]), 0)
    core.lost(1, "closed")
    talk(core, FakeNode([("192.0.2.1", 1), ("192.0.2.3", 1)]), 1)
    assert find_attempts(core) == {"url", "192.0.2.1", "192.0.2.3"}


@pytest.fixture
def failing_over():
    """A client with a pending put that is about to try a learned address, and its results."""
    core, results = Core([("url", 1)], "", Random(1), Retry()), []
    talk(core, FakeNode([("192.0.2.1", 1)]), 0)
    core.lost(-1, "closed")
    assert core.wants_connection(-1)  # the address in the URL comes first
    core.lost(-1, "refused")
    core.submit(PUT, 0, 30, results.append)
    return core, results


def test_learned_address_is_not_used_for_another_cluster(failing_over):
    core, results = failing_over
    assert not talk(core, FakeNode(cluster_id=b"other", job=666), 0)
    assert core.last_error == "192.0.2.1:1 belongs to another cluster"
    core.lost(0, "")
    assert talk(core, FakeNode(job=2), 1)
    assert results == [r.InsertedMany(2, 1, False)]


def test_failed_login_at_a_learned_address_does_not_fail_calls(failing_over):
    core, results = failing_over
    assert core.wants_connection(0)
    core.connected(0)
    refusal = w.Answer(0, 0, w.Failed(AdminOutcome.NOT_AUTHORIZED, "unknown user"))
    assert not core.received(w.encode_response(refusal), 0)
    assert results == []


def test_password_does_not_keep_a_session_at_one_silent_node():
    core = Core([("url", 1)], "", Random(1), Retry())
    talk(core, FakeNode([("192.0.2.1", 1)]), 0)
    core.lost(0, "closed")
    waits_s = []
    for start_s in (10, 20, 30):
        assert core.wants_connection(start_s)
        core.connected(start_s, NO_CREDENTIALS._replace(user="ann", password="secret"))
        ticks = next(tick for tick in range(99) if not core.tick(start_s + tick / 10))
        waits_s.append(round(ticks / 10))
        core.lost(start_s + 6, "")
    assert waits_s == [2, 2, 5]


@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_slow_and_unknown_names_do_not_delay_failover(make, monkeypatch):
    """After its first lookup, even the name of the surviving node resolves slowly."""
    resolve, is_over, resolved = socket.getaddrinfo, threading.Event(), threading.Event()

    def getaddrinfo(host, *arguments, **options):
        if host == "alive.test" and not resolved.is_set():
            resolved.set()
            host = "127.0.0.1"
        if host.endswith(".test"):
            is_over.wait(20 if host != "unknown.test" else 0)
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        first_port, port = (server.getsockname()[1] for server in servers)
        members = [(f"{name}.test", port) for name in ("slow", "slower", "unknown", "alive")]
        for job, server in enumerate(servers, 1):
            node = FakeNode(members, job=job)
            threading.Thread(target=serve_once, args=(server, node, job == 1), daemon=True).start()
        queue = stack.enter_context(closing(make(f"raftd://127.0.0.1:{first_port}", timeout=8)))
        stack.callback(is_over.set)
        assert queue.put("t", "first") == 1
        began = time.monotonic()
        assert queue.put("t", "second") == 2
        assert time.monotonic() - began < 4


@pytest.mark.extended
@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_client_does_not_wait_long_at_the_address_of_a_replaced_pod(monkeypatch, make):
    monkeypatch.setattr(connection, "_CONNECT_TIMEOUT_S", 600)
    monkeypatch.setattr(connection, "_HELLO_TIMEOUT_S", 600)
    with ExitStack() as stack:
        first, silent, last = (
            stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0)) for _ in range(3)
        )
        stack.enter_context(socket.create_connection(silent.getsockname()))  # fills the backlog
        members = [server.getsockname() for server in (first, silent, last)]
        for job, server in enumerate((first, last), 1):
            node = FakeNode(members, job=job)
            threading.Thread(target=serve_once, args=(server, node, job == 1), daemon=True).start()
        url = f"raftd://127.0.0.1:{first.getsockname()[1]}"
        queue = stack.enter_context(closing(make(url, timeout=20)))
        assert [queue.put("t", "first"), queue.put("t", "second")] == [1, 2]
