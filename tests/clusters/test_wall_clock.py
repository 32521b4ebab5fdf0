"""Nodes with different wall clocks: the log, metrics and `raftd status` report the difference."""

import re
import time

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.skewed_cluster import SkewedCluster
from tests.clusters.web.harness import get_metrics
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


def test_wall_clock_difference_is_reported(tmp_path):
    with SkewedCluster(tmp_path, 2) as cluster:
        leader = cluster.leader()
        follower = 3 - leader
        direction = "ahead of" if follower == 2 else "behind"
        text = (
            rf"this node's wall clock is (90\.|89\.9)\d* s {direction} that of node {leader}, the "
            r"leader"
        )
        wait_for(lambda: re.search(text, cluster.log(follower)), description="a warning")
        ahead_s = get_metrics(cluster, follower)["raftd_clock_ahead_seconds", ()]
        assert abs(abs(ahead_s) - 90) < 0.5
        assert (ahead_s > 0) == (follower == 2)
        wait_for(
            lambda: get_metrics(cluster, leader).get(("raftd_clock_ahead_seconds", ())) == 0,
            description="a difference of 0 on the leader",
        )
        status = forks.run("raftd", "status", "--config", str(cluster.config))
        assert re.search(
            rf"the wall clock of node {follower} is [89]\d\.\d s {direction} the leader's",
            " ".join(status.stdout.split()),
        )
        assert not re.search(text, cluster.log(leader))


@pytest.mark.load
def test_errors_have_the_true_time_after_a_boot_with_a_wrong_clock(tmp_path):
    cluster = SkewedCluster(tmp_path, 1)
    cluster.skewed_node = 1
    with cluster:
        with Client(url(cluster), timeout=20) as queue:
            queue.put("t", "x")
        cluster.kill(1)
        cluster.skewed_node = 0
        cluster.start(1)
        cluster.leader()
        with Client(url(cluster), timeout=20) as queue:
            queue.reserve("t").bury("no")
            (kind,) = queue.errors("t")
    assert abs(kind.last_at.timestamp() - time.time()) < 30
