"""A node that the tests of typed tasks share. Each test has an application with its own name."""

from itertools import count

import pytest

from raftd.client import Client
from raftd.tasks import App
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.conftest import spans as spans
from tests.packages.client.harness import url
from tests.packages.tasks.effects import Effects

_numbers = count()


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("tasks"), 1) as cluster:
        cluster.leader()
        yield cluster
        Client.shared(url(cluster)).close()


@pytest.fixture
def queue(cluster):
    return Client.shared(url(cluster))


@pytest.fixture
def effects():
    return Effects()


@pytest.fixture
def app(cluster):
    return App(f"shop{next(_numbers)}", url=url(cluster))
