"""Test that the failures, retries and durations of tasks appear in the figures of their tubes."""

import asyncio
import json
import time
from collections import Counter
from contextlib import ExitStack
from urllib.request import urlopen

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks.harness import CeleryWorker
from tests.packages.client.harness import url

celery = pytest.importorskip("celery", reason="requires pip install '.[celery]'")
dramatiq = pytest.importorskip("dramatiq", reason="requires pip install '.[dramatiq]'")
taskiq = pytest.importorskip("taskiq", reason="requires pip install '.[taskiq]'")

from taskiq.acks import AcknowledgeType  # noqa: E402
from taskiq.api import run_receiver_task  # noqa: E402

import raftd.dramatiq  # noqa: E402
import raftd.taskiq  # noqa: E402

pytestmark = pytest.mark.load

WAIT_S = 60


def get(cluster, path):
    host, port = cluster.address(1, "http")
    with urlopen(f"http://{host}:{port}{path}", timeout=WAIT_S) as response:
        return response.read().decode()


def wait_for_ended(cluster, tube, count):
    """Return the ended jobs of a tube once there are `count`."""

    def read():
        return json.loads(get(cluster, f"/v1/tubes/{tube}/ended"))["jobs"]

    wait_for(lambda: len(read()) >= count, WAIT_S, "the ended jobs")
    return read()


def summarize(jobs):
    return Counter((job["task"], job["outcome"], job["attempts"]) for job in jobs)


def read_counts(cluster, tube):
    """Return the completed and the failed attempts in the metrics."""
    lines = dict(line.rsplit(" ", 1) for line in get(cluster, "/metrics").splitlines())
    names = (f'raftd_tube_jobs_{name}_total{{tube="{tube}"}}' for name in ("completed", "failed"))
    return tuple(float(lines[name]) for name in names)


def read_errors(cluster, tube):
    with Client(url(cluster)) as client:
        return {kind.title: (kind.place, kind.tasks) for kind in client.errors(tube)}


def read_retrying(cluster, tube):
    jobs = json.loads(get(cluster, f"/v1/tubes/{tube}/jobs?state=retrying"))["jobs"]
    return [(job["error"], job["attempts"]) for job in jobs]


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.parametrize(
    ("pool", "acks_late"), [("prefork", False), ("prefork", True), ("solo", False)]
)
def test_celery(tmp_path, pool, acks_late):
    with ExitStack() as stack:
        worker = CeleryWorker(tmp_path, stack)
        for arguments in ([1], [2], [3, "value"], [4, "key"]):
            worker.app.send_task("pay", arguments)
        worker.app.send_task("postpone")
        worker.app.send_task("poll")
        worker.app.send_task("pay", [5], expires=-1)
        worker.start(f"--pool={pool}", task_acks_late=acks_late, result_backend=worker.url)
        jobs = wait_for_ended(worker.cluster, "celery", 9)
        assert summarize(jobs) == {
            ("pay", "done", 1): 2,
            ("pay", "failed", 1): 1,
            ("pay", "retried", 1): 1,
            ("pay", "failed", 2): 1,
            ("pay", "cancelled", 1): 1,
            ("postpone", "retried", 1): 1,
            ("poll", "retried", 1): 1,
            ("poll", "done", 2): 1,
        }
        runs_s = [job["run_s"] for job in jobs if job["task"] == "pay" and job["run_s"] is not None]
        assert (len(runs_s), min(runs_s) >= 0.05) == (5, True)
        assert read_counts(worker.cluster, "celery") == (3, 4)
        assert read_errors(worker.cluster, "celery") == {
            "ValueError: order <n>": ("frameworks/pool_tasks.py in pay", {"pay": 1}),
            "KeyError: 'order <n>'": ("frameworks/pool_tasks.py in pay", {"pay": 2}),
            "TimeoutError: later": ("frameworks/pool_tasks.py in postpone", {"postpone": 1}),
        }
        assert read_retrying(worker.cluster, "celery") == [("TimeoutError: later", 1)]


def test_dramatiq(cluster):
    broker = raftd.dramatiq.RaftdBroker(url(cluster))

    def pay(order):
        time.sleep(0.05)  # a known running time for the report
        if order > 1:
            raise KeyError(order)

    actor = dramatiq.actor(pay, broker=broker, max_retries=1, min_backoff=1)
    actor.send(1)
    actor.send(2)
    actor.send_with_options(args=(3,), min_backoff=600_000)
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=1)
    worker.start()
    try:
        jobs = wait_for_ended(cluster, "default", 4)
    finally:
        worker.stop()
    expected = {("pay", "done", 1): 1, ("pay", "retried", 1): 2, ("pay", "buried", 2): 1}
    assert summarize(jobs) == expected
    assert min(job["run_s"] for job in jobs if job["outcome"] != "buried") >= 0.05
    assert read_counts(cluster, "default") == (1, 3)
    place = "frameworks/test_reports.py in pay"
    assert read_errors(cluster, "default") == {"KeyError: <n>": (place, {"pay": 3})}
    assert read_retrying(cluster, "default") == [("KeyError: 3", 1)]


def test_dramatiq_retry_without_an_error_is_no_failure(cluster):
    broker, calls = raftd.dramatiq.RaftdBroker(url(cluster)), []

    def poll():
        calls.append(None)
        if len(calls) == 1:
            raise dramatiq.Retry(delay=1)

    dramatiq.actor(poll, broker=broker).send()
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=1)
    worker.start()
    try:
        jobs = wait_for_ended(cluster, "default", 2)
    finally:
        worker.stop()
    assert summarize(jobs) == {("poll", "retried", 1): 1, ("poll", "done", 2): 1}
    assert read_counts(cluster, "default") == (1, 0)


def run_taskiq(cluster, ack_time, wait):
    """Run a task that succeeds and one that fails twice, until `wait` returns its result."""
    broker = raftd.taskiq.RaftdBroker(url(cluster))
    broker.add_middlewares(taskiq.SimpleRetryMiddleware())

    @broker.task("pay", retry_on_error=True, max_retries=2)
    async def pay(order):
        await asyncio.sleep(0.05)
        with (cluster.directory / "ran").open("a") as file:
            file.write("x")
        if order > 1:
            raise KeyError(order)

    async def run():
        async with broker:
            await pay.kiq(1)
            await pay.kiq(2)
            receiver = asyncio.create_task(run_receiver_task(broker, ack_time=ack_time))
            try:
                return await asyncio.to_thread(wait)
            finally:
                receiver.cancel()
                await asyncio.gather(receiver, return_exceptions=True)

    return asyncio.run(run())


@pytest.mark.parametrize("ack_time", ["when_received", "when_executed", "when_saved"])
def test_taskiq(cluster, ack_time):
    jobs = run_taskiq(
        cluster, AcknowledgeType(ack_time), lambda: wait_for_ended(cluster, "taskiq", 3)
    )
    expected = {("pay", "done", 1): 1, ("pay", "retried", 1): 1, ("pay", "failed", 2): 1}
    assert summarize(jobs) == expected
    assert min(job["run_s"] for job in jobs) >= 0.049
    assert read_counts(cluster, "taskiq") == (1, 2)
    place = "frameworks/test_reports.py in pay"
    assert read_errors(cluster, "taskiq") == {"KeyError: <n>": (place, {"pay": 2})}
