"""Helpers for tests with a local cluster."""

from __future__ import annotations

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for


def url(cluster: LocalCluster, *nodes: int) -> str:
    ports = [cluster.address(node, "client")[1] for node in nodes or cluster.nodes]
    return "raftd://" + ",".join(f"127.0.0.1:{port}" for port in ports)


#: A policy that buries each job soon after its attempt has started.
SHORT_TIME_LIMIT = {"time_limit_s": 0.05, "max_attempts": 1}


def wait_for_states(queue: Client, tube: str, *states: str) -> None:
    """Wait until the jobs in a tube have these states, in any order."""
    wait_for(lambda: sorted(job.state for job in queue.find(tube)) == sorted(states), 30)
