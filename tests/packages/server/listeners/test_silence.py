"""Test the rule for silent workers at the client listener (docs/start/guarantees.md)."""

from unittest import mock

import pytest

from raftd.common.limits import LARGE_FLEET_SESSIONS
from raftd.protocol.schema import operations
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire import client as w
from raftd.server.jobs.model.job import JobState
from tests.packages.server.listeners.harness import TOKEN, Client, Listeners, put

HOUR_MS = 3_600_000
#: The newest level of the clients that need not ping within five seconds.
OLD_LEVEL = 10


class Worker(Client):
    """A client on node 1 that has one job, and credit for more."""

    def __init__(self, silence_ms=HOUR_MS, level=FEATURE_LEVEL, listeners=None):
        self.listeners = listeners or Listeners()
        self.cluster = self.listeners.cluster
        self.greeting = {"silence_ms": silence_ms, "level": level}
        super().__init__(self.listeners.client(), **self.greeting)
        self.submit(put(b"first", ttr_ms=HOUR_MS), operations.Subscribe(["mail"], 10))

    def is_reserved(self, id=1):
        return self.cluster[self.cluster.leader].machine.jobs[id].state is JobState.RESERVED

    def put_elsewhere(self):
        Client(self.listeners.client(), b"p" * 16).submit(put(b"second"))

    def measure_loss_s(self):
        """Return the number of seconds until the job is requeued."""
        began_s = self.cluster.scheduler.seconds()
        assert self.cluster.run(100_000, lambda: not self.is_reserved())
        return self.cluster.scheduler.seconds() - began_s


@pytest.mark.extended
@pytest.mark.parametrize("phase_ms", [0, 700, 1_900, 4_100])
@pytest.mark.parametrize(
    ("requested_ms", "level", "limit_s"),
    [
        (10_000, FEATURE_LEVEL, 10),
        (10_000, OLD_LEVEL, 10),
        (5_500, FEATURE_LEVEL, 5.5),
        (0, FEATURE_LEVEL, 30),
        (0, OLD_LEVEL, 30),
    ],
)
def test_silence_limit_is_exact(requested_ms, level, limit_s, phase_ms):
    worker = Worker(requested_ms, level)
    worker.wait(phase_ms)
    worker.send(w.PingRequest(0), ms=limit_s * 1_000 - 50)
    assert not worker.listener.is_closed
    worker.wait(100)
    assert worker.listener.is_closed


def test_pause_of_the_node_is_not_silence():
    worker = Worker(5_000)
    worker.cluster.processes[1].stop()
    worker.wait(30_000)
    worker.cluster.processes[1].resume()
    assert not worker.listener.is_closed


@pytest.mark.parametrize(
    ("level", "silent_ms", "is_served"),
    [(FEATURE_LEVEL, 4_800, True), (FEATURE_LEVEL, 5_100, False), (OLD_LEVEL, 20_000, True)],
)
def test_silent_worker_receives_no_more_jobs(level, silent_ms, is_served):
    worker = Worker(level=level)
    worker.wait(silent_ms)
    worker.put_elsewhere()
    assert (worker.is_reserved(1), worker.is_reserved(2)) == (True, is_served)
    worker.send(w.PingRequest(0))
    assert worker.is_reserved(2)


def close_socket(worker):
    worker.listener.hang_up()


def half_close(worker):
    worker.listener.protocol.readConnectionLost()
    worker.listener.hang_up()


def exceed_limit(worker):
    assert worker.cluster.run(20_000, lambda: worker.listener.is_closed)
    worker.listener.hang_up()


def drop(worker):
    worker.listener.protocol.abort()
    worker.listener.hang_up()


def lose_host(worker):
    """Answer no more probes, from 15 seconds after the last data."""
    worker.wait(15_000)
    with mock.patch(
        "raftd.server.listeners.native.protocol.is_host_unresponsive", return_value=True
    ):
        assert worker.cluster.run(100_000, lambda: worker.listener.is_closed)
    worker.listener.hang_up()


