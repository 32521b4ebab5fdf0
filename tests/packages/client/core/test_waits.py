"""Test waits for the end of jobs."""

from math import inf

import pytest

from raftd.client.errors import TimedOut, Unreachable
from raftd.common.limits import MAX_WAITS
from raftd.protocol.wire import client as w
from tests.packages.client.core.harness import PUT, Peer

pytestmark = pytest.mark.slow

PENDING, DONE = w.Waited("pending", "t"), w.Waited("done", "t")


def wait(peer, job=1, timeout_s=inf, done=None):
    until_s = peer.now_s + timeout_s
    done = done or (lambda reply: peer.results.append(reply))
    peer.core.wait(job, peer.now_s, until_s, until_s + 30, done)


def attached(nodes=1):
    peer = Peer(nodes)
    peer.attach()
    return peer


def test_wait_is_repeated_until_its_timeout():
    peer = attached()
    wait(peer, timeout_s=4)
    for timeout_ms in (3_000, 1_000):
        (request,) = peer.sent(w.WaitRequest)
        assert (request.timeout_ms, peer.results) == (timeout_ms, [])
        peer.now_s += timeout_ms / 1000
        peer.reply(request.id, PENDING)
    assert list(map(type, peer.results)) == [TimedOut]
    assert peer.sent(w.WaitRequest) == []


@pytest.mark.parametrize("session", [1, 2], ids=["same session", "new session"])
def test_wait_is_repeated_after_a_reconnect(session):
    peer = attached()
    wait(peer)
    peer.core.lost(peer.now_s, "reset")
    (request,) = peer.attach(epoch=2, session=session, kind=w.WaitRequest)
    peer.reply(request.id, DONE)
    assert peer.results == [DONE]


def test_wait_ends_without_a_reachable_node():
    peer = attached()
    wait(peer, timeout_s=10)
    peer.reply(peer.sent(w.WaitRequest)[0].id, PENDING)
    peer.core.lost(peer.now_s, "reset")
    wait(peer, timeout_s=10)
    peer.later(11)
    assert list(map(type, peer.results)) == [TimedOut]
    peer.later(30)
    wait(peer)
    peer.core.abandon()
    assert list(map(type, peer.results)) == [TimedOut, Unreachable, Unreachable]


def test_waits_beyond_the_limit_of_the_node_poll():
    peer = attached()
    last = MAX_WAITS + 100
    for job in range(1, last + 1):
        wait(peer, job)
    held = []

    def answer_polls(ended):
        while requests := peer.sent(w.WaitRequest):
            assert len(held) + len(requests) <= MAX_WAITS
            held.extend(request for request in requests if request.timeout_ms)
            for request in requests:
                if not request.timeout_ms:
                    peer.reply(request.id, DONE if request.job == ended else PENDING)

    answer_polls(ended=last)
    assert peer.results == [DONE]
    peer.later(3)
    answer_polls(ended=last - 1)
    assert peer.results == [DONE] * 2
    peer.submit(PUT)
    assert [request.what for request in peer.sent()] == [PUT]
    peer.reply(held[0].id, DONE)
    (request,) = peer.sent(w.WaitRequest)
    assert (request.job, request.timeout_ms) == (len(held) + 1, 3_000)


def test_cancelled_wait_is_not_repeated():
    peer = attached()
    done = peer.results.append
    wait(peer, done=done)
    (request,) = peer.sent(w.WaitRequest)
    peer.core.cancel_call(done, peer.now_s)
    peer.reply(request.id, PENDING)
    assert (peer.results, peer.sent(w.WaitRequest)) == ([], [])
