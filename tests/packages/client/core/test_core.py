"""Test the core of the clients with simulated bytes and time."""

from math import inf

import pytest

from raftd.client.core import deletes
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.errors import LostReservation, NotAuthorized, OutcomeUnknown, Unreachable
from raftd.common.limits import MAX_WAITING_RESERVES
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from tests.packages.client.core.harness import PUT, Peer, encode_hello, job

pytestmark = pytest.mark.slow


def test_operation_without_a_reply_is_repeated_with_its_id():
    peer = Peer()
    peer.submit(PUT)
    (first,) = peer.attach()
    peer.core.lost(peer.now_s, "gone")
    assert peer.attach(2) == [first]
    peer.reply(first.id, r.InsertedMany(7, 1, False))
    assert peer.results == [r.InsertedMany(7, 1, False)]
    assert peer.core.resumed == 1


def test_confirmed_replies_and_waiting_reserves():
    peer = Peer()
    peer.attach()
    peer.submit(operations.Reserve(["t"], 1, None))
    peer.submit(PUT)
    peer.submit(PUT)
    wait, first, second = peer.sent()
    assert (first.answered, first.waiting, second.answered) == (first.id, [wait.id], first.id)
    peer.reply(second.id, r.InsertedMany(2, 1, False))
    peer.submit(PUT)
    assert peer.sent()[0].answered == first.id


def test_only_safe_operations_are_repeated_in_a_new_session():
    peer = Peer()
    peer.attach()
    keyed = operations.Put("t", PUT.jobs, "key")
    safe = [keyed, operations.Declare("t"), operations.Reserve(["t"], 1, None)]
    for what in (PUT, *safe):
        peer.submit(what)
    before = peer.sent()
    peer.core.lost(peer.now_s, "gone")
    again = peer.attach(session=2)
    assert [request.what for request in again] == safe
    assert min(request.id for request in again) > max(request.id for request in before)
    assert [type(one) for one in peer.results] == [OutcomeUnknown]


def test_closed_client_starts_no_session():
    """A late hello started the subscription, and the pushed jobs then counted a failed attempt."""
    peer = Peer()
    peer.core.subscribe(Subscription(["t"], 5, lambda: None), peer.now_s)
    peer.submit(PUT)
    peer.core.connected(peer.now_s)
    peer.core.output()
    peer.core.close(peer.now_s, peer.results.append)
    assert not peer.core.received(encode_hello(), peer.now_s)
    assert peer.sent() == []
    peer.core.abandon()
    assert [type(one) for one in peer.results] == [Unreachable, Unreachable]


def test_new_session_is_recognized_by_its_number():
    """If the first hello of a new session was lost, its put was repeated with the same id.

    The put took effect twice.
    """
    peer = Peer()
    peer.attach()
    peer.submit(PUT)
    peer.sent()
    peer.core.lost(peer.now_s, "gone")
    peer.core.connected(peer.now_s)
    peer.core.output()
    peer.core.lost(peer.now_s, "gone before the node's hello has come")
    assert peer.attach(session=2, epoch=2) == []
    assert [type(one) for one in peer.results] == [OutcomeUnknown]


def test_session_with_the_same_number_in_another_cluster_is_new():
    peer = Peer()
    peer.attach()
    peer.core.subscribe(Subscription(["t"], 5, lambda: None), peer.now_s)
    peer.submit(PUT)
    peer.core.lost(peer.now_s, "gone")
    assert [type(request.what) for request in peer.attach(epoch=1)] == [operations.Subscribe]
    assert [type(one) for one in peer.results] == [OutcomeUnknown]


def test_operation_of_an_ended_session_has_an_unknown_outcome():
    """A put with a key that waited for the next session was reported as never sent."""
    peer = Peer()
    peer.attach()
    peer.submit(operations.Put("t", PUT.jobs, "key"), 5.0)
    for _ in range(100):
        peer.submit(PUT, 1e9, lambda result: None)
    peer.core.lost(peer.now_s, "gone")
    peer.core._unsent.appendleft(
        peer.core._in_flight.popitem(last=False)[1]
    )  # too many operations are in flight to repeat it now
    peer.later(6.0)
    assert [type(one) for one in peer.results] == [OutcomeUnknown]


