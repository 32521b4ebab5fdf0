"""Observe a cluster under overload, and print measurements.

Other processes can pause a node for any time. Delays are therefore measured as the processor time
of the node, and their limits are scaled to the speed of the machine (`tests/clusters/speed.py`).
"""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import Status, StatusRequest
from raftd.server.listeners.connection import CLIENT_SHARE_MS
from raftd.testing.local_cluster import LocalNode
from tests.clusters.harness import ProcessCluster
from tests.clusters.speed import slowness
from tests.clusters.web.harness import get_metrics

#: Maximum work between two ticks, on the reference machine.
WORK_MS = 50
#: Maximum work while a client waits for `stats`, in addition to one turn of each flooding client.
_STATS_MS = 500
#: A pause of a node or its disk from which an election can follow, as two may be close together.
_STALL_S = 0.1
_STALL_METRICS = ("raftd_event_loop_lag_seconds", "raftd_fsync_seconds")


def measure_cpu_s(node: LocalNode) -> float:
    """Return the processor time of the thread that runs the node's loop."""
    return int(Path(f"/proc/{node.process.pid}/schedstat").read_text().split()[0]) / 1e9


def get_status(cluster: ProcessCluster, node: int) -> Status:
    with AdminConnection(cluster.address(node, "client"), 30) as operator:
        return operator.send_request(StatusRequest(1)).reply


def _count_stalls(cluster: ProcessCluster) -> dict[int, float]:
    """Return for each node how often its timers or its disk have been late by `_STALL_S`."""
    metrics = {node: get_metrics(cluster, node) for node in cluster.running}
    return {
        node: sum(
            values[f"{name}_count", ()] - values[f"{name}_bucket", (("le", str(_STALL_S)),)]
            for name in _STALL_METRICS
        )
        for node, values in metrics.items()
    }


def count_unexplained_elections(first_term: int, last_term: int, led: set[int], stalls: int) -> int:
    """Return the number of elections that `stalls` cannot have caused.

    A stall deposes at most one leader. `led` has the terms in which a leader was seen: other terms
    can be split votes, which belong to the election that follows them.
    """
    return max(0, len((led | {last_term}) - {first_term}) - stalls)


class Observer:
    """A context manager that observes a node as another client, which keeps asking for `stats`."""

    def __init__(self, cluster: ProcessCluster, node: int) -> None:
        self._cluster, self._node = cluster, node
        self._slowness = slowness()
        self._client = cluster.client(node)
        self._stalls = _count_stalls(cluster)
        self._term = get_status(cluster, node).term
        self._led_terms: set[int] = set()
        self._is_stopping = threading.Event()

    def __enter__(self) -> Self:
        self._pool = ThreadPoolExecutor(1)
        self._stats_ms = self._pool.submit(self._measure_stats_ms)
        return self

    def __exit__(self, *error: object) -> None:
        self._is_stopping.set()
        self._pool.shutdown()

    def _measure_stats_ms(self) -> float:
        """Return the most work that the node has done between a request and its reply."""
        process, samples = self._cluster.running[self._node], []
        while not self._is_stopping.wait(0.01):
            started_s = measure_cpu_s(process)
            size = int(self._client.ask(b"stats").split()[1])
            samples.append(1000 * (measure_cpu_s(process) - started_s))
            stats = dict(re.findall(rb"^(term|leader): (\d+)", self._client.read_body(size), re.M))
            if int(stats[b"leader"]):
                self._led_terms.add(int(stats[b"term"]))
        return max(samples)

    def check(self, capsys, subject: str, work_ms: float = WORK_MS, floods: int = 0) -> None:
        """Check that the node has delayed neither its ticks nor this client, and kept leadership.

        `floods` is the number of connections that sent without waiting for replies. Each election
        needs a recorded stall of its own: the limit on its work excludes the node itself as the
        cause.
        """
        status, stats_ms = get_status(self._cluster, self._node), self._stats_ms.result()
        factor = max(self._slowness, slowness())
        max_work_ms, max_stats_ms = (
            work_ms * factor,
            (_STATS_MS + floods * CLIENT_SHARE_MS) * factor,
        )
        stalls = sum(
            count - self._stalls[node] for node, count in _count_stalls(self._cluster).items()
        )
        print_result(
            capsys,
            f"{subject}; up to {status.longest_work_ms:.0f} ms of work between ticks (limit "
            f"{max_work_ms:.0f}), and {stats_ms:.0f} ms during `stats` (limit {max_stats_ms:.0f}); "
            f"{stalls:.0f} stalls, {status.term - self._term} new terms",
        )
        assert status.longest_work_ms <= max_work_ms
        assert stats_ms <= max_stats_ms
        assert not count_unexplained_elections(
            self._term, status.term, self._led_terms, int(stalls)
        )


def print_result(capsys, text: str) -> None:
    with capsys.disabled():
        print(f"\n  {text}")
