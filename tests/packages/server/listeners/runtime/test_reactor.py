"""The reactor of a node, which runs calls after all events of a poll."""

import socket
import sys
from functools import partial

import pytest
from twisted.internet.abstract import FileDescriptor
from twisted.internet.task import Clock

from raftd.common.limits import CLIENT_BUDGET_MS
from raftd.server.listeners.runtime import reactor as module
from raftd.server.listeners.runtime.ports import ClientSocket
from raftd.server.listeners.runtime.reactor import (
    MAX_POLLS,
    MAX_POLLS_S,
    IterationReactor,
    Pauses,
    find_call_soon,
    install,
)


class Reader(FileDescriptor):
    """A descriptor that records received data and schedules a call after the poll."""

    def __init__(self, reactor: IterationReactor, events: list[str]) -> None:
        super().__init__(reactor)
        self.own_socket, self.peer_socket = socket.socketpair()
        self._events = events
        self.startReading()

    def fileno(self) -> int:
        return self.own_socket.fileno()

    def doRead(self) -> None:
        self._events.append(self.own_socket.recv(100).decode())
        self.reactor.call_soon(self._events.append, "after the poll")


@pytest.fixture
def reactor():
    reactor = IterationReactor()
    yield reactor
    for descriptor in reactor.removeAll():
        if isinstance(descriptor, Reader):
            descriptor.own_socket.close()
            descriptor.peer_socket.close()
    reactor._poller.close()


def test_call_runs_after_all_events_of_poll(reactor):
    events: list[str] = []
    readers = [Reader(reactor, events) for _ in range(3)]
    for number, reader in enumerate(readers):
        reader.peer_socket.send(b"%d" % number)
    reactor.doIteration(0)
    assert sorted(events[:3]) == ["0", "1", "2"]
    assert events[3:] == ["after the poll"] * 3


class ClientReader(Reader, ClientSocket):
    pass


def serve(reactor, names, iterations):
    """Return the readers that each iteration serves, if two events use up the budget.

    "P" is a peer, digits are handshakes, and the others are connected clients.
    """
    events: list[str] = []
    reactor.seconds = lambda: len(events) * CLIENT_BUDGET_MS / 1000 / 1.5
    for name in names:
        reader = (Reader if name == "P" else ClientReader)(reactor, events)
        reader.doRead = partial(events.append, name)  # the descriptor stays readable
        reader.is_shaking_hands = name.isdigit()
        reader.peer_socket.send(b"x")
    served = []
    for _ in range(iterations):
        events.clear()
        reactor.doIteration(0)
        served.append("".join(events))
    return served


def test_clients_take_turns_within_a_budget_and_do_not_delay_peers(reactor):
    assert serve(reactor, "abcdeP", 4) == ["abP", "cdP", "eaP", "bcP"]


def test_handshakes_in_progress_yield_to_connected_clients_except_for_one(reactor):
    assert serve(reactor, "1234567a", 2) == ["12", "3a"]


def test_last_call_runs_before_next_poll(reactor):
    events = []

    def schedule():
        reactor.call_soon(events.append, "next iteration")
        reactor.call_last(events.append, "last")

    reactor.call_soon(schedule)
    reactor.call_soon(events.append, "soon")
    reactor.doIteration(0)
    assert events == ["soon", "last"]


def test_repeated_last_call_neither_waits_nor_blocks_input(reactor):
    events = []

    def repeat():
        events.append("last")
        reactor.call_last(repeat)

    reactor.call_last(repeat)
    reactor.doIteration(0)
    assert events == ["last"]
    assert reactor.timeout() == 0


def test_call_runs_when_no_more_events_arrive(reactor):
    events: list[str] = []
    first, second = Reader(reactor, events), Reader(reactor, events)

    def read() -> None:
        events.append(first.own_socket.recv(100).decode())
        reactor.call_soon(events.append, "call")
        second.peer_socket.send(b"second")

    first.doRead = read
    first.peer_socket.send(b"first")
    reactor.doIteration(0)
    assert events == ["first", "second", "call", "after the poll"]


