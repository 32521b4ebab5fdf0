"""Peers refuse a node whose disk was rolled back or cloned."""

import pytest
from msgspec.structs import replace

from raftd.common.errors import Retired
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.commands import Put
from raftd.protocol.wire.peer import RefusalCode


def start(**settings):
    """Return a running cluster, its leader and its followers."""
    cluster = SimCluster(3)
    cluster.config = replace(cluster.config, **settings)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(300)
    return cluster, cluster.leader, *sorted({1, 2, 3} - {cluster.leader})


def put(cluster):
    leader = cluster[cluster.leader]
    session = leader.open_session(lambda: None)
    session.submit(Put(session.number, 1, 0, 1_000, b"job", ""), lambda *_: None)
    leader.wake()
    cluster.run(1_200)


def roll_back(cluster, node, image):
    cluster.crash(node)
    cluster.disks[node] = image
    cluster.start(node)


def wait_for_retirement(cluster, node):
    assert cluster.run(2_000, lambda: cluster.failures)
    ((failed, error),) = cluster.failures
    assert (failed, type(error)) == (node, Retired)
    return str(error)


def test_r36_image_from_before_a_restart_is_refused():
    cluster, _, node, _ = start()
    cluster.crash(node)
    image = cluster.disks[node].copy()
    cluster.start(node)
    cluster.run(100)
    roll_back(cluster, node, image)
    assert "no record of its incarnation 2" in wait_for_retirement(cluster, node)
    with pytest.raises(Retired, match="raftd member replace"):
        cluster.start(node)


@pytest.mark.parametrize("restarts", [0, 3])
def test_r36_image_of_a_running_node_is_refused(restarts):
    """Restarts without a connection raise the incarnation, but do not restore the entries."""
    cluster, leader, node, other = start()
    image = cluster.disks[node].copy()
    put(cluster)
    cluster.partition({leader, other})
    for _ in range(1 + restarts):
        roll_back(cluster, node, image)
    cluster.heal()
    assert "but it had stored entry" in wait_for_retirement(cluster, node)


def test_r36_lagging_peer_and_rolled_back_node_elect_no_leader_after_a_power_failure():
    cluster, leader, node, other = start()
    image = cluster.disks[node].copy()
    put(cluster)
    cluster.run(5_000)
    cluster.crash(other)
    put(cluster)
    cluster.crash(leader)
    roll_back(cluster, node, image)
    cluster.start(other)
    assert not cluster.run(3_000, lambda: cluster.leader)
    cluster.start(leader)
    assert cluster.run(3_000, lambda: len(cluster[other].machine.jobs) == 2)


def test_r36_current_clone_is_refused_while_the_original_is_connected():
    cluster, leader, node, _ = start()
    hello = cluster[node].hello()
    clone = replace(hello, started_us=hello.started_us + 1, incarnation=2)
    assert cluster[leader].handle_hello(clone, lambda: None).code is RefusalCode.OTHER_NODE
    cluster.crash(node)
    assert cluster[leader].handle_hello(clone, lambda: None) is None


def test_r36_image_from_before_the_upgrade_is_refused():
    cluster, leader, node, _ = start()
    hello = replace(cluster[node].hello(), started_us=0, incarnation=9)
    assert cluster[leader].handle_hello(hello, lambda: None).code is RefusalCode.ROLLED_BACK


def test_node_that_reports_an_uncertain_tail_may_lack_entries():
    cluster, leader, node, _ = start()
    put(cluster)
    hello = replace(cluster[node].hello(), last_index=1)
    cluster.crash(node)
    # The second process has run `raftd recover --accept-tail`.
    for incarnation, uncertain in [(2, True), (3, False)]:
        hello = replace(hello, started_us=incarnation, incarnation=incarnation, uncertain=uncertain)
        assert cluster[leader].handle_hello(hello, lambda: None) is None
