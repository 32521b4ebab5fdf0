"""Test the replacement of a subscription that has too many jobs or too much credit."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.client.core.harness import Subscriber, job

pytestmark = pytest.mark.slow


def hand_back(peer):
    return peer.core.hand_back(peer.subscription, 1, peer.now_s)


def test_jobs_are_released_after_the_credit_is_gone():
    peer = Subscriber(job(1), job(2))
    former, running = peer.subscription.id, peer.take()
    assert hand_back(peer)
    requests = peer.sent()
    assert [request.what for request in requests] == [
        o.Flow(former, 2, 0, 1),
        o.StopReserving(former),
        o.Release([(2, 2)], is_unfinished=True),
        o.Subscribe(["t"], 0, 1, reports_start=True),
    ]
    peer.reply(requests[1].id, r.Jobs([]))
    assert peer.take() is None
    peer.core.finish(running, o.Delete([running.key]), peer.now_s, 10, peer.results.append)
    assert peer.operations() == [o.Delete([(1, 1)]), o.Flow(peer.subscription.id, 0, 1, 1)]


def test_jobs_in_transit_are_released_before_new_jobs_can_arrive():
    peer = Subscriber(job(1))
    former = peer.subscription.id
    assert hand_back(peer)
    _, cancel, _, subscribe = peer.sent()
    assert subscribe.what.credit == 0
    peer.reply(former, r.Pushed(2, job(2)))
    assert peer.operations() == [o.Release([(2, 2)], is_unfinished=True)]
    peer.reply(cancel.id, r.Jobs([job(3)]))
    assert peer.operations() == [
        o.Release([(3, 3)], is_unfinished=True),
        o.Flow(subscribe.id, 0, 1, 1),
    ]
    peer.reply(subscribe.id, r.Pushed(1, job(4)))
    assert (peer.take().job.id, peer.take()) == (4, None)


def test_delete_that_is_rejected_later_takes_its_credit_back():
    peer = Subscriber(job(1))
    done = peer.take()
    peer.core.finish(done, o.Delete([done.key], b"result"), peer.now_s, 10, peer.results.append)
    delete = peer.sent()[0]
    assert hand_back(peer)
    peer.reply(delete.id, r.OutOfMemory())
    assert (peer.subscription.delivered, peer.subscription.unsent_credit) == (1, -1)


def test_nothing_changes_without_a_connection():
    peer = Subscriber(job(1))
    peer.core.lost(peer.now_s, "closed")
    assert not hand_back(peer)
    assert (peer.subscription.prefetch, peer.take().job.id) == (2, 1)


def test_new_connection_repeats_the_replacement():
    peer = Subscriber(job(1), job(2))
    peer.take()
    applied_id = peer.subscription.id
    assert hand_back(peer)
    sent = peer.sent()
    peer.core.lost(peer.now_s, "closed")
    repeated = peer.attach(epoch=2, last_id=applied_id)
    assert [(one.id, one.what) for one in repeated[:4]] == [(one.id, one.what) for one in sent]


def test_new_session_subscribes_with_the_reduced_credit():
    peer = Subscriber(job(1), job(2))
    peer.take().has_slot = False
    assert hand_back(peer)
    peer.core.lost(peer.now_s, "closed")
    requests = peer.attach(session=2)
    assert sum(getattr(request.what, "credit", 0) for request in requests) == 1


def test_new_prefetch_count_is_sent_only_if_it_adds_credit():
    peer = Subscriber()
    for prefetch in (1, 2, 5):
        peer.core.set_prefetch(peer.subscription, prefetch, peer.now_s)
    assert peer.operations() == [o.Flow(peer.subscription.id, 0, 3, 1)]
