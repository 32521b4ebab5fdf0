"""The order and the limits of the TLS handshakes of clients."""

import socket
from types import SimpleNamespace

import pytest

from raftd.common.limits import CLIENT_BUDGET_MS
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.tls.handshake_queue import (
    GRACE_S,
    MAX_STARTED,
    MAX_WAITING,
    TOO_MANY,
    HandshakeQueue,
)
from tests.packages.server.listeners.harness import BusyClient, IterationClock


class Clock(IterationClock):
    """A clock whose timers, like its calls, run in the next iteration."""

    def callLater(self, seconds, call):
        self.calls.append(call)


class Node:
    """A listener whose handshakes take `cost_ms` each."""

    def __init__(self, cost_ms=CLIENT_BUDGET_MS / 1.5):
        self.clock, self.cost_ms = Clock(), cost_ms
        self.limiter = ConnectionLimiter(self.clock, 100_000)
        self.queue = HandshakeQueue(self.clock, self.limiter)
        self.log, self.closed = [], []

    def connect(self, name, transport=None):
        connection = Connection(self, name, transport)
        self.queue.add(connection)
        self.queue.request_turn(connection)
        return connection

    def run(self, iterations):
        """Return the work of each of the next iterations."""
        work = []
        for _ in range(iterations):
            self.log.clear()
            self.clock.next_iteration()
            work.append("".join(self.log))
        return work


class Connection:
    def __init__(self, node, name, transport):
        self.node, self.name, self.transport = node, name, transport

    def start_handshake(self):
        self.node.clock.now_s += self.node.cost_ms / 1000
        self.node.log.append(self.name)

    def abort(self, reason=""):
        self.node.closed.append((self.name, reason))


def test_handshakes_follow_all_reads_and_the_newest_goes_first():
    node = Node()
    for name in "abcdefg":
        node.connect(name)
    assert not node.log
    assert node.run(5) == ["gf", "ed", "cb", "a", ""]
    assert not node.clock.calls


def test_busy_clients_leave_one_handshake_in_each_iteration():
    node = Node()
    BusyClient("x", node.clock, node.limiter, 6, CLIENT_BUDGET_MS / 1.5, node.log).resume()
    for name in "abcde":
        node.connect(name)
    assert node.run(4) == ["exx", "dxx", "c", "ba"]


def test_no_handshake_starts_for_a_client_that_has_left():
    node = Node(cost_ms=2 * CLIENT_BUDGET_MS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as client:
            accepted, _ = server.accept()
            node.connect("b")
            node.queue.remove(node.connect("lost"))
            node.connect("unread", SimpleNamespace(socket=accepted))
            client.sendall(b"hello")
        with accepted:
            assert "".join(node.run(3)) == "b"
    assert node.closed == [("unread", "")]


def test_oldest_waiting_connection_makes_room_but_not_a_started_one():
    node = Node(cost_ms=2 * CLIENT_BUDGET_MS)
    node.connect("0")
    node.run(1)
    for number in range(1, MAX_WAITING + 2):
        node.connect(str(number))
    assert (node.log, node.closed) == (["0"], [("1", TOO_MANY)])


@pytest.mark.parametrize("is_stalled", [False, True])
def test_started_handshakes_are_limited_and_only_stalled_ones_are_closed(is_stalled):
    node = Node(cost_ms=0)
    first, *_ = [node.connect(str(number)) for number in range(MAX_STARTED)]
    node.run(1)
    node.connect("new")
    assert (node.run(3), node.closed) == (["", "", ""], [])
    if is_stalled:
        node.clock.now_s += GRACE_S
    else:
        node.queue.remove(first)
    assert "".join(node.run(2)) == "new"
    assert node.closed == [(str(MAX_STARTED - 1), TOO_MANY)] * is_stalled
