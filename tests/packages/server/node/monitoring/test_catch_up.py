"""A node is ready only while it keeps up with the leader."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import LIMITS
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.commands import Put
from raftd.raft.messages import InstallSnapshot
from raftd.server.node.monitoring.readiness import find_unready_reason

BEHIND = "the node is catching up"


def start(**settings):
    """Return a running cluster and one of its followers."""
    cluster = SimCluster(3, limits=replace(LIMITS, segment_bytes=1_000, snapshot_min_bytes=0))
    cluster.config = replace(cluster.config, **settings)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(300)
    return cluster, max({1, 2, 3} - {cluster.leader})


def put(cluster, count):
    leader = cluster[cluster.leader]
    session = leader.open_session(lambda: None)
    for _ in range(count):
        session.submit(Put(session.number, 1, 0, 1_000, bytes(500), ""), lambda *_: None)
        leader.wake()
        cluster.run(10)


def withhold_data(cluster, node):
    """Deliver only heartbeats to `node`."""
    cluster.network.count_copies = lambda sender, to, message: int(
        to != node or not (isinstance(message, InstallSnapshot) or getattr(message, "entries", ()))
    )


@pytest.mark.parametrize("snapshot_log_bytes", [2_000, 1 << 30], ids=["snapshot", "log"])
def test_restarted_node_is_not_ready_until_it_has_caught_up(snapshot_log_bytes):
    cluster, node = start(snapshot_log_bytes=snapshot_log_bytes)
    cluster.crash(node)
    put(cluster, 30)
    withhold_data(cluster, node)
    cluster.start(node)
    assert find_unready_reason(cluster[node], False, needs_leader=False) == BEHIND
    assert cluster.run(2_000, lambda: cluster[node].raft.leader)
    assert not cluster.run(1_000, lambda: find_unready_reason(cluster[node], False) != BEHIND)
    assert cluster[node].catch_up.lag_entries >= 30
    cluster.network.count_copies = None
    assert cluster.run(3_000, lambda: not find_unready_reason(cluster[node], False))
    assert len(cluster[node].machine.jobs) == 30


def test_running_node_is_not_ready_once_it_is_five_seconds_behind():
    cluster, node = start()
    withhold_data(cluster, node)
    put(cluster, 3)
    cluster.run(4_000)
    assert find_unready_reason(cluster[node], False) == ""
    cluster.run(1_500)
    assert find_unready_reason(cluster[node], False) == BEHIND


def test_node_that_finds_no_leader_is_ready_if_the_leader_check_is_excluded():
    cluster = SimCluster(3)
    cluster.start(1)
    cluster.run(5_500)
    assert find_unready_reason(cluster[1], False, needs_leader=False) == ""
