"""`raftd scrub` and `raftd backup` on real nodes with damaged body files, TLS and users."""

import json
import shutil
import time
from http.client import IncompleteRead
from operator import itemgetter

import pytest

from raftd.server.backups.encryption import is_encrypted
from raftd.testing.local_cluster import wait_for
from tests.clusters.storage.filled_cluster import JOBS, FilledCluster
from tests.packages.server.backups.harness import BODY_BYTES, read_jobs

pytestmark = pytest.mark.load


@pytest.fixture
def cluster(tmp_path):
    with FilledCluster(tmp_path, 3) as cluster:
        cluster.fill()
        yield cluster


def test_scrub_repairs_damage_and_is_audited(cluster):
    started_s = time.time()
    cluster.damage(3, 1)
    cluster.damage(40, 2)
    result = cluster.operate("scrub", "--json")
    assert (result.returncode, result.stderr) == (0, "")
    rows = [row["result"] for row in json.loads(result.stdout)]
    assert list(map(itemgetter("damaged_files", "repaired_jobs"), rows)) == [(1, 1), (1, 1), (0, 0)]
    # The size of the log varies, and adds to that of the body files.
    assert all(row["read_bytes"] == row["total_bytes"] > len(JOBS) * BODY_BYTES for row in rows)
    assert started_s - 1 <= cluster.read_metric("last_scrub_timestamp_seconds") <= time.time() + 1
    records = [json.loads(line) for line in cluster.administer("audit", "--json").splitlines()]
    assert (
        sum("scrub" in record.values() and "tester" in record.values() for record in records) == 3
    )


def test_scrub_names_lost_jobs_and_its_remedies_work(cluster):
    cluster.damage(3, 1, 2, 3)
    cluster.damage(4, 1, 2)
    cluster.kill(3)
    cluster.wait_for_followers()
    result = cluster.operate("scrub")
    assert result.returncode == 1
    assert "node 3 was not checked" in result.stderr
    assert "node 1 found no intact copy of jobs 3-4\n" in result.stderr
    assert cluster.read_metric("lost_jobs") == 2

    cluster.start(3)
    cluster.wait_for_followers()
    wait_for(lambda: cluster.read_metric("lost_jobs") == 1, description="the copy of node 3")
    assert "node 3 found no intact copy of job 3\n" in cluster.operate("scrub").stderr
    cluster.administer("delete", "3")
    result = cluster.operate("scrub")
    assert (result.returncode, result.stderr) == (0, "")
    assert cluster.read_metric("lost_jobs") == 0


def test_backup_gets_damaged_bodies_from_other_nodes(cluster, tmp_path):
    cluster.damage(3, 1, 2)
    result = cluster.operate("backup", tmp_path / "backup")
    assert (result.returncode, "has damaged body files" in result.stderr) == (0, True)
    assert restore(cluster, tmp_path / "backup") == JOBS


def test_periodic_backup_saves_the_other_jobs_and_keeps_the_last_complete_one(cluster, tmp_path):
    (tmp_path / "passphrase").write_text("secret")
    encrypted = ("--passphrase-file", tmp_path / "passphrase")
    command = ("backup", "--keep", 1, tmp_path / "backups", *encrypted)
    assert cluster.operate(*command).returncode == 0
    (complete,) = tmp_path.glob("backups/*")
    cluster.damage(3, 1, 2, 3)
    cluster.damage(5, 1)
    result = cluster.operate(*command)
    assert result.returncode == 3, result.stderr
    assert "no intact body for job 3: these jobs are left out" in result.stderr
    kept, incomplete = sorted((tmp_path / "backups").iterdir())
    assert (kept, is_encrypted(incomplete)) == (complete, True)
    assert restore(cluster, incomplete, *encrypted) == {id: JOBS[id] for id in JOBS.keys() - {3}}


def test_download_over_http_fails_instead_of_sending_a_damaged_backup(cluster):
    cluster.damage(3, 1, 2, 3)
    with pytest.raises((IncompleteRead, OSError)):
        cluster.get("/v1/backup")


def restore(cluster, *arguments: object) -> dict[int, bytes]:
    """Replace the cluster with a backup, and return its jobs."""
    cluster.close()
    shutil.rmtree(cluster.directory / "data")
    cluster.administer("restore", *map(str, arguments), "--node", "1")
    return read_jobs(cluster.directory / "data")
