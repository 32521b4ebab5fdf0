"""The collector does not traverse large queues, so closed connections must not be in reference
cycles."""

from __future__ import annotations

import gc
import weakref

import pytest
from twisted.internet.task import Clock

from raftd.server.runtime.garbage_collector import CycleCollector
from raftd.web.http.exchange import Exchange
from tests.server.harness import Listeners
from tests.web.harness import PUT, create_listener


class Collected:
    """Records the calls of the `gc` module."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[str] = []
        for name in ("collect", "freeze"):
            monkeypatch.setattr(
                f"raftd.server.runtime.garbage_collector.gc.{name}",
                lambda *generation, name=name: self.calls.append(name),
            )

    def take_calls(self) -> list[str]:
        calls, self.calls = self.calls, []
        return calls


def test_objects_of_large_queue_are_frozen(monkeypatch):
    collected = Collected(monkeypatch)
    items = 1_000
    collector = CycleCollector(None, lambda: items)
    collector.collect()
    assert collected.take_calls() == ["collect"]
    items = 200_000
    collector.collect()
    assert collected.take_calls() == ["freeze"]
    items = 210_000
    collector.collect()
    assert collected.take_calls() == ["collect", "freeze"]


def test_young_objects_are_collected_periodically(monkeypatch):
    """A backlog adds few objects, but a collection visits each of their jobs."""
    collected, clock = Collected(monkeypatch), Clock()
    collector = CycleCollector(clock, lambda: 0)
    for _ in range(10):
        collector.collect_young()
        clock.advance(0.125)
    assert collected.take_calls() == ["collect"] * 5


@pytest.mark.parametrize("ending", ["hangs up", "quits", "is lost"])
def test_closed_connection_is_in_no_reference_cycle(ending):
    listeners = Listeners(1)
    gc.collect()
    gc.disable()
    try:
        listener = listeners.line(listeners.cluster.config.voters[0])
        assert listener.send(b"put 0 0 60 1\r\nx\r\n") == b"INSERTED 1\r\n"
        listener.send(b"peek 1\r\nwatch a\r\nreserve-with-timeout 0\r\n")
        protocol, session = weakref.ref(listener.protocol), weakref.ref(listener.protocol.session)
        if ending == "quits":
            listener.send(b"quit\r\n")
        elif ending == "is lost":
            listeners.cluster[1].gateway.forget(listener.protocol.session, None)
            listener.protocol.session.abandon()
        listener.hang_up()
        listeners.cluster.run(15_000)
        del listener
        assert (protocol(), session()) == (None, None)
    finally:
        gc.enable()


def put(listener):
    return listener.complete("POST", PUT, {"body": "x"})


def show(listener):
    return listener.complete("GET", "/v1/tubes/default")


def reserve(listener):
    put(listener)
    call = listener.complete("POST", "/v1/reserve", {"tubes": ["t"]})
    call.on_sent(True)
    call.on_sent = None
    return call


def wait_and_hang_up(listener):
    call = listener.begin("POST", "/v1/reserve", {"tubes": ["t"], "timeout_s": 30})
    listener.cluster.run(200)
    call.hang_up()
    return call


def wait_for_nothing(listener):
    call = listener.begin("POST", "/v1/reserve", {"tubes": ["t"], "timeout_s": 1})
    listener.cluster.run(2_000)
    assert call.response is not None
    if call.on_sent is not None:
        call.on_sent(True)
        call.on_sent = None
    return call


@pytest.mark.parametrize("make_request", [put, show, reserve, wait_and_hang_up, wait_for_nothing])
def test_completed_http_request_is_in_no_reference_cycle(make_request):
    _, listener = create_listener()
    make_request(listener)  # creates objects that are kept permanently
    listener.cluster.run(20_000)
    gc.collect()
    before = set(map(id, exchanges()))
    gc.disable()
    try:
        call = weakref.ref(make_request(listener))
        listener.cluster.run(20_000)  # until all timers have expired
        assert [exchange for exchange in exchanges() if id(exchange) not in before] == []
        assert call() is None
    finally:
        gc.enable()


def exchanges() -> list[Exchange]:
    return [item for item in gc.get_objects() if isinstance(item, Exchange)]
