"""The collector does not traverse large queues, so closed connections must not be in reference
cycles."""

import gc
import platform
import resource
import sys
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from raftd.server.listeners.runtime.garbage_collector import CycleCollector
from raftd.server.web.http.exchange import Exchange
from tests.packages.server.jobs import harness as jobs
from tests.packages.server.listeners.harness import Listeners
from tests.packages.server.web.harness import PUT, create_listener


class Collected:
    """Records the calls of the `gc` module."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[str] = []
        for name in ("collect", "freeze"):
            monkeypatch.setattr(
                f"raftd.server.listeners.runtime.garbage_collector.gc.{name}",
                lambda *generation, name=name: self.calls.append(name),
            )

    def take_calls(self) -> list[str]:
        calls, self.calls = self.calls, []
        return calls


def test_objects_of_large_queue_are_frozen(monkeypatch):
    collected, queue = Collected(monkeypatch), SimpleNamespace(items=1_000, total_jobs=0)
    collector = CycleCollector(None, lambda: queue)
    collector.collect()
    assert collected.take_calls() == ["collect"]
    queue.items = 200_000
    collector.collect()
    assert collected.take_calls() == ["freeze"]
    queue.items = 210_000
    collector.collect()
    assert collected.take_calls() == ["collect", "freeze"]


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="requires glibc's allocator")
def test_collection_returns_the_memory_of_freed_buffers():
    def measure_bytes():
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    collector = CycleCollector(None, lambda: SimpleNamespace(items=0, total_jobs=0))
    buffers = [b"x" * (32 << 10) for _ in range(2_000)]
    peak_bytes = measure_bytes()
    buffers = buffers[49::50]  # those that remain keep the end of the heap in use
    collector.collect()
    assert peak_bytes - measure_bytes() > 40 << 20


def test_large_queue_from_a_snapshot_is_frozen_without_a_collection(monkeypatch):
    collected, queue = Collected(monkeypatch), SimpleNamespace(items=200_000, total_jobs=0)
    collector = CycleCollector(None, lambda: queue)
    queue = SimpleNamespace(items=200_000, total_jobs=0)
    collector.collect()
    assert collected.take_calls() == ["freeze"]


@pytest.mark.parametrize(("items", "freezes"), [(1_000, 0), (1_000_000, 4)])
def test_new_jobs_of_a_large_queue_are_frozen_although_it_does_not_grow(
    monkeypatch, items, freezes
):
    collected, clock = Collected(monkeypatch), Clock()
    queue = SimpleNamespace(items=items, total_jobs=0)
    collector = CycleCollector(clock, lambda: queue)
    for _ in range(20):
        clock.advance(1)
        queue.total_jobs += 10_000
        collector.collect_young()
    calls = collected.take_calls()
    assert (calls.count("collect"), calls.count("freeze")) == (20 + freezes, freezes)


def test_young_objects_are_collected_periodically(monkeypatch):
    """A backlog adds few objects, but a collection visits each of their jobs."""
    collected, clock = Collected(monkeypatch), Clock()
    collector = CycleCollector(clock, lambda: SimpleNamespace(items=0, total_jobs=0))
    for _ in range(10):
        collector.collect_young()
        clock.advance(0.125)
    assert collected.take_calls() == ["collect"] * 5


def test_discarded_queue_frees_its_ready_jobs():
    queue = jobs.Queue()
    queue.do(jobs.put(body=b"a body"))
    body = queue.machine.jobs[1].body
    references = sys.getrefcount(body)
    del queue
    gc.collect()
    assert sys.getrefcount(body) == references - 1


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


@pytest.mark.extended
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
    # `isinstance` would evaluate the lazy objects that Django has created in other tests.
    return [item for item in gc.get_objects() if issubclass(type(item), Exchange)]
