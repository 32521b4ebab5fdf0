"""Test the Twisted client with a reactor whose wall clock is adjusted."""

import threading
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
from twisted.internet.testing import MemoryReactorClock
from twisted.python import runtime

from raftd.client import TwistedClient, Unreachable
from raftd.client.drivers import twisted

pytestmark = pytest.mark.slow

_URL = "raftd://127.0.0.1:1"


class WallClockReactor(MemoryReactorClock):
    """A reactor that simulates both the wall clock and the monotonic clock."""

    monotonic_s = 0.0

    def __init__(self):
        super().__init__()
        self.posted = SimpleQueue()

    def callFromThread(self, call):
        self.posted.put(call)

    def elapse(self, seconds):
        self.monotonic_s += seconds
        self.advance(seconds)


@pytest.fixture
def reactor(monkeypatch):
    reactor = WallClockReactor()
    monkeypatch.setattr(runtime, "seconds", reactor.seconds)
    clock = SimpleNamespace(monotonic=lambda: reactor.monotonic_s)
    monkeypatch.setattr(twisted, "time", clock)
    return reactor


@pytest.fixture
def queue(reactor):
    queue = TwistedClient(_URL, timeout=1, reactor=reactor)
    queue.startService()
    yield queue
    queue.stopService()


def start_put(queue):
    """Start a put, and return a list that receives the type of its error."""
    errors = []
    queue.put("mail", "a").addErrback(lambda failure: errors.append(failure.type))
    return errors


def test_timers_continue_after_the_clock_is_set_back(reactor, queue):
    errors = start_put(queue)
    reactor.advance(-3600)
    reactor.elapse(0.1)
    reactor.posted.get(timeout=10)()
    for _ in range(21):
        reactor.elapse(0.1)
    assert reactor.connectors[0]._disconnected
    assert errors == [Unreachable]


def test_calls_do_not_time_out_when_the_clock_is_set_forward(reactor, queue):
    errors = start_put(queue)
    reactor.advance(3600)
    assert errors == []


def test_simulated_clock_drives_the_client_without_a_thread():
    reactor, threads = MemoryReactorClock(), set(threading.enumerate())
    queue = TwistedClient(_URL, reactor=reactor)
    queue.startService()
    errors = start_put(queue)
    reactor.advance(3600)
    assert errors == [Unreachable]
    assert set(threading.enumerate()) <= threads
