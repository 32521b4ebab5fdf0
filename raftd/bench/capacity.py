"""`raftd bench capacity`: the cost of a large queue on this machine.

The benchmark starts three nodes of a four-node cluster, puts jobs and optionally deletes them. It
then restarts those nodes and starts the fourth, which catches up from an empty data directory.
"""

from __future__ import annotations

import json
import mmap
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client.admin_connection import AdminConnection
from raftd.errors import LocalError
from raftd.testing.local_cluster import LocalCluster, wait_for
from raftd.wire.client import Status, StatusRequest

_NODES = 4
_IN_FLIGHT = 100
_JOBS_PER_ROUND = 10_000
_POLL_S = 0.25
_TIMEOUT_S = 600.0


class _Client:
    """A pipelined connection to a line listener. Raises LocalError for an unexpected reply."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._socket = socket.create_connection(address, timeout=_TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._replies = self._socket.makefile("rb")

    def send(self, requests: list[bytes], expected: bytes) -> list[bytes]:
        """Send `requests` and return the replies, stripped of the required prefix `expected`."""
        replies = []
        for start in range(0, len(requests), _IN_FLIGHT):
            batch = requests[start : start + _IN_FLIGHT]
            self._socket.sendall(b"".join(batch))
            for _ in batch:
                reply = self._replies.readline().strip()
                if not reply.startswith(expected):
                    raise LocalError(f"unexpected reply from a node: {reply[:80]!r}")
                replies.append(reply[len(expected) :])
        return replies

    def close(self) -> None:
        self._replies.close()
        self._socket.close()


class _UsageMonitor(threading.Thread):
    """A thread that records the highest memory and disk usage of any node."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(daemon=True)
        self.max_memory_bytes = 0
        self.max_disk_bytes = 0
        self._cluster = cluster
        self._stopped = threading.Event()

    def run(self) -> None:
        while not self._stopped.wait(_POLL_S):
            for node, process in list(self._cluster.running.items()):
                self.max_memory_bytes = max(
                    self.max_memory_bytes, measure_memory(process.process.pid)
                )
                self.max_disk_bytes = max(
                    self.max_disk_bytes, measure_disk(self._cluster.directory / "data" / str(node))
                )

    def stop(self) -> None:
        self._stopped.set()
        self.join()


