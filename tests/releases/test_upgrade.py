"""A running cluster of a released version is upgraded, one node at a time or all at once."""

import json
import os
import threading
import time
from contextlib import closing

import pytest

from raftd.client import Client
from raftd.lab.chaos.python_clients import ClientWorkload
from raftd.protocol.schema.levels import FEATURE_LEVEL, TOO_OLD
from raftd.testing.local_cluster import wait_for
from tests.clusters.mixed_cluster import BODY, MixedCluster
from tests.packages.cli.harness import run
from tests.packages.work.harness import Workers
from tests.releases.versions import SUPPORTED, find_package, find_release

MAX_PAUSE_S = 10.0


class Producer(threading.Thread):
    """Put one job after the other, and measure the longest time that a put took."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.count = 0
        self.longest_s = 0.0
        self._url = url
        self._is_stopping = threading.Event()

    def run(self) -> None:
        with Client(self._url) as client:
            while not self._is_stopping.wait(0.01):
                began_s = time.monotonic()
                client.put("pauses", "", key=f"put {self.count}")
                self.longest_s = max(self.longest_s, time.monotonic() - began_s)
                self.count += 1

    def stop(self) -> None:
        self._is_stopping.set()
        self.join()


@pytest.mark.load
@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_rolling_upgrade_and_downgrade_lose_no_jobs(tmp_path, release):
    released = find_package(release)
    jobs = ClientWorkload(pause_s=0.02)
    with MixedCluster(tmp_path, released) as cluster:
        cluster.leader()
        addresses = [cluster.address(node, "client") for node in cluster.nodes]
        url = "raftd://" + ",".join(f"{host}:{port}" for host, port in addresses)
        with Client(url) as client:
            backlog = {client.put("backlog", body): body for body in map(os.urandom, [20_000] * 50)}
        producer = Producer(url)
        producer.start()
        jobs.start(addresses, 3, 3)

        def levels() -> set[int]:
            return {
                status.feature_level for node in cluster.nodes if (status := cluster.status(node))
            }

        for node, is_released in [
            (1, False),
            (2, False),
            (2, True),
            (1, True),
            (3, False),
            (2, False),
        ]:
            cluster.replace(node, is_released)
            assert levels() == {release.level}
        cluster.replace(1, False)
        wait_for(lambda: levels() == {FEATURE_LEVEL}, description="the new feature level")
        scrubbed = run("scrub", "--json", "--url", url)
        assert [row["result"]["state"] for row in json.loads(scrubbed.stdout)] == ["agrees"] * 3
        producer.stop()
        jobs.stop_putting()
        wait_for(lambda: jobs.is_done, 60, "the end of the work")
        jobs.close()
        cluster.check()
        client = cluster.client(1)
        wait_for(
            lambda: client.delete(client.put(BODY)) and any(tmp_path.glob("data/1/bodies/*")),
            description="a body file",
        )
        with Client(url) as worker:
            for id, body in backlog.items():
                with worker.reserve("backlog") as job:
                    assert (job.id, job.body) == (id, body)
        # `stats` shows the node's own state, so let it catch up in a linearizable read.
        assert client.ask(b"peek %d" % max(backlog)) == b"NOT_FOUND"
        assert int(client.stats()["current-jobs-ready"]) == producer.count
        client.close()
        assert not any("repairs states" in cluster.log(node) for node in cluster.nodes)
    assert jobs.problems == []
    assert producer.count > 100
    assert producer.longest_s < MAX_PAUSE_S


PROGRAM = """
import time
from raftd.tasks import App

app = App("shop")

@app.task(time_limit_s=0.2, max_attempts=1, rate=50, ordered=True, cron="0 0 1 1 *")
def slow() -> None:
    time.sleep(1)
"""


@pytest.mark.load
@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_new_programs_have_the_same_effect_on_old_and_new_nodes(tmp_path, release):
    (tmp_path / "shop.py").write_text(PROGRAM)
    with MixedCluster(tmp_path, find_package(release)) as cluster:
        cluster.upgrade(1)
        url = "raftd://{}:{}".format(*cluster.address(1, "client"))
        with Client(url) as client, closing(Workers(tmp_path, url, "")) as workers:
            workers.start_app("shop:app")
            id = client.put("shop.slow", "{}", key="order-1", time_limit=0.2)
            assert client.wait(id, 60).outcome == "dead"
            wait_for(lambda: client.schedule("shop.slow"))
        found = []
        for node in cluster.nodes:
            with Client("raftd://{}:{}".format(*cluster.address(node, "client"))) as client:
                job, policy = client.peek(id), client.policy("shop.slow")
                found.append((job.state, job.failed_attempts[0].error, policy))
        scrubbed = run("scrub", "--json", "--url", url)
        assert [row["result"]["state"] for row in json.loads(scrubbed.stdout)] == ["agrees"] * 3
        assert found == found[:1] * 3


@pytest.mark.load
@pytest.mark.parametrize(
    ("name", "refusal"),
    [
        ("0.1.0-level-1", "version 1 of the peer protocol is not supported"),
        ("0.5.0-level-10", TOO_OLD),
        ("0.7.0-level-11", TOO_OLD),
    ],
    ids=lambda text: text.split()[0],
)
def test_older_cluster_is_refused_and_then_upgraded_by_a_full_restart(tmp_path, name, refusal):
    with MixedCluster(tmp_path, find_package(find_release(name))) as cluster:
        cluster.leader()
        client = cluster.client(1)
        jobs = [client.put(b"job") for _ in range(3)]
        client.close()
        cluster.running.pop(3).stop()
        cluster.is_released[3] = False
        cluster.start(3)
        wait_for(lambda: refusal in cluster.log(3), description="the refusal between the versions")
        client = cluster.client(1)
        jobs.append(client.put(b"job"))  # the older nodes continue without it
        client.close()
        for node in cluster.nodes:
            cluster.running.pop(node).stop()
            cluster.is_released[node] = False
        for node in cluster.nodes:
            cluster.start(node)
        wait_for(
            lambda: (status := cluster.status(1)) and status.feature_level == FEATURE_LEVEL,
            description="the new feature level",
        )
        client = cluster.client(2)
        assert all(client.reserve_and_delete(job) for job in jobs)
        client.close()
