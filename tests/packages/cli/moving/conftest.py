"""A node that is emptied after each test, and commands that run in this process."""

import shlex

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.client import Client
from raftd.common import exit_signals
from raftd.testing.local_cluster import LocalCluster
from tests.packages.cli.moving.harness import empty
from tests.packages.client.harness import url


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("moving"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def queue(cluster):
    with Client(url(cluster)) as queue:
        yield queue
        empty(queue)


@pytest.fixture
def raftd(cluster, queue, monkeypatch, tmp_path):
    """Return a function that runs a command, and checks its exit status."""
    monkeypatch.setenv("RAFTD_URL", url(cluster))
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.chdir(tmp_path)

    def raftd(command, status=0, input=None):
        result = CliRunner().invoke(main, shlex.split(command), input, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result

    return raftd
