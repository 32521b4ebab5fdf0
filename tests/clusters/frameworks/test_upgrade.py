"""Test that the workers, clients and results of recent releases outlast an upgrade of a node."""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from raftd import __version__
from raftd.client import Client
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire.client import StatusRequest
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks import backlog, upgrade
from tests.clusters.frameworks.harness import start_workers
from tests.packages.client.harness import url
from tests.releases.versions import SUPPORTED, find_package
from tests.support.paths import ROOT

for framework in backlog.CREATE:
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")

pytestmark = [pytest.mark.load, pytest.mark.wide]

#: The workflows that end before the upgrade, that span it, and that each version starts after it.
NAMES = ("finished", "unfinished", "released", "current")
STEPS = [
    *(f"{framework}.{step}" for framework in backlog.CREATE for step in (1, 2)),
    *(f"chord.{step}" for step in ("member0", "member1", "member2", "callback")),
]


def read_status(cluster):
    with AdminConnection(cluster.address(1, "client"), upgrade.WAIT_S) as connection:
        return connection.send_request(StatusRequest(1)).reply


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_released_workers_and_results_outlast_an_upgrade(tmp_path, monkeypatch, release):
    source = find_package(release)
    released, current = os.pathsep.join(map(str, (source, ROOT))), str(ROOT)

    def run(path, *arguments):
        command = [sys.executable, "-m", upgrade.__name__, *arguments]
        environment = os.environ | {"PYTHONPATH": path, "RAFTD_URL": url(cluster)}
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=environment))

    def count_runs():
        return Counter((tmp_path / "ran").read_text().split())

    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", released)
            cluster = stack.enter_context(LocalCluster(tmp_path, 1))
            start_workers(stack, cluster)
        cluster.leader()
        queue = stack.enter_context(Client(url(cluster), timeout=upgrade.WAIT_S))
        wait_for(lambda: read_status(cluster).feature_level == release.level)
        queue.set_policy("default", {"retain_s": 600})
        run(released, "send", "finished")
        run(released, "read", "finished")
        queue.pause(backlog.LAST_MEMBERS)
        run(released, "send", "unfinished")
        wait_for(lambda: count_runs().total() == 2 * len(STEPS) - 2, upgrade.WAIT_S)

        cluster.running[1].stop()
        cluster.start(1)
        cluster.leader()
        wait_for(lambda: read_status(cluster).feature_level == FEATURE_LEVEL)
        assert read_status(cluster).version == __version__
        queue.resume(backlog.LAST_MEMBERS)
        run(released, "send", "released")
        run(current, "send", "current")

        expected = {
            name: {"chord": [0, 1, 2], **{kind: f"{name}-{kind}" for kind in backlog.CREATE}}
            for name in NAMES
        }
        assert run(released, "read", *NAMES) == run(current, "read", *NAMES) == expected
        steps = Counter(f"{name}-{step}" for name in NAMES for step in STEPS)
        wait_for(lambda: count_runs() >= steps, upgrade.WAIT_S)
        assert count_runs() == steps