def test_callback_can_send_requests_after_the_end_of_the_session():
    """The client sent the request of a callback, but then discarded its state."""
    peer = Peer()
    peer.attach()
    peer.submit(PUT, done=lambda error: peer.submit(PUT))
    peer.sent()
    peer.core.lost(peer.now_s, "gone")
    (again,) = peer.attach(session=2)
    peer.reply(again.id, r.InsertedMany(1, 1, False))
    assert peer.results == [r.InsertedMany(1, 1, False)]


def test_callback_of_a_timeout_can_close_the_client():
    """This removed the requests that were still to be reported, and the timer stopped."""
    peer = Peer()

    def end(error: Exception) -> None:
        peer.results.append(type(error))
        peer.core.abandon()

    for _ in range(3):
        peer.submit(PUT, 1.0, end)
    peer.core.read(
        lambda id: w.TubeRequest(id, "t"), 0.0, 1.0, lambda error: peer.results.append(type(error))
    )
    peer.later(2.0)
    assert peer.results == [Unreachable] * 4


def test_large_pushed_jobs_are_confirmed_early():
    peer = Peer()
    subscription = Subscription(["t"], 100, lambda: None)
    peer.attach()
    peer.core.subscribe(subscription, peer.now_s)
    (subscribe,) = peer.sent()
    peer.reply(subscribe.id, r.Subscribed())
    for number in range(1, 6):
        peer.reply(subscribe.id, r.Pushed(number, job(number, bytes(60_000))))
    (flow,) = peer.sent()
    assert flow.what == operations.Flow(subscribe.id, 5, 0, 1)


def test_credit_is_sent_for_several_jobs_together():
    peer = Peer()
    subscription = Subscription(["t"], 4, lambda: None)
    peer.attach()
    peer.core.subscribe(subscription, peer.now_s)
    (subscribe,) = peer.sent()
    for number in range(1, 5):
        peer.reply(subscribe.id, r.Pushed(number, job(number)))
    for _ in range(2):
        held = subscription.ready.popleft()
        peer.core.finish(held, operations.Delete([held.key]), peer.now_s, 9.0, peer.results.append)
    _, _, flow = peer.sent()
    assert flow.what == operations.Flow(subscribe.id, 4, 2, 1)


def test_credit_that_handlers_need_waits_for_no_tick():
    peer = Peer()
    subscription = Subscription(["t"], 100, lambda: None, concurrency=100)
    peer.attach()
    peer.core.subscribe(subscription, peer.now_s)
    (subscribe,) = peer.sent()
    peer.reply(subscribe.id, r.Subscribed())
    for number in range(1, 101):
        peer.reply(subscribe.id, r.Pushed(number, job(number)))
    for _ in range(52):
        held = peer.core.take(subscription, peer.now_s)
        peer.core.finish(held, operations.Delete([held.key]), peer.now_s, 9.0, peer.results.append)
    sent = peer.sent()
    flows = [request.what for request in sent if isinstance(request.what, operations.Flow)]
    assert [flow.credit for flow in flows] == [1] * 8 + [32]  # 16 operations make it busy
    peer.reply(sent[0].id, r.UnchangedJobs([]))
    assert [request.what.credit for request in peer.sent()] == [12]


def test_idle_client_sends_credit_with_the_outcome():
    peer = Peer()
    subscription = Subscription(["t"], 32, lambda: None)
    peer.attach()
    peer.core.subscribe(subscription, peer.now_s)
    (subscribe,) = peer.sent()
    peer.reply(subscribe.id, r.Pushed(1, job(1)))
    held = subscription.ready.popleft()
    delete = operations.Delete([held.key])
    peer.core.finish(held, delete, peer.now_s, 9.0, peer.results.append)
    sent = [request.what for request in peer.sent()]
    assert sent == [delete, operations.Flow(subscribe.id, 1, 1, 1)]