def test_continuous_events_do_not_delay_calls(reactor):
    events: list[str] = []
    reader = Reader(reactor, events)

    def read() -> None:
        events.append("read")  # without reading, so that the descriptor stays readable
        reactor.call_soon(events.append, "call")

    reader.doRead = read
    reader.peer_socket.send(b"x")
    reactor.seconds = lambda: 0.0
    reactor.doIteration(0)
    assert events == ["read"] * MAX_POLLS + ["call"] * MAX_POLLS


def test_duration_of_repeated_polls_is_limited(reactor):
    """Otherwise a client that keeps reconnecting could delay the heartbeats of a leader."""
    events: list[str] = []
    reader = Reader(reactor, events)
    now_s = [0.0]
    reactor.seconds = lambda: now_s[0]

    def read() -> None:
        now_s[0] += MAX_POLLS_S
        events.append("read")
        reactor.call_soon(events.append, "call")

    reader.doRead = read
    reader.peer_socket.send(b"x")
    reactor.doIteration(0)
    assert events == ["read"] * 2 + ["call"] * 2


def test_pauses_do_not_include_waiting_for_events(reactor):
    clocks = [0.0, 0.0, 0.0]
    reactor.pauses = pauses = Pauses(lambda: clocks[0], lambda: clocks[1], lambda: clocks[2])
    events: list[str] = []
    reader = Reader(reactor, events)

    work = iter([(3.0, 2.0, 0.5), (1.0, 1.0, 3.0), (5.0, 1.5, 0.0)])

    def read() -> None:
        reader.own_socket.recv(1)
        seconds, work_s, fork_s = next(work)
        clocks[2] += fork_s
        clocks[0] += seconds + fork_s
        clocks[1] += work_s

    def wait(timeout_s: float, max_events: int) -> list[tuple[int, int]]:
        clocks[0] += 100  # a long wait without events
        return reactor._poller.poll(0, max_events)

    reactor.wait_for_events = wait
    reader.doRead = read
    for _ in range(3):
        reader.peer_socket.send(b"x")
        reactor.doIteration(1)
    reactor.doIteration(1)
    assert (pauses.longest_s, pauses.longest_work_s) == (5.0, 2.0)
    assert pauses.longest_with_fork_s == 4.0


def test_system_exit_in_call_keeps_later_calls(reactor):
    calls: list[str] = []
    reactor.call_soon(sys.exit)
    reactor.call_soon(calls.append, "second")
    with pytest.raises(SystemExit):
        reactor.doIteration(0)
    reactor.doIteration(0)
    assert calls == ["second"]


def test_poll_does_not_wait_while_calls_are_pending(reactor):
    calls: list[str] = []
    assert reactor.timeout() is None
    reactor.call_soon(calls.append, "first")
    assert reactor.timeout() == 0
    reactor.doIteration(reactor.timeout())
    assert calls == ["first"]
    assert reactor.timeout() is None


def test_call_scheduled_by_call_runs_after_next_poll(reactor):
    calls: list[str] = []
    reactor.call_soon(lambda: reactor.call_soon(calls.append, "second"))
    reactor.doIteration(0)
    assert calls == []
    reactor.doIteration(0)
    assert calls == ["second"]


def test_exception_in_call_is_logged_and_later_calls_run(reactor, capfd):
    calls: list[str] = []
    reactor.call_soon(lambda: 1 // 0)
    reactor.call_soon(calls.append, "second")
    reactor.doIteration(0)
    assert calls == ["second"]
    assert "ZeroDivisionError" in capfd.readouterr().err


def test_event_of_connection_closed_in_same_poll_is_dropped(reactor):
    events: list[str] = []
    first, second = Reader(reactor, events), Reader(reactor, events)

    def read() -> None:
        first.stopReading()
        second.stopReading()
        events.append("read")

    first.doRead = second.doRead = read
    first.peer_socket.send(b"x")
    second.peer_socket.send(b"x")
    reactor.doIteration(0)
    assert events == ["read"]


def test_install_keeps_existing_reactor():
    chosen = sys.modules["twisted.internet.reactor"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            module, "installReactor", lambda reactor: pytest.fail("another was installed")
        )
        install()
    assert sys.modules["twisted.internet.reactor"] is chosen


def test_call_soon_supports_other_reactors():
    clock = Clock()
    calls: list[str] = []
    find_call_soon(clock)(calls.append, "called")
    assert calls == []
    clock.advance(0)
    assert calls == ["called"]
