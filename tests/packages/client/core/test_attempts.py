"""Test the time limit, the cancellation and the progress of reserved jobs."""

import pytest
from msgspec.structs import replace

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.client.core.harness import Subscriber, job

pytestmark = pytest.mark.slow


def limited(id):
    return replace(job(id), time_limit_ms=2_000)


def test_time_limit_starts_when_the_program_receives_the_job():
    peer = Subscriber(limited(1), job(2))
    assert peer.operations() == []
    first = peer.take()
    peer.core.start(first, peer.now_s)
    assert peer.operations() == [o.StartJobs([(1, 1)])]
    peer.take()
    assert list(map(type, peer.operations())) == [o.Flow]


def test_program_can_start_the_time_limit_itself():
    peer = Subscriber(limited(1))
    peer.subscription.auto_start = False
    reservation = peer.take()
    assert peer.operations() == []
    peer.core.start(reservation, peer.now_s)
    assert peer.operations() == [o.StartJobs([(1, 1)])]


@pytest.mark.parametrize("is_repeated", [False, True], ids=["notice", "repeated delivery"])
def test_cancelled_prefetched_job_is_released_at_once(is_repeated):
    peer = Subscriber(replace(job(1), is_cancelled=is_repeated), job(2))
    if not is_repeated:
        peer.reply(0, r.StopNotice(1, 1, "cancelled"))
    release, flow = peer.operations()
    assert (release, flow.credit) == (o.Release([(1, 1)], is_unfinished=True), 1)
    assert peer.take().job.id == 2


def test_repeated_notice_calls_the_callbacks_once():
    peer = Subscriber(job(1))
    reservation = peer.take()
    reservation.on_cancelled = (lambda: peer.results.append("cancelled"),)
    peer.reply(0, r.StopNotice(1, 99, "cancelled"))
    assert not reservation.cancelled
    for _ in range(2):
        peer.reply(0, r.StopNotice(1, 1, "cancelled"))
    assert (peer.results, peer.core.is_held(reservation)) == (["cancelled"], True)


@pytest.mark.parametrize(("outage_s", "timed_out"), [(1, False), (3, True)])
def test_touch_after_a_reconnect_recovers_a_lost_notice(outage_s, timed_out):
    peer = Subscriber(limited(1))
    reservation = peer.take()
    peer.core.lost(peer.now_s, "reset")
    peer.later(outage_s)
    touch = peer.attach(epoch=2)[-1]
    assert touch.what == o.Touch([(1, 1)])
    peer.reply(touch.id, r.UnchangedJobs([1]))
    assert (reservation.lost, reservation.timed_out) == (True, timed_out)


def test_headers_count_toward_the_confirmation_of_pushed_jobs():
    peer = Subscriber(*(replace(job(id), headers=(("a", "é" * 4_000),)) for id in range(1, 21)))
    assert list(map(type, peer.operations())) == [o.Flow]


def test_progress_is_sent_once_per_second_and_the_last_report_is_kept():
    peer = Subscriber(job(1))
    reservation = peer.take()
    for step in range(1, 7):
        reservation.progress = step / 8, ""
        peer.later(0.25)
    for _ in range(8):
        peer.later(0.25)
    assert [report.fraction * 8 for report in peer.operations()] == [1, 5, 6]


@pytest.mark.parametrize("is_connected", [True, False])
def test_prefetched_job_does_not_start_after_its_time_to_live(is_connected):
    peer = Subscriber(replace(job(1), ttl_left_ms=500), replace(job(2), ttl_left_ms=501))
    if not is_connected:
        peer.core.lost(peer.now_s, "reset")
    peer.now_s += 0.5
    assert peer.take().job.id == 2
    requests = peer.sent() if is_connected else peer.attach(epoch=2)
    assert o.Release([(1, 1)], is_unfinished=True) in [request.what for request in requests]


def test_expired_job_is_released_while_the_program_is_busy():
    peer = Subscriber(replace(job(1), ttl_left_ms=500), replace(job(2), ttl_left_ms=500))
    running = peer.take()
    peer.later(0.5)
    release, flow = peer.operations()
    assert (release, flow.credit) == (o.Release([(2, 2)], is_unfinished=True), 1)
    assert peer.core.is_held(running)
    assert not peer.subscription.ready


def test_lost_job_keeps_its_credit_while_it_has_a_slot():
    peer = Subscriber(job(1), job(2))
    first, second = peer.take(), peer.take()
    first.has_slot, second.has_slot = True, False
    peer.operations()
    for lost in (first, second):
        peer.reply(0, r.StopNotice(*lost.key, "time_limit"))
    peer.later(0.05)
    assert sum(flow.credit for flow in peer.operations()) == 1
    peer.core.lost(peer.now_s, "gone")
    (subscribe,) = peer.attach(session=2)
    assert subscribe.what.credit == 1
    first.has_slot = False
    peer.later(0.05)
    assert [flow.credit for flow in peer.operations()] == [1]


@pytest.mark.parametrize("operation", [o.Delete([(1, 1)]), o.Release([(1, 1)])])
def test_finished_job_keeps_its_credit_while_it_has_a_slot(operation):
    peer = Subscriber(job(1))
    reservation = peer.take()
    reservation.has_slot = True
    peer.operations()
    peer.core.finish(reservation, operation, peer.now_s, 100, lambda result: None)
    peer.later(0.05)
    assert peer.operations() == [operation]
    reservation.has_slot = False
    peer.later(0.05)
    assert [flow.credit for flow in peer.operations()] == [1]


def collect_credit(peer):
    peer.later(0.05)
    return sum(sent.credit for sent in peer.operations() if isinstance(sent, o.Flow))


def test_lost_job_is_replaced_only_for_a_consumer_that_needs_its_credit():
    peer = Subscriber(job(1))
    first = peer.take()
    peer.reply(0, r.StopNotice(*first.key, "time_limit"))
    assert (peer.take(), collect_credit(peer)) == (None, 0)  # the other credit is unused
    peer.reply(peer.subscription.id, r.Pushed(2, job(2)))
    peer.reply(0, r.StopNotice(*peer.take().key, "time_limit"))
    assert collect_credit(peer) == 0
    assert (peer.take(), peer.take(), collect_credit(peer)) == (None, None, 1)


def test_job_of_an_ended_session_keeps_its_credit_until_the_program_finishes_it():
    peer = Subscriber(job(1))
    reservation = peer.take()
    peer.core.lost(peer.now_s, "gone")
    (subscribe,) = peer.attach(session=2)
    assert (subscribe.what.credit, collect_credit(peer)) == (1, 0)
    peer.core.finish(reservation, o.Delete([(1, 1)]), peer.now_s, 100, peer.results.append)
    assert collect_credit(peer) == 1