def test_number_of_running_jobs_is_reported():
    peer = Peer()
    subscription = Subscription(["t"], 4, lambda: None)
    peer.attach()
    peer.core.subscribe(subscription, peer.now_s)
    (subscribe,) = peer.sent()
    assert subscribe.what == operations.Subscribe(["t"], 4, 1, reports_start=True)
    for number in range(1, 5):
        peer.reply(subscribe.id, r.Pushed(number, job(number)))

    def take() -> Reservation:
        reservation = peer.core.take(subscription, peer.now_s)
        assert reservation is not None
        return reservation

    def finish(reservation: Reservation) -> None:
        peer.core.finish(
            reservation, operations.Delete([reservation.key]), peer.now_s, 9.0, peer.results.append
        )
        (delete,) = peer.sent()
        peer.reply(delete.id, r.UnchangedJobs([]))

    finish(take())
    first = take()
    assert peer.sent() == []
    second = take()
    (flow,) = peer.sent()
    assert flow.what == operations.Flow(subscribe.id, 4, 1, 2)
    finish(second)
    take()
    assert peer.core.take(subscription, peer.now_s) is None
    assert [request.what for request in peer.sent()] == []
    assert peer.core.is_held(first)


def test_excess_reserves_wait_in_the_client():
    peer = Peer()
    peer.attach()
    for _ in range(MAX_WAITING_RESERVES + 20):
        peer.submit(operations.Reserve(["t"], 1, None), 1e9)
    peer.submit(PUT)
    sent = peer.sent()
    assert len(sent) == MAX_WAITING_RESERVES + 1
    assert sent[-1].what == PUT
    assert len(sent[-1].waiting) == MAX_WAITING_RESERVES
    peer.reply(sent[0].id, r.Jobs([]))
    assert [request.what for request in peer.sent()] == [operations.Reserve(["t"], 1, None)]


def test_excess_reserve_is_reported_and_keeps_its_timeout(caplog):
    peer = Peer()
    peer.attach()
    for _ in range(MAX_WAITING_RESERVES):
        peer.submit(operations.Reserve(["t"], 1, None), 1e9)
    peer.sent()
    peer.submit(operations.Reserve(["u"], 1, 1_000))
    peer.later(0.5)
    assert peer.sent() == []
    peer.later(0.5)
    assert [request.what for request in peer.sent()] == [operations.Reserve(["u"], 1, 0)]
    assert caplog.text.count("more than 128 reserves are waiting") == 1


def test_reserved_jobs_are_touched_together():
    peer = Peer()
    peer.attach()
    peer.submit(operations.Reserve(["t"], 2))
    (reserve,) = peer.sent()
    peer.reply(reserve.id, r.Jobs([job(1, ttr_ms=3_000), job(2, ttr_ms=3_000)]))
    held = list(peer.core.reservations.values())
    peer.later(1.1)
    (touch,) = peer.sent()
    assert touch.what == operations.Touch([(1, 1), (2, 2)])
    peer.reply(touch.id, r.UnchangedJobs([2]))
    assert [one.lost for one in held] == [False, True]


def test_late_job_is_released():
    peer = Peer()
    peer.attach()
    peer.submit(operations.Reserve(["t"], 1, None), 1.0)
    (reserve,) = peer.sent()
    peer.later(1.1)
    assert peer.results == [r.Jobs([])]
    assert [request.what for request in peer.sent()] == [operations.StopReserving(reserve.id)]
    peer.reply(reserve.id, r.Jobs([job(5)]))
    assert [request.what for request in peer.sent()] == [
        operations.Release([(5, 5)], is_unfinished=True)
    ]
    assert not peer.core.reservations


def test_client_can_detach_after_a_cancelled_reserve():
    peer = Peer()
    peer.attach()
    done = peer.results.append
    peer.submit(operations.Reserve(["t"], 1, None), done=done)
    peer.core.cancel_call(done, peer.now_s)
    peer.core.close(peer.now_s, done, keeps_jobs=True)
    _, cancel = peer.sent()
    peer.reply(cancel.id, r.Jobs([]))
    (end,) = peer.sent()
    assert end.what == operations.End(True)
    peer.reply(end.id, r.Ended())
    assert peer.results == [r.Ended()]


def test_silent_node_is_disconnected():
    peer = Peer()
    peer.attach()
    assert [peer.later(0.5) for _ in range(9)] == [True] * 8 + [False]


@pytest.mark.parametrize("before_s", [0.1, 1.6])
def test_stall_of_the_client_is_not_blamed_on_the_node(before_s):
    peer = Peer()
    peer.attach()
    assert peer.later(before_s)
    assert peer.later(40)
    assert peer.later(0.5)
    assert not all(peer.later(0.5) for _ in range(5))  # the node has not answered the ping