def abandon_handshake(worker):
    Client(worker.listeners.client(), **worker.greeting).listener.hang_up()


def restart_node(worker):
    worker.cluster.crash(1)
    worker.cluster.start(1)
    assert worker.cluster.run(5_000, lambda: worker.cluster.leader)
    worker.cluster.run(50)


@pytest.mark.extended
@pytest.mark.parametrize("level", [FEATURE_LEVEL, OLD_LEVEL])
@pytest.mark.parametrize(
    ("disconnect", "silence_ms", "period_s"),
    [
        (close_socket, HOUR_MS, 5),
        (half_close, HOUR_MS, 5),
        (exceed_limit, 12_000, 5),
        (drop, 12_000, 12),
        (abandon_handshake, 12_000, 12),
        (restart_node, 12_000, 12),
        (restart_node, HOUR_MS, 60),
        (restart_node, 0, 5),
    ],
)
def test_time_to_return(disconnect, silence_ms, period_s, level):
    worker = Worker(silence_ms, level)
    disconnect(worker)
    assert worker.measure_loss_s() == pytest.approx(period_s, abs=0.2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("silence_ms", "loss_s"), [(HOUR_MS, 75), (120_000, 75), (60_000, 65), (20_000, 25), (0, 35)]
)
def test_worker_that_is_cut_off_keeps_its_jobs_until_its_limit(silence_ms, loss_s):
    worker = Worker(silence_ms)
    began_s = worker.cluster.scheduler.seconds()
    lose_host(worker)
    worker.measure_loss_s()
    assert worker.cluster.scheduler.seconds() - began_s == pytest.approx(loss_s + 1, abs=1.2)


@pytest.mark.parametrize(
    ("disconnect", "period_s"),
    [pytest.param(restart_node, 60, marks=pytest.mark.extended), (close_socket, 5)],
)
def test_worker_of_a_large_fleet_has_time_to_wait_for_its_turn(disconnect, period_s):
    worker = Worker(0)
    for number in range(LARGE_FLEET_SESSIONS):
        hello = w.SessionHello("sim", number.to_bytes(16))
        worker.listeners.client().protocol.dataReceived(w.encode_hello(hello))
    worker.wait(2_100)
    disconnect(worker)
    assert worker.measure_loss_s() == pytest.approx(period_s, abs=0.2)


def test_client_that_gives_up_on_its_hello_is_dropped():
    """Otherwise, each attempt during an outage would keep a connection until the outage ends."""
    listeners = Listeners(3)
    listeners.cluster.partition({1}, {2}, {3})
    listener = listeners.client()
    assert listener.send(w.encode_hello(w.SessionHello("sim", bytes(16))), 2_000) == b""
    listener.protocol.hung_up(is_gone=False)
    assert listener.is_closed


def test_late_hello_of_an_abandoned_connection_does_not_take_the_session(monkeypatch):
    worker = Worker()
    monkeypatch.setattr("raftd.server.listeners.native.hello.has_hung_up", lambda transport: True)
    abandoned = worker.listeners.client()
    assert abandoned.send(w.encode_hello(w.SessionHello("sim", TOKEN))) == b""
    assert (abandoned.is_closed, worker.listener.is_closed) == (True, False)
    assert Client(worker.listeners.client(), b"new session here").hello.epoch == 1


def test_session_survives_a_loss_of_the_quorum():
    listeners = Listeners(3)
    worker = Worker(0, listeners=listeners)
    worker.listener.hang_up()
    worker.cluster.run(500)
    worker.cluster.partition({1}, {2}, {3})
    worker.cluster.run(10_000)
    worker.cluster.heal()
    assert worker.cluster.run(5_000, lambda: worker.cluster.leader)
    worker.cluster.run(3_000)
    assert Client(listeners.client(2), **worker.greeting).hello.session == worker.hello.session
    assert worker.is_reserved()