def measure_memory(pid: int) -> int:
    """Return the resident memory of a process in bytes, or 0 if it has exited."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE
    except (OSError, IndexError):
        return 0


def measure_disk(directory: Path) -> int:
    """Return the total size in bytes of the files under `directory`.

    Files that are deleted during the call are ignored.
    """
    total = 0
    for path in directory.rglob("*"):
        try:
            total += path.stat().st_size
        except OSError:
            continue
    return total


def find_snapshot_events(log: str) -> list[dict[str, Any]]:
    """Return the events in a JSON log that report the cost of writing a snapshot."""
    *lines, _incomplete = log.split("\n")
    events = (json.loads(line) for line in lines if line.startswith("{"))
    return [event for event in events if "private_mb" in event]


class CapacityBenchmark:
    """A run of `raftd bench capacity`."""

    def __init__(
        self, jobs: int, size: int, churn: bool, console: Console, directory: Path
    ) -> None:
        self._jobs = jobs
        self._size = size
        self._churn = churn
        self._console = console
        self._table = Table(box=box.SIMPLE, show_header=False)
        self._table.add_column()
        self._table.add_column(justify="right")
        self._cluster = LocalCluster(directory, _NODES)
        self._cluster.options = ["--log-format", "json"]

    def run(self) -> None:
        """Run the benchmark and print a table. Raises LocalError."""
        cluster = self._cluster
        initial_nodes = cluster.nodes[:-1]
        try:
            for node in initial_nodes:
                cluster.start(node)
            cluster.leader()
            initial_memory = {
                node: measure_memory(cluster.running[node].process.pid) for node in initial_nodes
            }
            monitor = _UsageMonitor(cluster)
            monitor.start()
            seconds = self._measure_s(
                "putting and deleting" if self._churn else "putting", self._load
            )
            self._add_row("jobs", f"{self._jobs:,} of {self._size} bytes")
            self._add_row("jobs per second", f"{self._jobs / seconds:,.0f}")
            self._wait_until_caught_up(initial_nodes)
            self._add_usage_rows(initial_nodes, initial_memory, monitor)
            self._add_row(
                "longest pause (excluding forks), longest loop iteration",
                self._format_pauses(initial_nodes),
            )
            monitor.stop()
            for node in initial_nodes:
                cluster.kill(node)
            self._add_row(
                "time from the restart of all nodes to the first put",
                f"{self._measure_s('restarting', self._restart):.1f} s",
            )
            self._add_row(
                "time for the fourth node to catch up from an empty disk",
                f"{self._measure_s('catching up', self._catch_up):.1f} s",
            )
            if self._status(cluster.nodes[-1]).log_first_index > 1:
                self._add_row("  from a snapshot", "yes")
            self._add_row(
                "longest pause and loop iteration after the restart",
                self._format_pauses(cluster.nodes),
            )
            cluster.check()
        finally:
            cluster.close()
        self._console.print(self._table)

    def _add_row(self, name: str, value: str) -> None:
        self._table.add_row(name, value)

    def _measure_s(self, activity: str, work: Callable[[], None]) -> float:
        with self._console.status(f"{activity} …"):
            started = time.monotonic()
            work()
            return time.monotonic() - started

    def _load(self) -> None:
        """Put all jobs and optionally delete them, using one connection per node."""
        nodes = list(self._cluster.running)
        errors: list[BaseException] = []

        def put_jobs(node: int, jobs: int) -> None:
            try:
                client = _Client(self._cluster.line_address(node))
                put = b"put 0 0 3600 %d\r\n%b\r\n" % (self._size, b"x" * self._size)
                while jobs:
                    count = min(jobs, _JOBS_PER_ROUND)
                    ids = client.send([put] * count, b"INSERTED ")
                    if self._churn:
                        client.send([b"delete %b\r\n" % id for id in ids], b"DELETED")
                    jobs -= count
                client.close()
            except (OSError, LocalError) as error:
                errors.append(error)

        job_counts = [
            self._jobs // len(nodes) + (position < self._jobs % len(nodes))
            for position in range(len(nodes))
        ]
        threads = [
            threading.Thread(target=put_jobs, args=pair, daemon=True)
            for pair in zip(nodes, job_counts, strict=True)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if errors:
            raise LocalError(str(errors[0]))

    def _applied_index(self, node: int) -> int:
        stats = self._cluster.stats(node)
        return int(stats["applied-index"]) if stats else -1

    def _status(self, node: int) -> Status:
        with AdminConnection(self._cluster.address(node, "client"), _TIMEOUT_S) as connection:
            reply = connection.send_request(StatusRequest(1)).reply
        assert isinstance(reply, Status)
        return reply

    def _format_pauses(self, nodes: list[int]) -> str:
        """Format the longest pause (excluding forks) and longest loop iteration on `nodes`.

        Both are measured from node startup.
        """
        pause_ms, iteration_ms = 0.0, 0.0
        for node in nodes:
            status = self._status(node)
            pause_ms, iteration_ms = (
                max(pause_ms, status.longest_pause_ms),
                max(iteration_ms, status.longest_work_ms),
            )
        return f"{pause_ms:.0f} ms, {iteration_ms:.0f} ms"

    def _wait_until_caught_up(self, nodes: list[int]) -> None:
        max_index = max(self._applied_index(node) for node in nodes)
        wait_for(
            lambda: all(self._applied_index(node) >= max_index for node in nodes),
            _TIMEOUT_S,
            "all nodes to reach the same log index",
        )

    def _add_usage_rows(
        self, nodes: list[int], initial_memory: dict[int, int], monitor: _UsageMonitor
    ) -> None:
        if self._churn:
            self._add_row("peak memory per node", f"{monitor.max_memory_bytes / 1e6:,.0f} MB")
            self._add_row("peak disk usage per node", f"{monitor.max_disk_bytes / 1e6:,.0f} MB")
        else:
            bytes_per_job = [
                (measure_memory(self._cluster.running[node].process.pid) - initial_memory[node])
                / self._jobs
                for node in nodes
            ]
            self._add_row(
                "memory of each node, bytes per job",
                ", ".join(f"{size:,.0f}" for size in bytes_per_job),
            )
            self._add_row(
                "disk usage of each node",
                ", ".join(
                    f"{measure_disk(self._cluster.directory / 'data' / str(node)) / 1e6:,.0f} MB"
                    for node in nodes
                ),
            )
        forks = [fork for node in nodes for fork in find_snapshot_events(self._cluster.log(node))]
        if forks:
            self._add_row("snapshots", f"{len(forks)}")
            self._add_row("  longest fork", f"{max(fork['fork'] for fork in forks):.1f} ms")
            self._add_row("  longest write", f"{max(fork['seconds'] for fork in forks):.1f} s")
            self._add_row(
                "  peak private memory of a fork",
                f"{max(fork['private_mb'] for fork in forks):,} MB",
            )

    def _restart(self) -> None:
        cluster = self._cluster
        for node in cluster.nodes[:-1]:
            cluster.start(node)
        wait_for(lambda: cluster.find_leader() or None, _TIMEOUT_S, "an elected leader")
        client = _Client(cluster.line_address(cluster.find_leader() or cluster.nodes[0]))
        client.send([b"put 0 0 60 1\r\nx\r\n"], b"INSERTED ")
        client.close()

    def _catch_up(self) -> None:
        cluster = self._cluster
        last = cluster.nodes[-1]
        cluster.start(last)
        self._wait_until_caught_up(cluster.nodes)


def run(jobs: int, size: int, churn: bool, data: Path | None, console: Console) -> None:
    """Run `raftd bench capacity`, storing data under `data`. Raises LocalError."""
    with tempfile.TemporaryDirectory(prefix="raftd-capacity-", dir=data) as directory:
        CapacityBenchmark(jobs, size, churn, console, Path(directory)).run()
