"""Test that released and current Celery clients share results and chords across an upgrade."""

import json
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from itertools import permutations
from pathlib import Path

import pytest

pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from raftd.client import Client
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.testing.local_cluster import wait_for
from tests.clusters.mixed_cluster import MixedCluster, make_environment
from tests.packages.client.harness import url
from tests.releases.versions import REPOSITORY, SUPPORTED, find_package

pytestmark = [pytest.mark.load, pytest.mark.wide]

WAIT_S = 20


class Peer:
    """A process that runs `celery_peer.py`."""

    def __init__(self, process):
        self._process = process

    def __call__(self, *command):
        print(json.dumps(command), file=self._process.stdin, flush=True)
        return self.receive()

    def receive(self):
        return json.loads(self._process.stdout.readline())


@contextmanager
def start_peer(source, cluster):
    with subprocess.Popen(
        [sys.executable, str(Path(__file__).with_name("celery_peer.py")), url(cluster)],
        env=make_environment(source),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield Peer(process)
        finally:
            process.kill()


def share_results(peers):
    for reader, worker in permutations(peers):
        id = reader("send_task")
        worker("start", id)
        assert reader("get", id) == "STARTED"
        assert (worker("work"), reader.receive()) == ("task", 1)
        id = reader("send_chord", 2)
        assert [peer("work") for peer in (reader, worker, worker)] == ["member"] * 2 + ["callback"]
        assert reader("get", id) == [0, 1]


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_results_and_chords_are_shared_during_a_rolling_upgrade(tmp_path, release):
    source = find_package(release)
    with MixedCluster(tmp_path, source) as cluster, ExitStack() as stack:
        cluster.leader()
        wait_for(lambda: cluster.has_level(release.level), WAIT_S)
        peers = [stack.enter_context(start_peer(code, cluster)) for code in (source, REPOSITORY)]
        old, new = peers
        share_results(peers)
        for node in (1, 2):
            cluster.upgrade(node)
        share_results(peers)

        chords = [peer("send_chord", 3) for peer in peers]
        assert [old("work"), new("work")] == ["member"] * 2
        cluster.upgrade(3)
        client = stack.enter_context(Client(url(cluster)))
        wait_for(lambda: cluster.has_level(FEATURE_LEVEL), WAIT_S)
        tasks = [peer("work") for peer in (old, old, new, new, old, new, old)]
        assert tasks == ["member"] * 4 + ["callback"] * 2 + [None]
        assert [peer("get", id) for peer in peers for id in chords] == [[0, 1, 2]] * 4
        share_results(peers)

        task, chord = new("send_task"), new("send_chord", 2)
        client.clear("celery", "ready")
        for reader in peers:
            assert [reader("state", task), reader("state", chord)] == ["REVOKED", "FAILURE"]
