"""Test clients of a node that closes all connections, as a node without a leader does."""

import socket
import time
from contextlib import closing
from unittest.mock import Mock

import pytest

from raftd.client import Unreachable
from raftd.client.core import connection
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import wait_for
from tests.packages.client.core.harness import Peer, Subscriber, job
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow


@pytest.mark.extended
@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_refused_client_reconnects_immediately(make, monkeypatch):
    """The client does not wait for the hello to time out if the connection has ended."""
    monkeypatch.setattr(connection, "_HELLO_TIMEOUT_S", 30.0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(5)
        with closing(make(f"raftd://127.0.0.1:{server.getsockname()[1]}", timeout=0.3)) as queue:
            with pytest.raises(Unreachable):
                queue.put("t", "a")  # no call is pending when the connection ends
            with server.accept()[0]:
                time.sleep(0.1)
            with server.accept()[0]:
                pass


@pytest.mark.extended
@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_calls_time_out_while_the_hello_has_no_reply(make, monkeypatch):
    monkeypatch.setattr(connection, "_HELLO_TIMEOUT_S", 30.0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(5)
        with closing(make(f"raftd://127.0.0.1:{server.getsockname()[1]}", timeout=0.3)) as queue:
            for _ in range(2):
                began = time.monotonic()
                with pytest.raises(Unreachable):
                    queue.put("t", "a")
                assert time.monotonic() - began < 5
                time.sleep(0.2)


@pytest.mark.extended
@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_tls_handshake_counts_toward_the_timeout_of_the_connection(make, monkeypatch):
    monkeypatch.setattr(connection, "_HELLO_TIMEOUT_S", 30.0)
    monkeypatch.setattr(connection, "_CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        with closing(make(f"raftds://{address}")) as queue:
            with pytest.raises(Unreachable):
                queue.connect(0)
            wait_for(lambda: queue.last_error == f"{address}: timed out", 5)
            with frozen.accept()[0] as abandoned:
                abandoned.settimeout(5)
                while abandoned.recv(4096):  # until the client has closed it
                    pass


@pytest.mark.parametrize("name", ["Client", "AsyncClient"])
def test_name_resolution_error_is_reported(name, monkeypatch):
    error = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=error))
    with closing(VARIANTS[name]("raftd://queue.invalid")) as queue:
        with pytest.raises(Unreachable):
            queue.connect(0.05)
        wait_for(lambda: error.strerror in queue.last_error, 5)


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_each_node_is_tried_every_two_seconds_in_a_long_outage(nodes):
    peer, attempts = Peer(nodes), []
    while peer.now_s < 45:
        if peer.core.wants_connection(peer.now_s):
            attempts.append(peer.now_s)
            peer.core.lost(peer.now_s, "refused")
        peer.later(0.01)
    rounds = [end - start for start, end in zip(attempts, attempts[nodes:], strict=False)]
    assert max(rounds) < 2.1
    assert rounds[-1] >= 1


def time_attempts(peer, count, connects=True):
    """Return the seconds after which the client gives up each of its next attempts."""
    durations_s = []
    for _ in range(count):
        while not peer.core.wants_connection(peer.now_s):
            peer.later(0.05)
        began_s = peer.now_s
        peer.core.connecting(began_s)
        if connects:
            peer.core.connected(began_s)
        while peer.later(0.05):
            pass
        peer.core.lost(peer.now_s, "")
        durations_s.append(round(peer.now_s - began_s))
    return durations_s


def test_hellos_to_a_slow_cluster_get_more_time():
    peer = Peer(3)
    assert time_attempts(peer, 5) == [2, 4, 8, 16, 16]
    peer.attach()
    peer.reply(-1, w.Done())
    peer.core.lost(peer.now_s, "closed")
    assert time_attempts(peer, 5) == [2, 2, 2, 4, 8]


def test_client_with_jobs_does_not_wait_at_one_node_until_its_session_ends():
    worker = Subscriber(job(1))
    worker.core.lost(worker.now_s, "closed")
    assert time_attempts(worker, 4) == [2, 4, 4, 4]


def test_connections_get_more_time_once_all_nodes_have_timed_out():
    assert time_attempts(Peer(3), 5, connects=False) == [2, 2, 2, 4, 4]
