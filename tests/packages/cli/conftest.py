"""A node that the tests of a file share, each with its own tube."""

from collections.abc import Iterator

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("jobs"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def queue(cluster: LocalCluster) -> Iterator[Client]:
    with Client(url(cluster), timeout=20) as queue:
        yield queue


@pytest.fixture
def tube(request: pytest.FixtureRequest) -> str:
    return f"c{abs(hash(request.node.nodeid)):x}"
