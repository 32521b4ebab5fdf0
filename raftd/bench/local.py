"""The former name of `raftd.testing.local_cluster`, which an example of version 0.2 imports."""

from raftd.testing.local_cluster import LocalCluster, LocalNode, free_ports, wait_for

__all__ = ["LocalCluster", "LocalNode", "free_ports", "wait_for"]
