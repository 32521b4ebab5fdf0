"""Test the load generator for the client protocol with a real node."""

import pytest

from raftd.client import Client
from raftd.lab.bench import measurement
from raftd.lab.bench.loaders.raftd import RaftdConnection
from raftd.lab.bench.rounds import Row
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.testing.local_cluster import LocalCluster
from raftd.testing.node_stats import fetch_stats
from tests.lab.bench.harness import receive_until
from tests.packages.client.harness import url

pytestmark = [pytest.mark.slow, pytest.mark.measured, pytest.mark.wide]


@pytest.mark.extended
def test_counts_match_the_operations_of_the_node(tmp_path):
    with LocalCluster(tmp_path, 1) as cluster, Client(url(cluster)) as queue:
        cluster.leader()
        queue.stats("t")  # wait until the node accepts the next connection
        connection = RaftdConnection(cluster.address(1, "client"), "t", b"x" * 20)
        connection.put(250)
        receive_until(connection, "puts_done", 250)
        assert (connection.puts_done, queue.stats("t").ready) == (250, 250)
        connection.reserve(8)
        for done in range(1, 251):
            receive_until(connection, "deletes_done", done)
            connection.reserve(1)
        assert (connection.deletes_done, queue.stats("t").deletes) == (250, 250)
        connection.close()


@pytest.mark.extended
@pytest.mark.parametrize("body_bytes", [20, 65_535])
def test_cycles_receive_pushed_jobs(tmp_path, body_bytes):
    options = measurement.LoadOptions(seconds=0.3, warm_up=0)
    with RaftdServer(tmp_path, 1) as server:
        cycles = measurement.measure(server, Row("cycle", 3, 20, body_bytes), options).operations
        stats = fetch_stats(server.addresses[0], 30)
    assert 0 < cycles <= int(stats["total-jobs"])
    assert int(stats["cmd-reserve"]) == 0  # the line protocol would count its reserves
