"""A node that the tests of the frameworks share."""

from collections.abc import Iterator

import pytest

from raftd.client import Client
from raftd.client.drivers import thread
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url


@pytest.fixture(scope="session")
def node_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with LocalCluster(tmp_path_factory.mktemp("frameworks"), 1) as cluster:
        cluster.leader()
        yield url(cluster)
        close_shared_clients()


@pytest.fixture(scope="module", autouse=True)
def close_clients_of_other_nodes(node_url):
    yield
    close_shared_clients(except_url=node_url)


def close_shared_clients(except_url=None):
    """Close the clients of `Client.shared`, which otherwise reconnect until the process exits."""
    for (_, client_url, *_), client in list(thread._shared.items()):
        if client_url != except_url:
            client.close()


@pytest.fixture
def raftd(node_url):
    with Client(node_url) as client:
        yield client
