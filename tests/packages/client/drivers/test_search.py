"""Test the search for a node that knows a leader."""

from contextlib import closing

import pytest

from raftd.client.core.leader_search import LeaderSearch
from raftd.client.core.node_choice import Target
from raftd.testing.local_cluster import wait_for
from tests.clusters.secure import SecureCluster
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("search"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_search_finds_only_a_node_of_the_same_cluster(cluster, unreachable_url, make):
    with closing(make(cluster.url(1))) as queue:
        queue.connect()
        nodes = queue.core.nodes
        targets = [Target("127.0.0.1", int(unreachable_url.rpartition(":")[2])), nodes.current]
        searches = [LeaderSearch(targets, id) for id in (nodes.cluster_id, b"other")]
        for search in searches:
            queue.core.leader_watch.start_search(search)
        wait_for(lambda: not any(search.is_running for search in searches), 10)
        assert [search.found for search in searches] == [nodes.current, None]
        assert queue.core.resumed == 0
