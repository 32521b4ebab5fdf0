"""Fixtures for `raftd work`: a shared node, and workers with a tube for each test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url
from tests.packages.work.harness import Workers


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("work")
    with LocalCluster(directory, 1, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def queue(cluster: LocalCluster) -> Iterator[Client]:
    with Client(url(cluster), timeout=20) as queue:
        yield queue


@pytest.fixture
def workers(
    cluster: LocalCluster, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Workers]:
    workers = Workers(tmp_path, url(cluster), f"w{abs(hash(request.node.nodeid)):x}")
    yield workers
    workers.close()


@pytest.fixture(params=["work", "work_async"])
def function(request: pytest.FixtureRequest) -> str:
    return f"tasks:{request.param}"
