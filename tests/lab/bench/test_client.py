"""Test the load generator for the client protocol with a real node."""

import pytest

from raftd.client import Client
from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.raftd import RaftdConnection
from raftd.testing.local_cluster import LocalCluster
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
        with pytest.raises(LoadError, match="the body must be at most"):
            RaftdConnection(cluster.address(1, "client"), "t", bytes(5_000))
