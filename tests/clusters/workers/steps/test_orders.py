"""1,000 workflows on three nodes with TLS and a user, through failures, a deploy and a restore."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from heapq import heappop, heappush
from random import Random

import pytest

from raftd.client import Client
from raftd.server.pki.authority import new_client, save
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.frameworks.harness import kill
from tests.clusters.secure import CLUSTER, SecureCluster
from tests.clusters.workers.steps import orders
from tests.support import forks
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

ORDERS = 1_000
TUBE = orders.fulfil.tube
WAIT_S = 120


class Shop(ExitStack):
    """The cluster, two workers, and a web application that approves each order that asks."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.random = directory, Random(1)
        self.cluster = SecureCluster(directory, 3, session_timeout_ms=2_000)
        self.workers, self.ids = [], []
        #: The values of the runs of each step by (order, name), and the replies to the signals.
        self.runs, self.replies = defaultdict(list), {}
        self._due = []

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
        self.queue = self.enter_context(
            Client(self.cluster.url(certificate="shop"), timeout=WAIT_S)
        )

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
        numbers = range(len(self.ids), len(self.ids) + count)
        self.ids += self.queue.put_many(TUBE, json=[{"order": number} for number in numbers])
        self.serve_until(lambda: sum((n, "ask") in self.runs for n in numbers) >= count // 4)

    def serve_until(self, condition):
        wait_for(lambda: self._serve() or condition(), WAIT_S, "the orders", 0.005)

    def _serve(self):
        """Send each signal at the moment when its job begins to wait, or when it times out."""
        for line in self._log.readlines():
            order, name, value = line.split()
            self.runs[int(order), name].append(value)
            if name == "ask" and len(self.runs[int(order), name]) == 1:
                delay_s = self.random.uniform(0, 0.05) + int(order) % 2 * orders.TIMEOUT_S
                heappush(self._due, (time.monotonic() + delay_s, int(order)))
        while self._due and self._due[0][0] <= time.monotonic():
            _, order = heappop(self._due)
            self.replies[order] = self.queue.send_signal(self.ids[order], "approval", json=order)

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


def find_expected_end(order, is_approved):
    if not is_approved:
        return "timed out"
    if order % 5 == 0:
        return f"{order} sold out"
    return f"{order} no carrier" if order % 7 == 0 else f"{order} {order}a {order}b"


def test_orders_are_correct_through_failures_a_deploy_and_a_restore(tmp_path):
    with Shop(tmp_path) as shop:
        shop.open()
        for _ in range(2):
            shop.start_worker("1")
        for _ in range(3):
            for _ in range(2):
                shop.place(50)
                kill(shop.workers.pop(0))
                shop.start_worker("1")
            shop.kill_leader()
        for _ in range(2):
            shop.place(100)
            shop.start_worker("2")
            shop.stop_worker()
        shop.place(150)
        shop.restore()
        for _ in range(2):
            shop.start_worker("2")
        shop.place(ORDERS - len(shop.ids))
        shop.serve_until(lambda: len(shop.replies) == ORDERS)
        results = [shop.queue.wait(id, WAIT_S).json for id in shop.ids]
        shop.serve_until(lambda: True)

    for order, result in enumerate(results):
        assert result.pop("end") == find_expected_end(order, shop.replies[order])
        # The first write wins, so a run after it would have another value.
        assert result == {name: shop.runs[order, name][-1] for name in result}
        assert ((order, "refund") in shop.runs) == ("refund" in result) != ("ship" in result)
        for item in "ab":
            assert len(set(shop.runs[order, f"child-{item}"])) == shop.replies[order]
    races = Counter(shop.replies[order] for order in range(1, ORDERS, 2))
    repeats = sum(len(values) - 1 for values in shop.runs.values() if values)
    print(f"{races[True]} signals and {races[False]} timeouts won; {repeats} runs were repeated")
    assert min(races[True], races[False]) > 0
