"""Test all clients behind a load balancer, whose members announce other addresses."""

import os
import socket
import threading
import time
from contextlib import ExitStack, closing

import pytest

from raftd.client import Client
from raftd.client.core import connection
from raftd.protocol.connection.url_parameters import resolve_files
from tests.packages.client.core.harness import FakeNode, serve_once
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow

every_client = pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def listen(stack, port=0):
    return stack.enter_context(socket.create_server(("127.0.0.1", port), backlog=0))


def start_balancer(stack, member, away_s):
    """Return the URL of a balancer that restarts when it receives the second put."""
    server = listen(stack)
    port = server.getsockname()[1]

    def run():
        serve_once(server, FakeNode([member.getsockname()], job=1), fails=True)
        time.sleep(away_s)
        with socket.create_server(("127.0.0.1", port)) as restarted:
            restarted.settimeout(10)
            serve_once(restarted, FakeNode(job=2), fails=False)

    threading.Thread(target=run, daemon=True).start()
    return f"raftd://127.0.0.1:{port}"


def count_pending_connections(port):
    with open(f"/proc/{os.getpid()}/net/tcp") as table:
        return sum(f":{port:04X} 02 " in line for line in table)  # in the state SYN-SENT


@every_client
def test_member_that_does_not_answer_does_not_delay_the_balancer(stack, monkeypatch, make):
    for name in ("_CONNECT_TIMEOUT_S", "_HURRIED_TIMEOUT_S"):
        monkeypatch.setattr(connection, name, 600)
    member = listen(stack)
    stack.enter_context(socket.create_connection(member.getsockname()))  # fills the backlog
    with closing(make(start_balancer(stack, member, 0.2), timeout=8)) as queue:
        assert [queue.put("t", "first"), queue.put("t", "second")] == [1, 2]
        deadline_s = time.monotonic() + 5
        while count_pending_connections(member.getsockname()[1]):
            assert time.monotonic() < deadline_s, "the attempt at the member was not cancelled"
            time.sleep(0.01)


@every_client
def test_client_without_discovery_uses_only_its_url(stack, make):
    member = listen(stack)
    with closing(make(f"{start_balancer(stack, member, 0.2)}?discover=false")) as queue:
        assert [queue.put("t", "first"), queue.put("t", "second")] == [1, 2]
    member.setblocking(False)
    with pytest.raises(BlockingIOError):
        member.accept()


def test_discover_is_true_or_false_and_no_file(tmp_path, monkeypatch):
    with pytest.raises(ValueError, match="discover= must be true or false"):
        Client("raftd://127.0.0.1?discover=no")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "false").touch()
    assert resolve_files("raftd://a?discover=false") == "raftd://a?discover=false"
