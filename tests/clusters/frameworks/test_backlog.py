"""Test that real workers drain a backlog that has reached the cluster's limits."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
import yaml

from raftd.client import Client, MemoryFull, ResultGone, TubeFull
from raftd.client.brokers.result_store import ResultStore
from raftd.testing.local_cluster import LocalCluster, LocalError, wait_for
from tests.clusters.frameworks import backlog
from tests.clusters.frameworks.harness import start_workers
from tests.packages.client.harness import url

for framework in backlog.CREATE:
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")

pytestmark = pytest.mark.load

TUBES = ("celery", "dramatiq", "taskiq", "default")
MAX_MEMORY_BYTES = 1 << 20
WAIT_S = 60


def produce(cluster, rounds):
    """Start `rounds` workflows in each framework, or as many as fit. Return the expected steps."""
    with Client(url(cluster)) as queue:
        queue.set_policy("default", {"retain_s": 600})
    code = f"from {backlog.__name__} import produce; produce({rounds})"
    environment = os.environ | {"RAFTD_URL": url(cluster)}
    names = subprocess.check_output(
        [sys.executable, "-c", code], cwd=cluster.directory, env=environment, text=True
    ).split()
    assert len(names) >= 40
    steps = [f"{name}.{step}" for name in names for step in (1, 2)]
    members = [f"celery-0.member{number}" for number in range(backlog.CHORD_MEMBERS)]
    return Counter([*steps, *members, "celery-0.callback"])


def is_rejected(queue):
    try:
        queue.put("filler", "")
    except TubeFull:
        return True
    return False


def drain(cluster, expected):
    """Run a worker of each framework, and check that each step runs once."""
    directory = cluster.directory
    with ExitStack() as stack:
        queue = stack.enter_context(Client(url(cluster)))
        wait_for(lambda: is_rejected(queue), WAIT_S, "the rejection of producers")
        start_workers(stack, cluster)

        def count_runs():
            return Counter((directory / "ran").read_text().split())

        def count_jobs():
            found = filter(None, map(queue.stats, TUBES))
            return {s.tube: n for s in found if (n := s.ready + s.reserved + s.delayed + s.buried)}

        with suppress(LocalError):  # the assertions show what is left
            wait_for(lambda: count_runs() >= expected and not count_jobs(), WAIT_S, interval_s=0.2)
        assert count_jobs() == {}
        assert count_runs() == expected


def test_backlog_drains_at_the_memory_limit(tmp_path):
    with LocalCluster(tmp_path, 1, max_memory_bytes=MAX_MEMORY_BYTES) as cluster:
        cluster.leader()
        with Client(url(cluster)) as queue:  # a small backlog then reaches the limit
            ids = []
            with suppress(TubeFull):
                while True:
                    ids += queue.put_many("filler", [""] * 50)
            queue.delete_many(ids[: len(ids) // 8])
        drain(cluster, produce(cluster, None))


def test_workers_start_without_room_for_new_tubes(tmp_path):
    with LocalCluster(tmp_path, 1, max_memory_bytes=MAX_MEMORY_BYTES) as cluster:
        cluster.leader()
        expected = produce(cluster, 10)
        with Client(url(cluster)) as queue:
            with suppress(TubeFull):
                while True:
                    queue.put_many("filler", [""] * 50)
            with pytest.raises(MemoryFull):
                list(map(queue.declare, map(str, range(1_000))))
        drain(cluster, expected)
    assert "could not declare" in (tmp_path / "celery.log").read_text()


def test_backlog_drains_with_low_disk_space(tmp_path):
    with LocalCluster(tmp_path, 1, max_memory_bytes=MAX_MEMORY_BYTES) as cluster:
        cluster.leader()
        expected = produce(cluster, 40)
        cluster.running[1].stop()
        settings = yaml.safe_load(cluster.config.read_text()) | {"min_free_disk_bytes": 1 << 60}
        cluster.config.write_text(yaml.safe_dump(settings))
        cluster.start(1)
        cluster.leader()
        wait_for(lambda: "disk space is low" in cluster.log(1), WAIT_S)
        drain(cluster, expected)


def test_eviction_of_a_final_value_is_reported_and_that_of_a_state_is_not(tmp_path):
    with LocalCluster(tmp_path, 1, max_memory_bytes=MAX_MEMORY_BYTES) as cluster:
        cluster.leader()
        with Client(url(cluster)) as queue:
            store = ResultStore(queue, "celery")
            for key in ("running", "finished"):
                store.set(key, b"STARTED", 600, is_final=False)
            store.set("finished", b"SUCCESS", 600)
            for number in range(5_000):
                store.set(str(number), bytes(200), 600)
                if number % 100 == 0 and store.get("finished") is None:
                    break
            with pytest.raises(ResultGone):
                store.wait("finished", 1)
            assert store.get("running", raise_if_evicted=True) is None
