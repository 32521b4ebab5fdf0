"""A node that cannot keep up disconnects its clients. If all nodes are slow, none does."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.commands import Put, Reserve
from raftd.server.node.monitoring.lag import LagMonitor
from raftd.server.node.monitoring.readiness import find_unready_reason

STARTED, ENDED = "cannot keep up", "has caught up with the cluster"


def ignore(*arguments):
    pass


class Cluster(SimCluster):
    """A running cluster. `follower` is the node that a test slows down."""

    def __init__(self):
        self.lines = []
        super().__init__(3, log=self.lines.append)
        self.start()
        assert self.run(5_000, lambda: self.leader)
        self.run(500)
        self.follower = max({1, 2, 3} - {self.leader})
        #: The numbers of the sessions that their nodes have abandoned.
        self.lost = []

    def submit(self, node, command, *arguments):
        """Submit a command in a new session."""
        session = self[node].open_session(lambda: self.lost.append(session.number))
        session.submit(command(session.number, *arguments), ignore)
        self[node].wake()

    def put(self, node=0):
        self.submit(node or self.leader, Put, 1, 0, 60_000, b"body", "")

    def produce(self, seconds):
        for _ in range(4 * seconds):
            self.put()
            self.run(250)

    def disk(self, node):
        return self.processes[node].worker

    def lags(self, node=0):
        return self[node or self.follower].is_lagging

    @property
    def changes(self):
        """The starts and ends of lags that any node has logged."""
        return [text for line in self.lines for text in (STARTED, ENDED) if text in line]


@pytest.fixture
def cluster():
    cluster = Cluster()
    yield cluster
    assert not cluster.failures


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_node_whose_disk_hangs_lags_until_it_has_recovered(cluster, role):
    node = getattr(cluster, role)
    cluster.submit(node, Reserve, None)
    cluster.run(100)
    cluster.disk(node).stall()
    cluster.put(node % 3 + 1)  # one entry is enough
    assert cluster.run(8_000, lambda: cluster.lost)
    assert find_unready_reason(cluster[node], is_draining=False)
    cluster.disk(node).resume()
    assert not cluster.run(4_000, lambda: not cluster.lags(node))
    assert cluster.run(2_000, lambda: not find_unready_reason(cluster[node], is_draining=False))
    assert cluster.changes == [STARTED, ENDED]


def test_follower_lags_although_it_applies_all_that_its_slow_link_delivers(cluster):
    for delay_ms in range(100, 6_000, 100):  # a queue builds up, so the leader is never silent
        cluster.network.extra_delay_us[cluster.leader, cluster.follower] = delay_ms * 1_000
        cluster.put()
        cluster.run(100)
    cluster.produce(6)
    assert cluster.changes == [STARTED]
    assert cluster.lags()


def test_short_stalls_are_not_a_lag(cluster):
    for _ in range(3):
        cluster.disk(cluster.follower).stall()
        cluster.produce(3)
        cluster.disk(cluster.follower).resume()
        cluster.run(200)
    assert not cluster.changes


def test_node_that_stalls_again_and_again_does_not_flap(cluster):
    for _ in range(3):
        cluster.disk(cluster.follower).stall()
        cluster.produce(6)
        cluster.disk(cluster.follower).resume()
        cluster.produce(1)
    assert cluster.changes == [STARTED]


def test_no_node_lags_if_all_disks_hang(cluster):
    cluster.disk(cluster.follower).stall()
    cluster.produce(1)  # this follower is a little behind, as one always is
    for node in 1, 2, 3:
        cluster.disk(node).stall()
        cluster.put(node)
    cluster.run(10_000)
    assert (cluster.changes, cluster.lost) == ([], [])


def test_no_node_lags_if_all_disks_are_slow(cluster):
    cluster.disk_us = lambda node: 400_000
    for _ in range(50):
        for node in 1, 2, 3:
            cluster.put(node)
        cluster.run(250)
    assert cluster[1].machine.jobs
    assert (cluster.changes, cluster.lost) == ([], [])


def test_pause_of_the_processes_is_not_a_lag(cluster):
    cluster.disk(cluster.follower).stall()
    cluster.produce(2)
    cluster.pause(10_000)
    cluster.run(200)
    assert not cluster.changes


def test_new_process_has_longer_to_catch_up(cluster):
    node = cluster.follower
    cluster.crash(node)
    cluster.put()
    cluster.network.count_copies = lambda sender, to, message: int(
        to != node or not getattr(message, "entries", ())
    )
    cluster.start(node)
    assert not cluster.run(29_000, cluster.lags)
    assert cluster.run(4_000, cluster.lags)


@pytest.mark.parametrize(("durable_index", "lags"), [(100, False), (99, True)])
def test_long_replay_after_a_restart_is_not_a_lag(durable_index, lags):
    log = SimpleNamespace(applied_index=1, durable_index=durable_index)
    log.last_index = log.commit_index = 100
    raft = Mock(log=log, now_ms=0, elapsed_ticks=0, election_ticks=25)
    raft.is_leader = raft.is_sidelined = False
    monitor = LagMonitor(Mock(raft=raft), Mock(has_caught_up=False))
    monitor.position_received(100)
    for _ in range(400):
        raft.now_ms += 100
        monitor.poll()
    assert monitor.is_lagging == lags


def test_workers_leave_over_several_iterations_and_receive_no_more_jobs(cluster):
    node, leader = cluster.follower, cluster[cluster.leader]
    for _ in range(600):
        cluster.submit(node, Reserve, None)
    cluster.run(200)
    assert leader.machine.gateways[node].waiting == 600
    cluster.network.count_copies = lambda sender, to, message: int(
        to != node or not getattr(message, "entries", ())
    )
    cluster.put()
    assert cluster.run(6_000, lambda: cluster.lost)
    assert len(cluster.lost) < 100
    cluster.run(2_500)
    assert len(cluster.lost) == 600
    assert (leader.machine.gateways[node].waiting, leader.machine.counts.ready) == (0, 1)


def test_client_has_as_long_to_return_as_after_the_failure_of_its_node(cluster):
    node, clients = cluster[cluster.follower], cluster[cluster.leader].machine.clients
    node.open_client_session(lambda: cluster.lost.append(0), ignore).attach(bytes(16), "worker")
    cluster.disk(cluster.follower).stall()
    node.wake()
    assert cluster.run(6_000, lambda: cluster.lost)
    assert not cluster.run(9_900, lambda: not clients.sessions)
    assert cluster.run(500, lambda: not clients.sessions)


def test_new_requests_fail_at_once_without_an_effect(cluster):
    node = cluster[cluster.follower]
    cluster.disk(cluster.follower).stall()
    cluster.put()
    assert cluster.run(6_000, cluster.lags)
    reader, _operator = (
        node.open_session(partial(cluster.lost.append, name)) for name in ("reader", "operator")
    )
    reader.read(ignore, ignore)
    cluster.put(cluster.follower)
    cluster.run(200)
    assert cluster.lost == ["reader", reader.number + 2]
    assert len(cluster[cluster.leader].machine.jobs) == 1
