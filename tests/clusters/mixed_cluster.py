"""Nodes that run a released version or this one."""

import os
from pathlib import Path

from raftd.protocol.connection.admin import AdminConnection, NoReply
from raftd.protocol.wire.client import Status, StatusRequest
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.harness import ProcessCluster
from tests.support.paths import ROOT

#: Bytes of log after which a node writes a snapshot, and the size of a put that exceeds it.
SNAPSHOT_LOG_BYTES = 1 << 20
BODY = b"x" * 60_000


def make_environment(source, url=""):
    return {**os.environ, "PYTHONPATH": str(source), "RAFTD_URL": url}


class MixedCluster(ProcessCluster):
    """Three nodes, each of the released version or of this one."""

    def __init__(self, directory: Path, released: Path) -> None:
        super().__init__(directory, 3, snapshot_log_bytes=SNAPSHOT_LOG_BYTES)
        self._released = released
        self.is_released = dict.fromkeys(self.nodes, True)

    def start(self, node: int) -> None:
        source = self._released if self.is_released[node] else ROOT
        environment = {**os.environ, "PYTHONPATH": str(source)}
        log = self.directory / f"{node}.log"
        self.running[node] = LocalNode(self.config, node, log, env=environment)

    def status(self, node: int) -> Status | None:
        """The status of the node, None while it does not reply."""
        try:
            with AdminConnection(self.address(node, "client"), 5.0) as connection:
                return connection.send_request(StatusRequest(1)).reply
        except NoReply:
            return None

    def upgrade(self, node: int) -> None:
        """Restart the node with this version, and wait until the cluster has a leader."""
        self.running.pop(node).stop()
        self.is_released[node] = False
        self.start(node)
        wait_for(lambda: self.status(node), description=f"node {node}")
        self.leader()

    def has_level(self, level: int) -> bool:
        statuses = map(self.status, self.nodes)
        return all(status and status.feature_level == level for status in statuses)

    def replace(self, node: int, is_released: bool) -> None:
        """Restart the node with the other version, after the others have removed the entries that
        it needs: the leader has to send it a snapshot."""
        needed = wait_for(lambda: self.status(node), description=f"node {node}").last_index + 1
        self.running.pop(node).stop()
        others = [other for other in self.nodes if other != node]
        self.leader()
        client = self.client(others[0])

        def is_removed() -> bool:
            for _ in range(10):
                client.delete(client.put(BODY))
            found = [self.status(other) for other in others]
            return all(status and status.log_first_index > needed for status in found)

        wait_for(is_removed, 60, "the removal of the log after a snapshot")
        client.close()
        self.is_released[node] = is_released
        self.start(node)
        target = self.status(others[0]).commit_index
        wait_for(
            lambda: (status := self.status(node)) and status.applied_index >= target,
            description=f"node {node} catching up",
        )
