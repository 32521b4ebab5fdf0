"""Test the clients and commands without the names that macOS or Windows lacks."""

import os
import subprocess
import sys

import pytest

from tests.clusters.secure import SecureCluster
from tests.releases.versions import REPOSITORY

pytestmark = [
    pytest.mark.extended,
    pytest.mark.slow,
    pytest.mark.parametrize("platform", ["darwin", "win32"]),
]


def check(platform, kind, directory, **variables):
    """Run the checks of `other_systems.py`, and return their standard error."""
    result = subprocess.run(
        [sys.executable, "-m", "tests.packages.client.other_systems", platform, kind],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), **variables},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == 0, result.stderr
    return result.stderr


def test_clients_load_and_other_commands_ask_for_linux(platform, tmp_path):
    assert check(platform, "offline", tmp_path) == ""
    assert not list(tmp_path.iterdir())


@pytest.mark.load
def test_clients_and_commands_work_with_a_cluster(platform, tmp_path):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        check(platform, "online", tmp_path, RAFTD_URL=cluster.url())
