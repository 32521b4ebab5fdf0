"""Puts that wait to be sent share a request, and stay independent."""

import pytest
from msgspec.structs import replace

from raftd.client import OutcomeUnknown, TooLarge
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from tests.packages.client.core.harness import PUT, Peer

COUNT = 200


def put(number, **options):
    return replace(PUT, jobs=[operations.NewJob(number, 0, 1_000, b"x")], **options)


def list_numbers(requests):
    return [[job.pri for job in request.what.jobs] for request in requests]


@pytest.fixture
def peer():
    """A client with puts that wait for its connection."""
    peer = Peer()
    for number in range(COUNT):
        peer.submit(put(number, traits=(b"{}",) if number == 1 else ()))
    return peer


def test_each_caller_gets_its_own_id(peer):
    (request,) = peer.attach()
    assert list_numbers([request]) == [list(range(COUNT))]
    assert request.what.traits == (b"", b"{}", *[b""] * (COUNT - 2))
    peer.reply(request.id, r.InsertedMany(7, COUNT, False))
    assert peer.results == [r.InsertedMany(7 + number, 1, False) for number in range(COUNT)]


@pytest.mark.parametrize(
    "options", [{"tube": "other"}, {"key": "k"}, {"group": "g"}, {"copy_to": ("other",)}]
)
def test_a_different_put_follows_the_reply(peer, options):
    peer.submit(last := put(COUNT, **options))
    (request,) = peer.attach()
    peer.reply(request.id, r.InsertedMany(1, COUNT, False))
    assert [request.what for request in peer.sent()] == [last]


def test_rejected_puts_are_repeated_alone_and_in_order_unless_cancelled(peer):
    def cancelled(reply):
        pytest.fail("a cancelled put has no result")

    peer.submit(put(COUNT), done=cancelled)
    peer.submit(put(COUNT + 1, tube="other"))
    (request,) = peer.attach()
    peer.core.cancel_call(cancelled, peer.now_s)
    peer.reply(request.id, r.TubeFull())
    sent = []
    while requests := peer.sent():
        for request in requests:
            sent.append(request)
            peer.reply(request.id, r.InsertedMany(1, 1, False) if len(sent) < 3 else r.TubeFull())
    assert list_numbers(sent) == [[number] for number in (*range(COUNT), COUNT + 1)]
    assert list(map(type, peer.results)) == [r.InsertedMany] * 2 + [r.TubeFull] * (COUNT - 1)


def test_an_oversized_job_fails_alone(peer):
    peer.submit(replace(PUT, jobs=[operations.NewJob(1, 0, 1_000, bytes(70_000))]))
    (request,) = peer.attach()
    peer.reply(request.id, r.InsertedMany(1, COUNT, False))
    assert list(map(type, peer.results)) == [r.InsertedMany] * COUNT + [TooLarge]


def test_a_resumed_session_repeats_the_same_request(peer):
    sent = peer.attach()
    peer.core.lost(peer.now_s, "reset")
    assert peer.attach(epoch=2) == sent
    peer.core.lost(peer.now_s, "reset")
    assert peer.attach(session=2) == []
    assert list(map(type, peer.results)) == [OutcomeUnknown] * COUNT


def test_a_put_keeps_its_own_timeout(peer):
    peer.submit(put(COUNT), within_s=60)
    peer.attach()
    peer.later(10)
    assert list(map(type, peer.results)) == [OutcomeUnknown] * COUNT
