"""Running workers and damaged body files: each remedy of docs/reference/repairs.md works."""

import os
import shutil
import zlib

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.storage.filled_cluster import JOBS, FilledCluster
from tests.packages.work.harness import Workers

pytestmark = pytest.mark.load

HANDLER = """
import tasks, zlib

def work(job):
    tasks.note(f"{job.id} {zlib.crc32(job.body)} {job.attempts}")
"""


@pytest.fixture
def cluster(tmp_path, request):
    with FilledCluster(tmp_path, getattr(request, "param", 3)) as cluster:
        cluster.fill()
        for right in ("work", "read"):
            cluster.administer("grant", "tester", right, "default")
        yield cluster


@pytest.fixture
def workers(cluster):
    workers = Workers(cluster.directory, cluster.url(), "default")
    (cluster.directory / "handler.py").write_text(HANDLER)
    yield workers
    workers.close()


def start_worker(workers):
    workers.start("handler:work", "--concurrency", "4")


def wait_for_jobs(workers, ids):
    """Wait until exactly these jobs have run: once, with their body, at the first attempt."""
    wait_for(lambda: workers.notes().count("\n") >= len(ids), 30, "the jobs have run")
    expected = [f"{id} {zlib.crc32(JOBS[id])} 0" for id in ids]
    assert sorted(workers.notes().splitlines()) == sorted(expected)


def wait_until_buried(cluster, id):
    with Client(cluster.url()) as client:
        wait_for(lambda: client.peek(id).state == "buried", 30, f"job {id} is buried")
        job = client.peek(id)
    assert (job.is_damaged, job.body, "damaged" in job.error) == (True, b"", True)


def test_job_can_be_kicked_when_a_member_returns_or_be_deleted(cluster, workers):
    cluster.kill(3)
    cluster.damage(3, 1, 2, 3)
    cluster.damage(4, 1, 2)
    cluster.wait_for_followers()
    start_worker(workers)
    wait_for_jobs(workers, JOBS.keys() - {3, 4})
    wait_until_buried(cluster, 3)
    wait_until_buried(cluster, 4)

    cluster.start(3)
    cluster.wait_for_followers()
    assert "no intact copy of job 3\n" in cluster.operate("scrub").stderr
    cluster.administer("kick", "--job", "3", "--job", "4")
    wait_for_jobs(workers, JOBS.keys() - {3})
    wait_until_buried(cluster, 3)

    cluster.administer("delete", "3")
    assert cluster.operate("scrub").returncode == 0
    cluster.check()


@pytest.mark.parametrize("cluster", [1], indirect=True)
def test_job_can_be_kicked_when_its_file_is_put_back(cluster, workers):
    path = cluster.find_body_file(1)
    copy = shutil.copy(path, cluster.directory / "copy")
    cluster.damage(3, 1)
    start_worker(workers)
    wait_for_jobs(workers, JOBS.keys() - {3})
    wait_until_buried(cluster, 3)

    os.replace(copy, path)
    result = cluster.operate("scrub")
    assert result.returncode == 0, result.stderr
    cluster.administer("kick", "--job", "3")
    wait_for_jobs(workers, JOBS.keys())


def test_nodes_start_with_short_and_missing_files(cluster, workers):
    for node in cluster.nodes:
        cluster.kill(node)
    os.truncate(cluster.find_body_file(1), cluster.find_body_file(1).stat().st_size - 1)
    cluster.find_body_file(2).unlink()
    for node in cluster.nodes:
        cluster.start(node)
    cluster.wait_for_followers()
    assert cluster.operate("scrub").returncode == 0
    cluster.kill(3)
    start_worker(workers)
    wait_for_jobs(workers, JOBS.keys())
