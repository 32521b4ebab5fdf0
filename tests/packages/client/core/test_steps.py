"""Test deletes with successors."""

import pytest

from raftd.client.core.reservations import Subscription
from raftd.client.errors import OutcomeUnknown
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from tests.packages.client.core.harness import PUT, Peer, job

pytestmark = pytest.mark.slow

STEP = o.DeleteAndPut((1, 1), [PUT])


class Stepper(Peer):
    """A client that has received one job, and has submitted `STEP` for it."""

    def __init__(self, level=FEATURE_LEVEL):
        super().__init__()
        self.attach(level=level)
        self.subscription = Subscription(["t"], 1, lambda: None)
        self.core.subscribe(self.subscription, self.now_s)
        (request,) = self.sent()
        self.reply(request.id, r.Subscribed())
        self.reply(request.id, r.Pushed(1, job(1)))
        self.job = self.core.take(self.subscription, self.now_s)
        self.step()

    def step(self):
        self.core.finish(self.job, STEP, self.now_s, self.now_s + 10, self.results.append)


def test_job_is_renewed_after_a_rejected_step_and_earns_one_credit():
    peer = Stepper()
    step, flow = peer.sent()
    peer.reply(step.id, r.TubeFull())
    peer.later(1)
    assert [request.what for request in peer.sent()] == [o.Touch([(1, 1)])]
    peer.step()
    assert (flow.what.credit, [request.what for request in peer.sent()]) == (1, [STEP])


def test_step_is_resent_with_its_id_after_a_failover():
    peer = Stepper()
    step, _ = peer.sent()
    peer.core.lost(peer.now_s, "closed")
    resent = peer.attach(epoch=2)[0]
    assert (resent.id, resent.what) == (step.id, STEP)


def test_step_is_not_repeated_in_a_new_session():
    peer = Stepper()
    peer.core.lost(peer.now_s, "closed")
    assert STEP not in [request.what for request in peer.attach(session=2)]
    assert (list(map(type, peer.results)), peer.core.is_held(peer.job)) == ([OutcomeUnknown], False)


def test_older_node_leaves_the_job_reserved(monkeypatch):
    monkeypatch.setattr(o.DeleteAndPut, "since", FEATURE_LEVEL)
    peer = Stepper(level=MIN_LEVEL)
    assert "upgrade all nodes" in str(peer.results[0])
    assert peer.core.is_held(peer.job)
    assert peer.sent() == []


def test_end_of_a_subscription_does_not_release_a_job_whose_step_is_in_flight():
    peer = Stepper()
    first, _ = peer.sent()
    peer.reply(first.id, r.TubeFull())
    peer.core.unsubscribe(peer.subscription, peer.now_s)
    peer.step()
    stop, step = (request for request in peer.sent() if type(request.what) is not o.Flow)
    peer.reply(stop.id, r.Jobs([job(1)]))  # the delivery was not confirmed
    peer.reply(step.id, r.TubeFull())
    assert o.Release not in [type(request.what) for request in peer.sent()]
    assert peer.core.is_held(peer.job)
