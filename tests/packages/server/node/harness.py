"""Simulated clusters, and clients of their gateways."""

from typing import Any

import msgspec

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.server.jobs import queries


def started(count: int = 3, **more) -> SimCluster:
    cluster = SimCluster(count, **more)
    cluster.start()
    assert cluster.run(
        5_000, lambda: cluster.leader != 0 and cluster[cluster.leader].raft.has_committed_in_term
    )
    cluster.run(100)
    return cluster


class Client:
    """A session and its replies, in order."""

    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.cluster, self.node = cluster, cluster[node]
        self.lost = False
        self.results: list[Any] = []
        self.indices: list[int] = []
        self.session = self.node.open_session(self._lost)

    def _lost(self) -> None:
        self.lost = True

    def _done(self, result: object, index: int) -> None:
        self.results.append(result)
        self.indices.append(index)

    def put(self, body: bytes, tube: str = "") -> None:
        self.submit(c.Put(self.session.number, 10, 0, 60_000, body, tube))

    def reserve(self, timeout_ms: int | None = 0) -> None:
        self.submit(c.Reserve(self.session.number, timeout_ms))

    def submit(self, command: c.Command) -> None:
        self.session.submit(command, self._done)
        self.node.wake()

    def read(self, query: queries.Query) -> None:
        self.session.read(query, self._done)
        self.node.wake()


def follower(cluster: SimCluster) -> int:
    return next(node for node in cluster.config.voters if node != cluster.leader)


def bodies(cluster: SimCluster, node: int) -> list[bytes]:
    return [job.body for _, job in sorted(cluster[node].machine.jobs.items())]


def restart(cluster: SimCluster, node: int, level: int) -> None:
    cluster.crash(node)
    old, cluster.config = cluster.config, msgspec.structs.replace(cluster.config, level=level)
    cluster.start(node)
    cluster.config = old
