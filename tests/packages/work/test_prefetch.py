"""Test the prefetching of `raftd work` without --prefetch."""

import re
import subprocess

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.work.django_project import WORKER, DjangoProject
from tests.packages.work.harness import count_workers

pytestmark = pytest.mark.load

HANDLERS = """
import asyncio, logging, os, signal, time
from tasks import note

logging.basicConfig(level=logging.WARNING)  # a line for each job would fill the pipe

def begin(job):
    note(f"{job.id} {job.reserves} {job.attempts}")
    if job.text == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    return float(job.text)

def sleep(job):
    time.sleep(begin(job))  # the body is the duration of the job

async def sleep_async(job):
    await asyncio.sleep(begin(job))
"""
SHORT, SLOW = "0.001", "10"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A separate node, because other tests peek at every job id of the shared node."""
    with LocalCluster(tmp_path_factory.mktemp("prefetch"), 1, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(params=["sleep", "sleep_async"])
def function(request, workers):
    (workers.directory / "handlers.py").write_text(HANDLERS)
    return f"handlers:{request.param}"


def read_starts(workers):
    """Return the id, the reserves and the failed attempts of each job that has started."""
    return [tuple(map(int, line.split())) for line in workers.notes().split("\n")[:-1]]


def put_short_jobs(queue, workers, thousands):
    return [id for _ in range(thousands) for id in queue.put_many(workers.tube, [SHORT] * 1_000)]


def wait_for_starts(workers, count, timeout_s=60):
    wait_for(lambda: workers.notes().count("\n") >= count, timeout_s, f"{count} jobs have started")


def wait_for_prefetching(queue, workers):
    wait_for(lambda: queue.stats(workers.tube).reserved > 4, 30, "jobs are prefetched")


def find_most_reserved(queue, workers):
    """Return the largest number of reserved jobs that is seen until the tube is empty."""
    counts = []

    def is_empty():
        stats = queue.stats(workers.tube)
        counts.append(stats.reserved)
        return stats.ready + stats.reserved == 0

    wait_for(is_empty, 60, "all jobs are done")
    return max(counts)


def test_short_jobs_do_not_wait_behind_slow_jobs(function, queue, workers):
    for _ in range(3):
        workers.start(function)
    wait_for(lambda: count_workers(queue, workers) == 3, 30, "the workers have subscribed")
    short = put_short_jobs(queue, workers, 2)
    last = queue.put_many(workers.tube, [SLOW, *[SHORT] * 50] * 2)
    slow = last[::51]
    wait_for_starts(workers, len(short) + len(last))
    starts = read_starts(workers)
    assert [queue.peek(id).state for id in slow] == ["reserved"] * 2
    assert sorted(id for id, _, _ in starts) == [*short, *last]
    assert {attempts for _, _, attempts in starts} == {0}
    assert any(reserves > 1 for _, reserves, _ in starts), "no job was handed back"


def test_jobs_that_are_handed_back_keep_their_order_and_time_limit(function, queue, workers):
    queue.set_policy(workers.tube, {"time_limit_s": 1})
    short = put_short_jobs(queue, workers, 2)
    workers.start(function)
    wait_for_prefetching(queue, workers)
    slow = queue.put(workers.tube, "2", priority=0, time_limit=60)
    wait_for_starts(workers, len(short) + 1)
    starts = read_starts(workers)
    assert [id for id, _, _ in starts if id != slow] == short
    assert {attempts for _, _, attempts in starts} == {0}
    assert any(reserves > 1 for _, reserves, _ in starts), "no job was handed back"


def test_busy_worker_receives_no_jobs_for_its_unused_credit(function, queue, workers):
    queue.put_many(workers.tube, [SHORT] * 600 + ["600"])
    workers.start(function)
    wait_for_starts(workers, 601)
    job = queue.put(workers.tube, SHORT)
    workers.start(function)
    wait_for_starts(workers, 602)
    assert read_starts(workers)[-1] in [(job, 1, 0), (job, 2, 0)]


def test_sigterm_releases_everything_and_repeats_nothing(function, queue, workers):
    ids = put_short_jobs(queue, workers, 10)
    process = workers.start(function, "--concurrency", "2")
    wait_for_prefetching(queue, workers)
    assert workers.stop(process)[0] == 0
    started, stats = [id for id, _, _ in read_starts(workers)], queue.stats(workers.tube)
    assert (stats.reserved, stats.deletes) == (0, len(started))
    assert stats.ready == len(ids) - len(set(started))
    assert {job.attempts for job in queue.reserve_many(workers.tube, count=500)} == {0}


def test_only_the_job_that_crashes_its_worker_dies(function, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 2})
    ids = put_short_jobs(queue, workers, 2)  # enough for the client to batch its deletes
    poison, *later = queue.put_many(workers.tube, ["kill", *[SHORT] * 200])
    workers.start(function)
    assert find_most_reserved(queue, workers) > 4
    assert (queue.stats(workers.tube).buried, queue.peek(poison).state) == (1, "buried")
    starts = read_starts(workers)
    assert {id for id, _, _ in starts} == {*ids, poison, *later}
    assert [(id, attempts) for id, _, attempts in starts if id > poison] == [(n, 0) for n in later]


def test_outage_repeats_no_job(function, workers, tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("outage"), 1) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        with Client(workers.url, timeout=20) as queue:
            ids = put_short_jobs(queue, workers, 3)
            process = workers.start(function)
            wait_for_prefetching(queue, workers)
            cluster.kill(1)
            process.read_until("no node is reachable")
            cluster.start(1)
            find_most_reserved(queue, workers)
    assert [(id, attempts) for id, _, attempts in read_starts(workers)] == [(id, 0) for id in ids]


@pytest.mark.parametrize(
    ("policy", "group", "options"),
    [
        pytest.param({"concurrency": 100}, "", (), id="concurrency"),
        pytest.param({"rate": 10_000, "burst": 1_000}, "", (), id="rate"),
        pytest.param({"max_attempts": 1}, "", (), id="one attempt"),
        pytest.param({}, "group", (), id="group"),
        pytest.param({}, "", ("--prefetch", "1"), id="option"),
    ],
)
def test_no_prefetching(policy, group, options, function, queue, workers):
    queue.set_policy(workers.tube, policy)
    queue.put_many(workers.tube, [SHORT] * 300, group=group)
    workers.start(function, *options)
    assert find_most_reserved(queue, workers) == 1


def test_new_limit_ends_the_prefetching(function, queue, workers):
    put_short_jobs(queue, workers, 20)
    workers.start(function)
    wait_for_prefetching(queue, workers)
    queue.set_policy(workers.tube, {"concurrency": 100})
    counts = []

    def has_ended():
        counts.append(queue.stats(workers.tube).reserved)
        return len(counts) >= 20 and max(counts[-20:]) <= 1

    wait_for(has_ended, 30, "the prefetching has ended")
    assert queue.stats(workers.tube).ready


def test_django_worker_prefetches(queue, workers):
    pytest.importorskip("django", reason="requires pip install '.[django]'")
    project = DjangoProject(workers.directory, workers.url, workers.tube)
    project.enqueue(*["time.sleep(0.001)"] * 2_000)  # short tasks
    with subprocess.Popen(WORKER, stderr=subprocess.DEVNULL, **project.popen) as worker:
        try:
            wait_for_prefetching(queue, workers)
        finally:
            worker.terminate()
    assert (worker.returncode, queue.stats(workers.tube).reserved) == (0, 0)


@pytest.mark.parametrize("name", ["work", "work_async"])
def test_prefetched_job_does_not_start_after_its_time_to_live(name, queue, workers):
    queue.put(workers.tube, "wait slow")
    workers.start(f"tasks:{name}", "--prefetch", "3")
    workers.wait_for("begun wait slow")
    late = queue.put(workers.tube, "late", ttl=0.5)
    last = queue.put(workers.tube, "last")
    assert queue.wait(late, 30).outcome == "expired"
    workers.note("go slow")
    assert queue.wait(last, 30).outcome == "done"
    assert re.findall("begun (.*)", workers.notes()) == ["wait slow", "last"]
