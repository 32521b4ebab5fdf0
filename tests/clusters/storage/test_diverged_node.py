"""Real nodes with TLS and users, one of which starts from a snapshot with another state."""

import json

import pytest

from raftd.client import Client
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import SnapshotReader, encode
from raftd.testing.local_cluster import wait_for
from tests.clusters.storage.filled_cluster import JOBS, FilledCluster
from tests.packages.cli.harness import run
from tests.packages.server.backups.harness import read_jobs

pytestmark = pytest.mark.load


@pytest.fixture
def cluster(tmp_path):
    with FilledCluster(tmp_path, 3) as cluster:
        cluster.fill()
        yield cluster


def restart_with_other_state(cluster, node, change):
    cluster.running.pop(node).stop()
    path = max(cluster.directory.glob(f"data/{node}/snap/*.snap"))
    reader = SnapshotReader(RealFileSystem(), str(path))
    machine = load(reader.pieces())
    change(machine)
    path.write_bytes(b"".join(encode(reader.meta, dump(machine))))
    cluster.start(node)


def scrub(cluster):
    result = cluster.operate("scrub", "--json")
    return result.returncode, [row["result"]["state"] for row in json.loads(result.stdout)]


def test_scrub_finds_a_diverged_node_whose_jobs_can_be_saved(cluster, tmp_path):
    restart_with_other_state(cluster, 1, lambda machine: setattr(machine.jobs[7], "pri", 1))
    cluster.wait_for_followers()
    assert scrub(cluster) == (1, ["diverged", "agrees", "agrees"])
    wait_for(lambda: "serves clients again" in cluster.log(1), description="the rebuild")
    assert scrub(cluster) == (0, ["agrees"] * 3)
    assert cluster.read_metric("state_divergences_total") == 1
    assert cluster.read_metric("state_diverged") == 0
    cluster.administer("grant", "tester", "work", "*")
    with Client(cluster.url(1)) as client:
        assert client.reserve("default").id == 1

    (copy,) = tmp_path.glob("data/1/diverged-*")
    saved = run("backup", str(tmp_path / "backup"), "--directory", str(copy))
    assert (saved.returncode, "differed from the majority" in saved.stderr) == (0, True)
    restored = run("restore", str(tmp_path / "backup"), "--data", str(tmp_path / "restored"))
    assert restored.returncode == 0, restored.stderr
    assert read_jobs(tmp_path / "restored") == JOBS


def test_dispute_is_reported_until_the_third_member_decides(cluster):
    cluster.kill(3)
    restart_with_other_state(cluster, 2, lambda machine: setattr(machine, "last_id", 500))
    wait_for(lambda: cluster.read_metric("state_disputed"), description="the dispute")
    assert "nodes 1, 2 have different states" in cluster.operate("status").stdout
    assert not any(cluster.directory.glob("data/*/diverged-*"))

    cluster.start(3)
    wait_for(lambda: "serves clients again" in cluster.log(2), description="the rebuild")
    assert scrub(cluster) == (0, ["agrees"] * 3)
    assert cluster.read_metric("state_disputed") == 0
