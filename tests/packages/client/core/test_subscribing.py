"""Test the order of a client's subscriptions among its other requests."""

import pytest

from raftd.client.core import pending_requests
from raftd.client.errors import NotAuthorized
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.client.core.harness import PUT, Subscriber

pytestmark = pytest.mark.slow


def interrupt(peer):
    peer.subscription.was_resumed = False
    peer.core.suspend(peer.subscription, peer.now_s)
    peer.core.subscribe(peer.subscription, peer.now_s)


def test_requests_keep_their_order_after_a_reconnection():
    peer = Subscriber()
    peer.core.lost(peer.now_s, "reset")
    interrupt(peer)
    peer.submit(PUT)
    interrupt(peer)  # this subscription has not been sent, so it needs no stop
    peer.submit(PUT)
    sent = [type(request.what) for request in peer.attach(epoch=2)]
    assert sent == [o.StopReserving, o.Put, o.Subscribe, o.Put]


def test_subscription_waits_for_a_stop_that_is_held_back(monkeypatch):
    monkeypatch.setattr(pending_requests, "_MAX_IN_FLIGHT", 2)
    peer = Subscriber()
    for _ in range(2):
        peer.submit(PUT)
    interrupt(peer)
    for put in peer.sent():
        assert put.what == PUT
        peer.reply(put.id, r.InsertedMany(put.id, 1, False))
    assert list(map(type, peer.operations())) == [o.StopReserving, o.Subscribe]


def test_rejection_ends_a_subscription_unless_it_has_been_replaced():
    peer = Subscriber()
    for _ in range(2):
        interrupt(peer)
    _, replaced, _, current = peer.sent()
    peer.reply(replaced.id, r.NotAuthorized())
    assert peer.subscription.error is None
    peer.reply(current.id, r.NotAuthorized())
    assert isinstance(peer.subscription.error, NotAuthorized)
