"""Puts and workers over HTTP while nodes are killed: each idempotency key creates its jobs once,
and each job is processed once."""

import http.client
import json
import os
import random
import threading
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster

SECONDS = float(os.environ.get("RAFTD_CHAOS_S", "20"))
_PRODUCERS, _WORKERS = 4, 4
#: Longer than a worker ever needs to delete its job. A job whose reserve reply was lost becomes
#: ready again after this time.
_TTR_S = 30
_PAUSE_S = 0.01  # between the puts of a producer
_JSON = {"Content-Type": "application/json"}


class RetryingClient(threading.Thread):
    """A thread that sends requests to random nodes, and repeats each until it gets a reply."""

    def __init__(self, cluster: ProcessCluster, number: int, stop: threading.Event) -> None:
        super().__init__()
        self.number = number
        self.retries = 0
        self.error: BaseException | None = None
        self._is_aborted = False
        self._cluster = cluster
        self._is_stopping = stop
        self._random = random.Random(number)
        self._connection: http.client.HTTPConnection | None = None

    def request_once(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> tuple[int, dict] | None:
        """Send a request once. Return its status and reply, None if the outcome is unknown."""
        assert not self._is_aborted
        try:
            if self._connection is None:
                node = self._random.choice(self._cluster.nodes)
                self._connection = http.client.HTTPConnection(
                    *self._cluster.address(node, "http"), timeout=10
                )
            self._connection.request(
                method,
                path,
                json.dumps(body) if body is not None else None,
                {**_JSON, **(headers or {})},
            )
            reply = self._connection.getresponse()
            text = reply.read()
            if reply.status == 503:
                self._disconnect()
                return None
            return reply.status, json.loads(text) if text else {}
        except OSError, http.client.HTTPException:
            self._disconnect()
            return None

    def request(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> tuple[int, dict]:
        while (reply := self.request_once(method, path, body, headers)) is None:
            self.retries += 1
            time.sleep(0.05)  # a stopped node gives no event to wait for
        return reply

    def abort(self) -> None:
        """End the thread at its next request. After a failure, it would keep pytest running."""
        self._is_aborted = True

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    def run(self) -> None:
        try:
            self.work()
        except BaseException as error:
            self.error = error
        finally:
            self._disconnect()

    def work(self) -> None:
        raise AssertionError("a producer or a worker")


class Producer(RetryingClient):
    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        self.put_ids: dict[str, list[int]] = {}

    def work(self) -> None:
        while not self._is_stopping.is_set():
            key = f"producer {self.number} key {len(self.put_ids)}".replace(" ", "-")
            jobs = [
                {"body": f"{key} job {place}", "ttr_s": _TTR_S}
                for place in range(self._random.randint(1, 3))
            ]
            status, reply = self.request("POST", "/v1/tubes/t/jobs", jobs, {"Idempotency-Key": key})
            assert status == 201, reply
            self.put_ids[key] = reply["ids"]
            self._is_stopping.wait(_PAUSE_S)


class Worker(RetryingClient):
    """A worker that repeats a delete until it gets a reply: 404 means that an earlier attempt
    succeeded."""

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        self.worked: list[tuple[int, str]] = []

    def work(self) -> None:
        idle = 0
        while not self._is_stopping.is_set() or idle < 3:
            reserved = self.request_once(
                "POST", "/v1/reserve", {"tubes": ["t"], "count": 3, "timeout_s": 1}
            )
            jobs = reserved[1]["jobs"] if reserved is not None else []
            idle = idle + 1 if reserved is not None and not jobs else 0
            for job in jobs:
                status, reply = self.request("DELETE", f"/v1/jobs/{job['id']}?token={job['token']}")
                # The gateway closed before it reported that the reply was sent, so the job was
                # released.
                if status == 409:
                    continue
                assert status in (204, 404), reply
                self.worked.append((job["id"], job["body"]))


@pytest.mark.load
def test_http_jobs_are_processed_exactly_once_while_nodes_are_killed(tmp_path, capsys):
    stop_working, stop_putting = threading.Event(), threading.Event()
    choose = random.Random(7)
    kills = 0
    with ProcessCluster(tmp_path, 3) as cluster, ExitStack() as cleanup:
        cluster.leader()
        producers = [Producer(cluster, number, stop_putting) for number in range(_PRODUCERS)]
        workers = [Worker(cluster, 100 + number, stop_working) for number in range(_WORKERS)]
        for client in (*producers, *workers):
            client.start()
            cleanup.callback(client.abort)
        end_s = time.monotonic() + SECONDS
        while time.monotonic() < end_s:
            victim = choose.choice(cluster.nodes)
            cluster.kill(victim)
            kills += 1
            stop_putting.wait(choose.uniform(0.2, 1.5))
            cluster.start(victim)
            cluster.client(victim).close()
            stop_putting.wait(choose.uniform(0.5, 2))
        stop_putting.set()
        for producer in producers:
            producer.join(30)
        _wait_until_drained(cluster)
        stop_working.set()
        for worker in workers:
            worker.join(60)
        stats = cluster.read_stats(cluster.leader())
    assert [client.error for client in (*producers, *workers) if client.error is not None] == []
    put_ids = {
        f"{key} job {place}": id
        for producer in producers
        for key, ids in producer.put_ids.items()
        for place, id in enumerate(ids)
    }
    worked = Counter(body for worker in workers for _, body in worker.worked)
    assert set(worked) - set(put_ids) == set(), "worked, but never put"
    assert set(put_ids) - set(worked) == set(), "lost"
    assert [body for body, times in worked.items() if times > 1] == [], "worked twice"
    assert len(set(put_ids.values())) == len(put_ids)
    assert all(put_ids[body] == id for worker in workers for id, body in worker.worked)
    assert int(stats["total-jobs"]) == len(put_ids), "put twice"
    retries = sum(client.retries for client in (*producers, *workers))
    with capsys.disabled():
        print(
            f"\n  {SECONDS} s over HTTP, {kills} nodes killed: {len(put_ids)} jobs put and "
            f"worked, {retries} requests repeated, 0 lost, 0 worked twice"
        )


def _wait_until_drained(cluster: ProcessCluster) -> None:
    """Wait while the backlog shrinks. On a slow machine, jobs are put twice as fast as they are
    worked, so no fixed time is enough."""

    def count_jobs() -> int:
        stats = cluster.read_stats(cluster.leader())
        return sum(
            int(stats[f"current-jobs-{state}"]) for state in ("ready", "reserved", "delayed")
        )

    while backlog := count_jobs():
        wait_for(lambda: count_jobs() < backlog, timeout_s=60, description="a smaller backlog")
