"""Clients leave a real node whose disk hangs, and keep their jobs."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from threading import Event

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.harness import Closed, ProcessCluster
from tests.clusters.web.harness import get
from tests.packages.cli.harness import run
from tests.packages.client.harness import url

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: Code that Python runs first in the process of a node. Syncs hang while a file exists.
HANG = """
import os, time
def unless_hung(sync):
    def call(descriptor):
        time.sleep(0.002)  # a faster disk is written in the reactor thread, and freezes the node
        while os.path.exists(os.environ["HUNG_FLAG"]):
            time.sleep(0.05)
        sync(descriptor)
    return call
os.fsync, os.fdatasync = unless_hung(os.fsync), unless_hung(os.fdatasync)
"""


class HangingCluster(ProcessCluster):
    """A cluster in which the disk of a node can hang."""

    def start(self, node: int) -> None:
        if not (module := self.directory / "sitecustomize.py").exists():
            module.write_text(HANG)  # only once, because another node may be reading it
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(self.directory), os.environ["PYTHONPATH"]]),
            "HUNG_FLAG": f"hung-{node}",
        }
        log = self.directory / f"{node}.log"
        self.running[node] = LocalNode(self.config, node, log, env=environment)

    def hang(self, node: int) -> None:
        (self.directory / f"hung-{node}").touch()


def produce(client: Client, is_done: Event) -> list[int]:
    ids = []
    while not is_done.wait(0.005):
        ids.append(client.put("traffic", "job"))
    return ids


def test_clients_leave_a_follower_whose_disk_hangs(tmp_path):
    with ExitStack() as stack:
        cluster = stack.enter_context(HangingCluster(tmp_path, 3))
        leader = cluster.wait_for_followers()
        hung = leader % 3 + 1
        address = cluster.address(hung, "client")

        def connect(node: int) -> Client:
            client = stack.enter_context(Client(url(cluster, node)))
            client.connect(30)
            return client

        healthy = connect(leader)
        clients = producer, busy, idle = connect(hung), connect(hung), connect(hung)
        healthy.put("long", "job")
        running, waiting = busy.reserve("long"), idle.jobs("later")
        line = stack.enter_context(closing(cluster.client(hung)))
        line.ask(b"watch later")
        line.send(b"reserve\r\n")
        threads, is_done = stack.enter_context(ThreadPoolExecutor()), Event()
        stack.callback(is_done.set)

        cluster.hang(hung)
        hung_s = time.monotonic()
        produced = threads.submit(produce, producer, is_done)
        for _ in range(300):  # these entries fill the leader's window for the node
            healthy.put("filler", "job")
        unseen = {healthy.put("later", "job") for _ in range(2)}  # one for each waiting worker
        wait_for(lambda: all(client.core.address != address for client in clients))
        assert time.monotonic() - hung_s < 10

        running.delete()
        for _ in range(2):
            job = next(waiting)
            unseen.remove(job.id)
            assert job.attempts == 0
            job.delete()
        is_done.set()
        assert len(produced.result()) == healthy.stats("traffic").ready
        with pytest.raises(Closed):
            line.read_line()

        # New clients do not stay, and operators learn why.
        with Client(url(cluster, hung, leader)) as newcomer:
            newcomer.put("traffic", "job")
            assert newcomer.core.address != address
        assert [get(cluster, hung, path)[0] for path in ("/readyz", "/v1/tubes")] == [503, 503]
        for node in hung, leader:
            assert "cannot keep up" in run("status", "--url", url(cluster, node)).stdout
        assert cluster.log(hung).count("sends its clients to other nodes") == 1
