"""A job that a worker has received over HTTP stays reserved when its node stops."""

import pytest

from raftd.common.limits import SESSION_TIMEOUT_MS, TICK_MS
from raftd.server.jobs.model.job import JobState
from raftd.server.web.http import site
from tests.packages.server.listeners.harness import Listeners
from tests.packages.server.node.harness import Client, follower, started

_RESERVE = (
    b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\n"
    b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
)


class Worker:
    """A connection to a follower, whose reserve is not committed yet."""

    def __init__(self):
        self.cluster = cluster = started()
        self.node = follower(cluster)
        Client(cluster, self.node).put(b"a")
        cluster.run(100)
        http = Listeners(cluster=cluster).http(self.node)
        self.clock, self._connection = http._clock, http.connect()
        self._connection.protocol.dataReceived(_RESERVE)
        assert cluster.run(100, lambda: cluster[self.node].gateway.pending["batches"])

    def read_status(self):
        assert self.cluster.run(100, self._connection.transport.value)
        return int(self._connection.transport.value().split()[1])

    def find_state_after_exit(self):
        self.cluster.crash(self.node)
        self.cluster.run(2 * SESSION_TIMEOUT_MS)
        return self.cluster[self.cluster.leader].machine.jobs[1].state


@pytest.mark.parametrize(
    ("is_answered", "status", "state"),
    [(True, 200, JobState.RESERVED), (False, 503, JobState.READY)],
)
def test_planned_stop_releases_a_job_only_if_it_is_not_sent(is_answered, status, state):
    worker = Worker()
    if is_answered:
        worker.read_status()
    worker.cluster[worker.node].prepare_shutdown(lambda: None)
    assert worker.read_status() == status
    worker.cluster.run(100)
    assert worker.find_state_after_exit() is state


def test_reply_is_recorded_as_sent_after_the_poll_that_writes_it(monkeypatch):
    unsent_bytes = 1
    monkeypatch.setattr(site, "unsent", lambda transport: unsent_bytes)
    worker = Worker()
    assert worker.read_status() == 200
    # As in the reactor, due timers run before the next poll, and new timers after it.
    for call in [call for call in worker.clock.getDelayedCalls() if call.getTime() == 0]:
        function = call.func
        call.cancel()
        function()
    unsent_bytes = 0
    worker.clock.advance(0)
    worker.cluster.run(3 * TICK_MS)
    assert worker.find_state_after_exit() is JobState.RESERVED
