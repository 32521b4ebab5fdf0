"""Helpers for tests with a local cluster."""

from __future__ import annotations

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster


def url(cluster: LocalCluster, *nodes: int) -> str:
    ports = [cluster.address(node, "client")[1] for node in nodes or cluster.nodes]
    return "raftd://" + ",".join(f"127.0.0.1:{port}" for port in ports)


def find_running(queue: Client, tube: str) -> list[bool]:
    """Return for each reserved job in a tube whether its attempt has started."""
    return [job.running_for is not None for job in queue.find(tube, state="reserved")]
