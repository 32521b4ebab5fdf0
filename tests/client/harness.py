"""The URL of a local cluster."""

from __future__ import annotations

from raftd.testing.local_cluster import LocalCluster


def url(cluster: LocalCluster, *nodes: int) -> str:
    ports = [cluster.address(node, "client")[1] for node in nodes or cluster.nodes]
    return "raftd://" + ",".join(f"127.0.0.1:{port}" for port in ports)
