"""Backups of simulated nodes."""

from raftd.common.limits import LIMITS, Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.raft.messages import Snapshot
from raftd.server.node.node import Node
from tests.packages.server.node.harness import Client, started


class Asked:
    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.answers: list[tuple[Snapshot | None, str]] = []
        cluster[node].backup(lambda snapshot, why_not: self.answers.append((snapshot, why_not)))


def filled(jobs: int = 20, limits: Limits = LIMITS) -> SimCluster:
    cluster = started(limits=limits)
    client = Client(cluster, 1)
    for number in range(jobs):
        client.put(b"job %d" % number)
    assert cluster.run(3_000, lambda: len(client.results) == jobs)
    cluster.run(100)
    return cluster


def read(cluster: SimCluster, node: int, snapshot: Snapshot) -> bytes:
    data = b""
    while len(data) < snapshot.size_bytes:
        got: list[bytes] = []
        assert cluster[node].read_backup_chunk(snapshot.index, len(data), got.append)
        cluster.run(50, lambda got=got: bool(got))
        data += got[0]
    return data


def damage_last(cluster: SimCluster, node: int, suffix: str) -> str:
    disk = cluster.disks[node]
    path = max(path for path in disk.files if path.endswith(suffix))
    disk.flip_bit(path, disk.size(path) // 2)
    return path


def fail_snapshots(node: Node) -> None:
    node.store.snapshots.take = lambda meta, pieces, max_bytes, done: done(None, "I/O error")
