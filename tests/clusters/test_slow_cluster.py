"""If all links or all disks are slow, the cluster is slow, but stable."""

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from raftd.testing.local_cluster import LocalNode
from tests.clusters.harness import ProcessCluster

pytestmark = pytest.mark.load

RELAY_HOST = "127.0.0.2"
LINK_BYTES_PER_S = 1_250_000  # 10 Mbit/s
JOB_BYTES = 1_000_000

#: Code that Python runs first in each node. Syncs take 400 ms while the file `slow` exists.
#: Until then, they take 1 ms: a node writes to a faster disk in its reactor, which the first slow
#: write would block for longer than an election timeout (`docs/internals/decisions.md`).
SLOW_DISK = """
import os, time
os.fsync = os.fdatasync = lambda _: time.sleep(0.4 if os.path.exists("slow") else 0.001)
"""


class SlowLinkCluster(ProcessCluster):
    """Three nodes that reach each other through a relay, which limits the rate of each link."""

    def __init__(self, directory):
        super().__init__(directory, 3, max_job_size=JOB_BYTES)
        self.relayed_sizes = []
        self._listeners = []
        for node in self.nodes:
            address = self.address(node, "peer")
            self._listeners.append(socket.create_server((RELAY_HOST, address[1])))
            start_thread(self._accept, self._listeners[-1], address)
        relayed = {
            node: {**address, "host": RELAY_HOST, "listen": address["host"]}
            for node, address in self.addresses.items()
        }
        self.write_config(self.config, relayed)

    def close(self):
        super().close()
        for listener in self._listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener, address):
        with suppress(OSError):
            while True:
                start_thread(self._relay, listener.accept()[0], address)

    def _relay(self, caller, address):
        with suppress(OSError), caller, socket.create_connection(address) as called:
            replies = start_thread(self._copy, called, caller)
            self._copy(caller, called)
            replies.join()

    def _copy(self, source, target):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(16_384):
                time.sleep(len(data) / LINK_BYTES_PER_S)
                target.sendall(data)
                self.relayed_sizes.append(len(data))
            target.shutdown(socket.SHUT_WR)


class SlowDiskCluster(ProcessCluster):
    def start(self, node):
        # If the nodes shared this file, one could read it while it is rewritten for the next.
        (site := self.directory / f"site-{node}").mkdir()
        (site / "sitecustomize.py").write_text(SLOW_DISK)
        paths = os.pathsep.join([str(site), os.environ["PYTHONPATH"]])
        log = self.directory / f"{node}.log"
        environment = {**os.environ, "PYTHONPATH": paths}
        self.running[node] = LocalNode(self.config, node, log, env=environment)


def start_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def put_concurrently(cluster, nodes, body):
    """Put a job through each of `nodes`, and return the number of terms that began meanwhile."""

    def put(node):
        with closing(cluster.client(node)) as client:
            client.put(body)

    term = int(cluster.read_stats(nodes[0])["term"])
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(put, nodes))
    return int(cluster.read_stats(nodes[0])["term"]) - term


def test_large_jobs_cross_slow_links_once_and_without_an_election(tmp_path):
    with SlowLinkCluster(tmp_path) as cluster:
        follower = cluster.wait_for_followers() % 3 + 1
        assert put_concurrently(cluster, [follower] * 2, bytes(JOB_BYTES)) == 0
        # Each job goes to the leader, and from there to both followers.
        assert sum(cluster.relayed_sizes) <= 1.5 * 2 * 3 * JOB_BYTES


def test_leader_lasts_and_is_replaced_when_all_disks_are_slow(tmp_path):
    with SlowDiskCluster(tmp_path, 3) as cluster:
        leader = cluster.wait_for_followers()
        put_concurrently(cluster, cluster.nodes, b"fast")
        (tmp_path / "slow").touch()
        for _ in range(2):
            assert put_concurrently(cluster, cluster.nodes, b"slow") == 0
        cluster.kill(leader)
        # A second term begins if both nodes time out together.
        assert put_concurrently(cluster, list(cluster.running), b"after the failover") <= 2
