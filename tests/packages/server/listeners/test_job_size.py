"""The default job size, and the connection limits that depend on the size of jobs."""

import msgspec
import pytest

from raftd.common.limits import DEFAULT_JOB_BYTES, SESSION_TIMEOUT_MS
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.commands import Settings
from raftd.raft.messages import TransferLeadership
from raftd.server.listeners import reply_budget
from tests.packages.server.listeners.harness import Client, Listeners, put

DEFAULTS = {
    "settings": Settings(DEFAULT_JOB_BYTES, SESSION_TIMEOUT_MS),
    "has_default_job_size": True,
}


def start(cluster, node, **changes):
    """Start or restart a node with changes to the configuration of the cluster."""
    if node in cluster.processes:
        cluster.crash(node)
    original = cluster.config
    cluster.config = msgspec.structs.replace(original, **changes)
    cluster.start(node)
    cluster.config = original
    cluster.run(1_000)


@pytest.fixture
def listeners():
    listeners = Listeners()
    start(listeners.cluster, 1, **DEFAULTS)
    return listeners


def test_line_protocol_follows_a_leader_that_sets_the_size():
    cluster = SimCluster(3)
    start(cluster, 1, settings=Settings(200_000, SESSION_TIMEOUT_MS))
    start(cluster, 2, **DEFAULTS)
    cluster[cluster.leader].administer(TransferLeadership(1), lambda result: None)
    cluster.run(1_000)
    assert cluster[2].max_line_job_size == 200_000


@pytest.mark.parametrize(("size", "pending"), [(200, 16), (20_000, 16), (DEFAULT_JOB_BYTES, 2)])
def test_number_of_pending_reserves_depends_on_the_jobs_in_the_queue(listeners, size, pending):
    Client(listeners.client()).submit(put(b"x" * size))
    line = listeners.line()
    line.protocol.dataReceived(b"reserve-with-timeout 0\r\n" * 50)
    assert line.protocol.session.unanswered == pending


def test_http_reserves_many_small_jobs_in_one_log_entry(listeners):
    Client(listeners.client()).submit(put(*[b"x"] * 60))
    machine = listeners.cluster[1].machine
    before = machine.applied_index
    status, text = listeners.http().request(
        "POST", "/v1/reserve", "", {"tubes": ["mail"], "count": 60}
    )
    assert (status, text.count('"token"')) == (200, 60)
    assert machine.applied_index - before <= 3


def test_slow_client_can_receive_a_job_for_each_pending_reserve(listeners, monkeypatch):
    line = listeners.line()
    monkeypatch.setattr(reply_budget, "buffered", lambda transport: 16 * DEFAULT_JOB_BYTES)
    line.protocol.pauseProducing()
    line.protocol.send(b"x")
    assert line.wait(10) == b"x"
    assert not line.is_closed


def test_leader_that_joined_without_a_file_keeps_the_settings():
    lines = []
    cluster = SimCluster(3, log=lines.append)
    settings = Settings(4_000_000, 60_000)
    for node in (1, 2):
        start(cluster, node, settings=settings)
    start(cluster, 3, inherits_settings=True, **DEFAULTS)
    for node in (1, 3):
        lines.clear()
        cluster[cluster.leader].administer(TransferLeadership(node), lambda result: None)
        cluster.run(600)
        assert (cluster.leader, cluster[node].machine.settings) == (node, settings)
    assert not [line for line in lines if "max_job_size" in line]
