"""The earlier name of `raftd.testing.local_cluster`, which a released example imports."""

from raftd.testing.local_cluster import LocalCluster, LocalNode, free_ports, wait_for

__all__ = ["LocalCluster", "LocalNode", "free_ports", "wait_for"]
