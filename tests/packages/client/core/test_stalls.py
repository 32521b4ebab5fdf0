"""Test a client whose process is stalled: it still connects, and checks an old connection."""

import asyncio
import ctypes
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from raftd.client import AsyncClient, Client
from raftd.client.calls.jobs import flush
from raftd.client.drivers import base
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.server.listeners.native.operations import DRAINING
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.core.harness import PUT, Peer, Subscriber, job
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("tick_s", "ticks"), [(0.05, 40), (1, 20), (40, 20)])
def test_stalls_do_not_count_toward_the_handshake_timeout(tick_s, ticks):
    peer = Peer()
    peer.core.connected(peer.now_s)
    assert all(peer.later(tick_s) for _ in range(ticks - 1))
    assert not (peer.later(tick_s) and peer.later(tick_s))


def stall(seconds=40):
    peer = Peer()
    peer.attach()
    peer.now_s += seconds
    return peer


def answer_pings(peer):
    requests = peer.sent(object)
    assert {type(request) for request in requests} == {w.PingRequest}
    for request in requests:
        peer.reply(request.id, w.Done())


@pytest.mark.parametrize("ticks_first", [False, True])
def test_put_after_a_stall_is_sent_in_the_next_session(ticks_first):
    peer = stall()
    if ticks_first:
        peer.later(0)
    peer.submit(PUT)
    peer.reply(0, w.Done())  # it has waited in the socket
    assert peer.sent() == []
    peer.core.lost(peer.now_s, "the node closed the connection")
    (request,) = peer.attach(session=2)
    peer.reply(request.id, r.InsertedMany(7, 1, False))
    assert peer.results == [r.InsertedMany(7, 1, False)]


@pytest.mark.parametrize("next_stall_s", [0, 6])
def test_operations_follow_the_check_in_order(next_stall_s):
    peer = stall()
    submitted = [PUT, operations.Delete([(1, 1)]), operations.Kick("t", 1)]
    for operation in submitted:
        peer.submit(operation)
    peer.now_s += next_stall_s
    answer_pings(peer)
    assert [request.what for request in peer.sent()] == submitted


def test_each_stall_is_checked():
    peer = stall()
    peer.submit(PUT)
    answer_pings(peer)
    peer.sent()
    peer.now_s += 40
    peer.submit(PUT)
    assert peer.sent() == []


@pytest.mark.parametrize(
    ("seconds", "operation"),
    [(3.9, PUT), (40, operations.Delete([(1, 1)])), (40, operations.Put("t", PUT.jobs, "key"))],
    ids=["short stall", "outcome", "repeatable"],
)
def test_operation_needs_no_check(seconds, operation):
    peer = stall(seconds)
    peer.submit(operation)
    assert [request.what for request in peer.sent()] == [operation]


@pytest.mark.parametrize("obstacle", ["check", "drain", "backlog"])
@pytest.mark.parametrize("is_finished", [False, True])
def test_only_automatic_touches_overtake_a_put_that_is_held_back(obstacle, is_finished):
    peer = Subscriber(job(1, ttr_ms=8_000))
    held = peer.take()
    peer.now_s += 5 if obstacle == "check" else 3
    for _ in range(100 if obstacle == "backlog" else 1):
        peer.submit(PUT)
    sent = peer.sent()
    if obstacle == "drain":
        peer.reply(sent[0].id, DRAINING)
    peer.submit(flush().operation)
    if is_finished:
        peer.core.finish(held, operations.Delete([held.key]), peer.now_s, 60, peer.results.append)
    else:
        assert peer.later(0)
    assert peer.operations() == [operations.Touch([held.key])]


def test_unanswered_check_ends_the_connection():
    peer = stall()
    peer.submit(PUT)
    assert not all(peer.later(0.05) for _ in range(80))
    assert peer.sent() == []


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("stalls"), 1, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.load
def test_put_succeeds_after_the_session_has_expired_in_a_stall(cluster):
    async def put_after_stall(others):
        async with AsyncClient(url(cluster), silence_limit=5) as queue:
            await queue.put("stalled", "before")
            session = queue.session
            ctypes.PyDLL(None).sleep(13)  # it holds the GIL
            await queue.put("stalled", "after")
            for other in others:
                other.put("stalled", "after")
            assert queue.session != session
            return (await queue.stats("stalled")).ready

    with ExitStack() as stack:
        others = [make(url(cluster), silence_limit=5) for make in VARIANTS.values()]
        for other in others:
            stack.enter_context(closing(other)).put("stalled", "before")
        assert asyncio.run(put_after_stall(others)) == 8


def test_connection_is_checked_after_the_machine_was_suspended(cluster, monkeypatch):
    """The monotonic clock stands still meanwhile."""
    with Client(url(cluster)) as queue:
        queue.put("suspended", "before")
        link, sent = queue.core._link, []
        write = link.write
        monkeypatch.setattr(link, "write", lambda *call: (sent.append(call[0]), write(*call)))
        clock = SimpleNamespace(time=lambda: time.time() + 40, monotonic=time.monotonic)
        monkeypatch.setattr(base, "time", clock)
        queue.put("suspended", "after")
        queue.put("suspended", "again")
    kinds = [type(request) for request in sent if request.id][:3]
    assert kinds == [w.PingRequest, w.OperationRequest, w.OperationRequest]
