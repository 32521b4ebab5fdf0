"""A raftd cluster."""

import re
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from raftd.client.blocking import Client
from raftd.common.addresses import format_address
from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.loaders.generator import Protocol
from raftd.lab.bench.rounds import ProcessCounts
from raftd.lab.bench.servers.base import FILL_BATCH, Server
from raftd.testing.local_cluster import LocalCluster, wait_for

_TIMEOUT_S = 5.0
_METRIC = re.compile(
    rb"^raftd_(turns_total|snapshots_total|fsync_seconds_count) (\S+)$", re.MULTILINE
)
_LISTENERS = {"beanstalkd": "line", "raftd": "client", "http": "http"}
_VARIANTS = {"beanstalkd": " over the line protocol", "raftd": "", "http": " over HTTP"}


class RaftdServer(Server):
    """A cluster of `nodes` nodes. Producers use `protocol`, and workers `worker_protocol`."""

    def __init__(
        self,
        data: Path | None,
        nodes: int = 3,
        protocol: Protocol = "beanstalkd",
        create_cluster: Callable[[Path, int], LocalCluster] = LocalCluster,
        worker_protocol: Protocol = "raftd",
    ) -> None:
        super().__init__(data)
        self.protocol = protocol
        self._worker_protocol = worker_protocol
        self._nodes = nodes
        self._create_cluster = create_cluster

    def _start(self, directory: Path, stack: ExitStack) -> None:
        self.cluster = stack.enter_context(self._create_cluster(directory, self._nodes))
        # A majority can elect a leader before the last node listens.
        wait_for(lambda: all(map(self.cluster.stats, self.cluster.nodes)), description="all nodes")
        self.tls = self.cluster.tls
        variant = " with TLS" if self.tls else _VARIANTS[self._worker_protocol]
        size = f"{self._nodes} node{'s' if self._nodes > 1 else ''}"
        self.name = f"raftd{variant}, {size}"
        self.durability = f"synced to disk on {self._nodes // 2 + 1} of {size}"
        self.addresses = self._find_addresses(_LISTENERS[self.protocol])

    def prepare(self, tube: str) -> None:
        self.addresses = self._find_addresses(_LISTENERS[self.protocol])

    def fill(self, tube: str, jobs: int, body: bytes) -> None:
        with Client(self.url) as client:
            for done in range(0, jobs, FILL_BATCH):
                client.put_many(tube, [body] * min(FILL_BATCH, jobs - done), ttr=3600)
            client.stats(tube)  # wait until the node accepts the next connection

    def find_worker_listeners(self) -> tuple[Protocol, list[tuple[str, int]]]:
        return self._worker_protocol, self._find_addresses(_LISTENERS[self._worker_protocol])

    def nodes_by_role(self) -> list[int]:
        """Wait for a leader and return the nodes, leader first."""
        leader = self.cluster.leader()
        return sorted(self.cluster.nodes, key=lambda node: node != leader)

    def _find_addresses(self, listener: str) -> list[tuple[str, int]]:
        return [self.cluster.address(node, listener) for node in self.nodes_by_role()]

    @property
    def url(self) -> str:
        """The URL for Python clients."""
        addresses = self._find_addresses("client")
        hosts = ",".join(format_address(*address) for address in addresses)
        if self.tls is None:
            return f"raftd://{hosts}"
        return f"raftds://{hosts}?{urlencode(self.tls._asdict())}"

    def count_jobs(self, tube: str) -> int:
        address = self._find_addresses("line")[0]
        with closing(BeanstalkdConnection(address, tube, b"", self.tls)) as connection:
            return connection.count_jobs()

    def processes(self) -> list[int]:
        return [self.cluster.running[node].process.pid for node in self.nodes_by_role()]

    def counts(self) -> ProcessCounts:
        scheme, context = ("https", self.tls.context()) if self.tls else ("http", None)
        # The nodes are on loopback, so ignore any proxy in the environment.
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        totals: Counter[bytes] = Counter()
        for node in self.cluster.nodes:
            url = f"{scheme}://{format_address(*self.cluster.address(node, 'http'))}/metrics"
            with opener.open(url, timeout=_TIMEOUT_S) as response:
                for name, value in _METRIC.findall(response.read()):
                    totals[name] += int(float(value))
        return ProcessCounts(
            super().counts().written_bytes,
            totals[b"fsync_seconds_count"],
            totals[b"turns_total"],
            totals[b"snapshots_total"],
        )

    def check(self) -> None:
        self.cluster.check()

    def restart(self) -> None:
        for node, process in list(self.cluster.running.items()):
            if process.process.poll() is not None:
                self.cluster.start(node)