def delete_without_waiting(peer, count):
    peer.attach()
    peer.submit(operations.Reserve(["t"], 100), done=lambda jobs: None)
    peer.reply(peer.sent()[0].id, r.Jobs([job(id) for id in range(count)]))
    for held in list(peer.core.reservations.values()):
        peer.core.finish(held, operations.Delete([held.key]), 0, inf, peer.results.append)


@pytest.fixture
def batching(monkeypatch):
    """A peer whose client batches deletes from the start."""
    monkeypatch.setattr(deletes, "SEPARATE_DELETES", 0)
    return Peer()


def test_first_deletes_are_sent_immediately():
    peer = Peer()
    delete_without_waiting(peer, 50)
    assert len(peer.sent()) == 50


def test_batched_deletes_have_separate_results(batching):
    delete_without_waiting(batching, 7)
    batching.reply(batching.sent()[0].id, r.UnchangedJobs([]))
    (batch,) = batching.sent()
    assert batch.what == operations.Delete([(4, 4), (5, 5), (6, 6)])
    batching.reply(batch.id, r.UnchangedJobs([5]))
    assert list(map(type, batching.results[1:])) == [
        r.UnchangedJobs,
        LostReservation,
        r.UnchangedJobs,
    ]


def test_reports_are_batched_unless_they_have_an_error(batching):
    delete_without_waiting(batching, 4)
    batching.sent()
    done, failed = operations.AttemptReport("done"), operations.AttemptReport("failed", error="no")
    for id, report in enumerate([done, done, failed], 10):
        reservation = batching.core._add_reservation(job(id), 0)
        delete = operations.Delete([reservation.key], reports={id: report})
        batching.core.finish(reservation, delete, 0, inf, batching.results.append)
    sent = [request.what.reports for request in batching.sent()]
    assert sent == [{10: done, 11: done}, {12: failed}]


@pytest.mark.parametrize("level", [12, 13])
def test_deletes_with_small_results_share_an_operation(batching, level):
    def delete(id, result):
        reservation = batching.core._add_reservation(job(id), 0)
        operation = operations.Delete([reservation.key], result)
        batching.core.finish(reservation, operation, 0, inf, batching.results.append)

    delete_without_waiting(batching, 4)
    batching.core.cluster_level = level
    first, *_ = batching.sent()
    delete(10, b"a"), delete(11, b""), delete(12, b"b")
    sent = batching.sent()
    if level == 12:
        assert [each.what.result for each in sent] == [b"a", b"", b"b"]
        return
    assert sent == []
    batching.reply(first.id, r.UnchangedJobs([]))
    with_results, other = batching.sent()
    assert with_results.what == operations.Delete([(10, 10), (12, 12)], results=(b"a", b"b"))
    assert other.what == operations.Delete([(11, 11)])
    batching.reply(with_results.id, r.UnchangedJobs([12]))
    assert type(batching.results[-1]) is LostReservation
    assert not deletes.can_batch(operations.Delete([(13, 13)], bytes(5_000)))


def test_batch_of_large_results_is_sent_before_it_exceeds_their_limit(batching):
    delete_without_waiting(batching, 4)
    batching.core.cluster_level = 13
    batching.sent()
    for id in range(10, 150):
        reservation = batching.core._add_reservation(job(id), 0)
        delete = operations.Delete([reservation.key], bytes(4_096))
        batching.core.finish(reservation, delete, 0, inf, batching.results.append)
    assert [len(each.what.results) for each in batching.sent()] == [64, 64]


def test_batched_deletes_precede_the_end_of_the_session(batching):
    delete_without_waiting(batching, 500)
    batching.core.close(0, batching.results.append)
    *sent, end = batching.sent()
    assert [len(request.what.jobs) for request in sent] == [1, 1, 1, 1, 400, 96]
    assert end.what == operations.End()


def test_batched_deletes_fail_when_the_driver_stops(batching):
    delete_without_waiting(batching, 6)
    batching.core.abandon()
    assert list(map(type, batching.results)) == [Unreachable] * 2 + [OutcomeUnknown] * 4


def test_timeout_while_connected_does_not_show_an_earlier_problem():
    peer = Peer()
    peer.core.lost(0, "Connection refused")
    peer.attach()
    peer.core.read(w.MembersRequest, 0, 1, peer.results.append)
    peer.later(1)
    assert str(peer.results[0]).startswith("request to node:1 timed out")


