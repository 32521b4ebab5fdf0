"""A shop on three nodes with TLS and a user: its workers, its web application and its faults."""

import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from heapq import heappop, heappush
from random import Random

from raftd.client import Client
from raftd.server.pki.authority import new_client, save
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.frameworks.harness import kill
from tests.clusters.secure import CLUSTER, SecureCluster
from tests.clusters.workers.steps import orders
from tests.clusters.workers.steps.orders import WAIT_S
from tests.support import forks
from tests.support.paths import ROOT

TUBE = orders.fulfil.tube


def is_cancelled(order):
    return order % 20 == 4


def put_order(order):
    return orders.fulfil.using(unique=f"order-{order}", until="forgotten").put_sync(order)


class Shop(ExitStack):
    """The cluster, two workers, and a web application that answers each order that asks."""

    def __init__(self, directory, monkeypatch):
        super().__init__()
        self.directory, self.random = directory, Random(1)
        self.cluster = SecureCluster(directory, 3, session_timeout_ms=2_000)
        self.workers, self.jobs = [], []
        #: The values of the runs of each step by (order, name), and the replies to the signals.
        self.runs, self.replies = defaultdict(list), {}
        self._due, self._monkeypatch = [], monkeypatch
        self.map = self.enter_context(ThreadPoolExecutor(16)).map

    def open(self):
        cluster = self.enter_context(self.cluster)
        cluster.leader()
        save(cluster.files, "shop", new_client(cluster.authority, CLUSTER, "shop", 30))
        self.administer("init", "tester")
        self.administer("user", "add", "shop", "--role", "tasks")
        self._log = self.enter_context((self.directory / "runs").open("a+"))
        self.callback(lambda: [kill(worker) for worker in self.workers])
        self._connect()

    def _connect(self):
        """Open the client that the tasks share."""
        self._monkeypatch.setenv("RAFTD_URL", self.cluster.url(certificate="shop"))
        self.queue = self.enter_context(Client.shared(timeout=WAIT_S))

    def administer(self, *arguments):
        result = forks.run(
            "raftd", *arguments, "--config", self.cluster.find_config(1), cwd=self.directory
        )
        assert result.returncode == 0, result.stderr

    def start_worker(self, version):
        settings = {"RAFTD_URL": self.cluster.url(certificate="shop"), "SHOP_VERSION": version}
        command = [sys.executable, "-m", "raftd", "work", f"{orders.__name__}:app"]
        with (self.directory / "workers.log").open("a") as log:
            worker = subprocess.Popen(
                [*command, "--concurrency", "16"],
                cwd=self.directory,
                env=os.environ | settings | {"PYTHONPATH": str(ROOT)},
                stderr=log,
                start_new_session=True,
            )
        self.workers.append(worker)

    def stop_worker(self):
        self.workers[0].terminate()
        assert self.workers[0].wait(WAIT_S) == 0
        self.workers.pop(0)

    def place(self, count):
        """Place orders, and return while most of them are under way."""
        numbers = range(len(self.jobs), len(self.jobs) + count)
        self.repeat_requests(range(0, len(self.jobs), 49))
        self.jobs += self.map(put_order, numbers)
        self.serve_until(lambda: sum((n, "ask") in self.runs for n in numbers) >= count // 4)

    def repeat_requests(self, numbers):
        for order, job in zip(numbers, self.map(put_order, numbers), strict=True):
            assert (job.id, job.is_new) == (self.jobs[order].id, False)

    def serve_until(self, condition):
        wait_for(lambda: self._serve() or condition(), WAIT_S, "the orders", 0.005)

    def _serve(self):
        """Send each signal at the moment when its job begins to wait, or when it times out."""
        now_s = time.monotonic()
        for line in self._log.readlines():
            order, name, value = line.split()
            self.runs[int(order), name].append(value)
            if name == "ask" and len(self.runs[int(order), name]) == 1:
                delay_s = self.random.uniform(0, 0.05) + int(order) % 2 * orders.TIMEOUT_S
                heappush(self._due, (now_s + delay_s, int(order)))
        while self._due and self._due[0][0] <= now_s:
            _, order = heappop(self._due)
            self.replies[order] = self._answer(order, self.jobs[order])

    def _answer(self, order, job):
        if not is_cancelled(order):
            return orders.approval.send_sync(job, order)
        assert job.read_sync("status", str) == ["charged"]
        job.cancel_sync()
        return False

    def kill_leader(self):
        self.cluster.kill(leader := self.cluster.leader())
        self.place(50)
        self.cluster.start(leader)
        self.cluster.wait_for_followers()

    def restore(self):
        """Move the unfinished orders to a new cluster."""
        cluster = self.cluster
        while self.workers:
            self.stop_worker()
        assert self.queue.stats(TUBE).delayed + self.queue.stats(TUBE).ready > 0
        self.queue.close()
        self.administer("backup", "backup")
        cluster.close()
        shutil.rmtree(self.directory / "data")
        self.administer("restore", "backup", "--node", "1")
        cluster.start(1)
        cluster.wait_for_followers()
        for node in 2, 3:
            join = "--join", "{}:{}".format(*cluster.address(1, "client"))
            log = self.directory / f"{node}.log"
            cluster.running[node] = LocalNode(cluster.find_config(node), node, log, *join)
        cluster.wait_for_followers()
        self._connect()