def test_subscription_fails_when_its_permission_is_revoked():
    peer = Peer()
    subscription = Subscription(["t"], 1, lambda: None)
    peer.core.subscribe(subscription, 0)
    (subscribe,) = peer.attach()
    peer.reply(subscribe.id, r.Subscribed())
    peer.reply(subscribe.id, r.NotAuthorized())
    assert isinstance(subscription.error, NotAuthorized)


@pytest.mark.parametrize(
    ("operation", "count"), [(operations.Reserve(["t"], 1, None), 1), (PUT, 0)]
)
def test_worker_reports_an_outage_once(operation, count):
    peer, messages = Peer(), []
    peer.core.on_outage = messages.append
    peer.submit(operation)
    for _ in range(2):
        peer.core.lost(0, "refused")
        peer.later(0)
        assert messages == ["no node is reachable; retrying: refused"] * count
    peer.attach()
    assert messages[1:] == ["reconnected to a node"] * count


def test_node_that_is_down_does_not_hide_the_refusal_of_another_node():
    core = Peer(2).core
    core.nodes.choose(0)
    port = core.address[1]
    core.connected(0)
    assert not core.received(
        w.encode_response(w.Answer(0, 0, w.Failed(AdminOutcome.BUSY, "no slot"))), 0
    )
    core.lost(0, "")
    assert core.last_error == "no slot"
    for expected in (f"down; node:{port}: no slot", "down", "down"):
        core.nodes.choose(0)
        core.lost(0, "down")
        assert core.last_error == expected


def reserve_one_job_twice(peer):
    """Return an expired reservation and the current reservation of the same job."""
    for token in (10, 11):
        peer.submit(operations.Reserve(["t"]), done=lambda jobs: None)
        peer.reply(peer.sent()[-1].id, r.Jobs([r.Job(9, token, "t", b"", 1, 1_000, 0)]))
    return list(peer.core.reservations.values())


def test_failed_touch_does_not_affect_a_newer_reservation():
    peer = Peer()
    peer.attach()
    expired, current = reserve_one_job_twice(peer)
    peer.later(0.5)
    (touch,) = peer.sent()
    peer.reply(touch.id, r.UnchangedJobs([9]))
    assert (expired.lost, current.lost) == (True, False)


def test_failed_delete_does_not_affect_a_newer_reservation(batching):
    delete_without_waiting(batching, 4)
    first, *_ = batching.sent()
    for held in reversed(reserve_one_job_twice(batching)):
        batching.core.finish(held, operations.Delete([held.key]), 0, inf, batching.results.append)
    batching.reply(first.id, r.UnchangedJobs([]))
    (batch,) = batching.sent()
    batching.reply(batch.id, r.UnchangedJobs([9]))
    assert list(map(type, batching.results[1:])) == [r.UnchangedJobs, LostReservation]


def test_job_can_be_finished_after_a_rejected_attempt():
    peer = Peer()
    peer.attach()
    _, held = reserve_one_job_twice(peer)
    for reply in (r.NotAuthorized(), r.UnchangedJobs([])):
        peer.core.finish(held, operations.Delete([held.key]), 0, 9.0, peer.results.append)
        (request,) = peer.sent()
        peer.reply(request.id, reply)
    assert peer.results[-1] == r.UnchangedJobs([])


def stays_during_silence(peer, seconds):
    return all(peer.later(0.25) for _ in range(seconds * 4))


def test_large_put_completes_on_a_slow_link():
    put = operations.Put("t", [operations.NewJob(1, 0, 1_000, bytes(65_000))])
    inserted = r.InsertedMany(1, 1, False)
    peer = Peer()
    peer.attach()
    peer.submit(put, 30)
    assert not stays_during_silence(peer, 5)
    peer.core.lost(peer.now_s, "")
    (request,) = peer.attach(epoch=2)
    for upload_s in (15, 15, 1):
        assert stays_during_silence(peer, upload_s)
        peer.reply(request.id, inserted)
        peer.submit(put, 30)
        (request,) = peer.sent()
    assert peer.results == [inserted] * 3
    assert not stays_during_silence(peer, 5)  # the last put has shown that the link is fast
