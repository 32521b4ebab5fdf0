"""The steps of `raftd bench capacity`, and the table of their results."""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client import Client
from raftd.common.errors import LoadError, LocalError
from raftd.common.limits import MIN_FREE_DISK_BYTES, MIN_STORED_BODY_BYTES, SNAPSHOT_LOG_BYTES
from raftd.lab.bench.capacity.load import TIMEOUT_S, Address, Backlog
from raftd.lab.bench.capacity.usage import (
    PeakUsage,
    SlowestPing,
    evict_from_page_cache,
    find_children,
    find_snapshot_events,
    measure_disk,
    measure_memory,
)
from raftd.lab.bench.servers.base import NotInstalled
from raftd.lab.bench.servers.nats import NatsServer
from raftd.lab.bench.servers.processes import ProcessGroup, written_bytes
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire.client import (
    Request,
    SnapshotFailures,
    SnapshotsRequest,
    Status,
    StatusRequest,
)
from raftd.testing.local_cluster import LocalCluster, wait_for

_NODES = 3
_STREAM = "capacity"
#: Seconds between requests for statistics, which take CPU time from the nodes.
_POLL_S = 0.1
#: After draining, the benchmark waits this many seconds for each data directory to become smaller
#: than this size.
_SHRINK_TIMEOUT_S = 180.0
_SMALL_DISK_BYTES = 300_000_000
#: Approximate size in bytes of a job without its body, in the log or in a snapshot.
_JOB_DISK_BYTES = 100


class CapacityBenchmark:
    """A run of `raftd bench capacity`. Methods can raise LocalError, LoadError or OSError."""

    def __init__(self, backlog: Backlog, churn: bool, console: Console, directory: Path) -> None:
        self.table = Table(box=box.SIMPLE, show_header=False)
        self.table.add_column()
        self.table.add_column(justify="right")
        self._add_row = self.table.add_row
        self._backlog = backlog
        self._churn = churn
        self._console = console
        self._cluster = LocalCluster(directory, _NODES)
        self._cluster.options = ["--log-format", "json"]
        self._pause_ms = self._fork_pause_ms = 0.0
        self._add_row("jobs", f"{backlog.jobs:,} of {backlog.size:,} bytes")

    def measure_nats(self) -> None:
        """Put the same jobs into NATS JetStream with fsync, if it is installed."""
        try:
            with NatsServer(self._cluster.directory, fsync=True) as server:
                server.prepare(_STREAM)
                pids = server.processes()
                written = [*map(written_bytes, pids)]
                with self._timed(f"putting into {server.name}", True), PeakUsage(pids.copy) as peak:
                    self._backlog.publish(server.addresses, _STREAM)
                if (count := server.count_jobs(_STREAM)) != self._backlog.jobs:
                    raise LoadError(f"NATS has {count:,} of {self._backlog.jobs:,} jobs")
                self._add_row("  peak memory of a node", _format_size(peak.memory_bytes))
                self._add_written_row(pids, written)
        except NotInstalled as error:
            self._console.out(f"skipping nats-fsync: {error}", style="yellow", highlight=False)

    def measure_raftd(self) -> None:
        with self._cluster as cluster:
            cluster.leader()
            self._wait(
                lambda: all(self._status(n).feature_level == FEATURE_LEVEL for n in cluster.nodes),
                "the current feature level",
            )
            self._put()
            self._restart()
            if not self._churn:
                self._search()
            self._back_up()
            self._join()
            if not self._churn:
                self._drain()
                self._wait_for_free_space()
            self._add_pause_rows()

    # -- the steps ----------------------------------------------------------------------------

    def _put(self) -> None:
        backlog, pids = self._backlog, self._pids()
        written = [*map(written_bytes, pids)]
        # Only the second half counts for the memory per job, because the first also fills caches.
        halfway_bytes: list[int] = []
        with self._watched() as peak:
            with self._timed("putting and deleting" if self._churn else "putting", True):
                backlog.put(
                    self._addresses(),
                    self._churn,
                    lambda: halfway_bytes.extend(map(measure_memory, pids)),
                )
            self._wait_until_applied(self._last_index())
            self._wait(lambda: not any(map(find_children, pids)), "the last snapshot")
        self._add_row("  peak disk usage of a node", _format_size(peak.disk_bytes))
        self._add_written_row(pids, written)
        if halfway_bytes and not self._churn:
            growth = sum(map(measure_memory, pids)) - sum(halfway_bytes)
            job_bytes = max(0, growth / _NODES / (backlog.jobs / 2))
            self._add_row("  memory per job", f"{job_bytes:,.0f} bytes")
            if backlog.size < min(MIN_STORED_BODY_BYTES, job_bytes):
                self._add_row("    without its body", f"{job_bytes - backlog.size:,.0f} bytes")

    def _restart(self) -> None:
        """Kill all nodes, and wait until they have applied the log and delivered a job."""
        cluster, index = self._cluster, self._last_index()
        for node in cluster.nodes:
            cluster.kill(node)
        with self._watched(), self._timed("restarting all nodes"):
            for node in cluster.nodes:
                cluster.start(node)
            self._wait_until_applied(index)
            self._backlog.reserve_one(self._addresses()[0])

    def _search(self) -> None:
        """Compare all bodies with a text that none contains, on the leader."""
        address = self._cluster.address(self._cluster.leader(), "client")
        with Client("raftd://{}:{}".format(*address), timeout=TIMEOUT_S) as client:
            client.connect()
            with self._watched():
                with self._timed("searching all bodies", True), SlowestPing(address) as ping:
                    found = list(client.find("default", body="a text that is in no body"))
                self._add_row("  longest pause, measured with pings", f"{ping.ms:.0f} ms")
        if found:
            raise LoadError(f"the search found job {found[0].id}, which does not match")

    def _back_up(self) -> None:
        path = self._cluster.directory / "backup.raftd"
        with self._watched(), self._timed("backing up"):
            memory_bytes = self._run_command("backup", path)
        self._add_row("  peak memory of the command", _format_size(memory_bytes))
        self._add_row("  size of the backup", _format_size(path.stat().st_size))
        path.unlink()

    def _join(self) -> None:
        """Add a node with an empty disk. Remove it again, so that three nodes drain the queue."""
        cluster, index = self._cluster, self._last_index()
        node = cluster.add_addresses()
        (host, peer), (_, client) = cluster.address(node, "peer"), cluster.address(node, "client")
        self._run_command("member", "add", node, "--host", host, "--peer", peer, "--client", client)
        with self._watched(), self._timed("adding a fourth node"):
            cluster.start(node)
            self._wait_until_applied(index)
            self._wait(lambda: self._status(node).nodes > _NODES, "the new node to become a voter")
        self._run_command("member", "remove", node)
        cluster.kill(node)
        shutil.rmtree(self._data_directory(node))

    def _drain(self) -> None:
        for node in self._cluster.running:
            evict_from_page_cache(self._data_directory(node))
        with self._watched(), self._timed("draining with a cold page cache", True):
            self._backlog.drain(self._addresses())
        self._add_row("  bodies equal to those that were put", f"all {self._backlog.jobs:,}")

    def _wait_for_free_space(self) -> None:
        def measure() -> int:
            return max(measure_disk(self._data_directory(node)) for node in self._cluster.running)

        deadline_s = time.monotonic() + _SHRINK_TIMEOUT_S
        with self._watched(), self._timed("freeing disk space"):
            while (size := measure()) >= _SMALL_DISK_BYTES and time.monotonic() < deadline_s:
                time.sleep(1)  # the nodes do not signal that they have freed space
        self._add_row("  disk usage of a node", _format_size(size))

    # -- results ------------------------------------------------------------------------------

    @contextmanager
    def _timed(self, activity: str, with_rate: bool = False) -> Iterator[None]:
        """Add a row with the duration of the block, and optionally the rate for the backlog."""
        with self._console.status(f"{activity} …"):
            started_s = time.monotonic()
            yield
            seconds = time.monotonic() - started_s
        self._add_row(activity, f"{seconds:.1f} s")
        if with_rate:
            rate = self._backlog.jobs / seconds
            megabytes = rate * self._backlog.size / 1e6
            self._add_row("  rate", f"{rate:,.0f} jobs/s, {megabytes:,.1f} MB/s")

    @contextmanager
    def _watched(self) -> Iterator[PeakUsage]:
        """Add rows with the peak memory of the nodes during the block, and their longest pause."""
        with PeakUsage(self._pids, map(self._data_directory, self._cluster.nodes)) as peak:
            yield peak
        self._cluster.check()
        self._add_row("  peak memory of a node", _format_size(peak.memory_bytes))
        if peak.child_memory_bytes:
            size = _format_size(peak.child_memory_bytes)
            self._add_row("  of a snapshot process, with shared pages", size)
        statuses = [*map(self._status, self._cluster.running)]
        pause_ms = max(status.longest_pause_ms for status in statuses)
        work_ms = max(status.longest_work_ms for status in statuses)
        self._pause_ms = max(self._pause_ms, pause_ms)
        for node in self._cluster.running:
            failures = self._request(node, SnapshotsRequest(1), SnapshotFailures)
            self._fork_pause_ms = max(self._fork_pause_ms, failures.longest_fork_pause_ms)
        self._add_row("  longest pause since startup", f"{pause_ms:.0f} ms, CPU {work_ms:.0f} ms")

    def _add_written_row(self, pids: list[int], before: list[int]) -> None:
        if put_bytes := self._backlog.jobs * self._backlog.size:
            ratios = (
                (written_bytes(pid) - size) / put_bytes
                for pid, size in zip(pids, before, strict=True)
            )
            self._add_row("  bytes written per byte put", ", ".join(f"{r:.2f}" for r in ratios))

    def _add_pause_rows(self) -> None:
        cluster = self._cluster
        forks = [fork for node in cluster.nodes for fork in find_snapshot_events(cluster.log(node))]
        fork_ms = max((fork["fork"] for fork in forks), default=0)
        self._add_row("snapshots", f"{len(forks)}")
        if forks:
            private_mb = max(fork["private_mb"] for fork in forks)
            self._add_row("  longest fork", f"{fork_ms:.1f} ms")
            self._add_row("  longest write", f"{max(fork['seconds'] for fork in forks):.1f} s")
            self._add_row("  peak private memory of a fork", f"{private_mb:,} MB")
        self._add_row("longest pause", f"{max(self._pause_ms, self._fork_pause_ms):.0f} ms")
        self._add_row("  without forks", f"{self._pause_ms:.0f} ms")

    # -- the cluster --------------------------------------------------------------------------

    def _pids(self) -> list[int]:
        # `PeakUsage` calls this in another thread, while nodes are started.
        return [node.process.pid for node in self._cluster.running.copy().values()]

    def _addresses(self) -> list[Address]:
        return [*map(self._cluster.line_address, self._cluster.running)]

    def _data_directory(self, node: int) -> Path:
        return self._cluster.directory / "data" / str(node)

    def _status(self, node: int) -> Status:
        return self._request(node, StatusRequest(1), Status)

    def _request[Reply](self, node: int, request: Request, kind: type[Reply]) -> Reply:
        self._wait(lambda: self._cluster.stats(node), f"node {node}")
        with AdminConnection(self._cluster.address(node, "client"), TIMEOUT_S) as connection:
            reply = connection.send_request(request).reply
        assert isinstance(reply, kind)
        return reply

    def _last_index(self) -> int:
        return max(self._status(node).applied_index for node in self._cluster.running)

    def _wait_until_applied(self, index: int) -> None:
        def has_applied(node: int) -> bool:
            stats = self._cluster.stats(node)
            return stats is not None and int(stats["applied-index"]) >= index

        self._wait(lambda: all(map(has_applied, self._cluster.running)), "all nodes to catch up")

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        wait_for(condition, TIMEOUT_S, description, _POLL_S)

    def _run_command(self, *arguments: object) -> int:
        """Run a `raftd` command against the cluster. Return its peak memory in bytes."""
        cluster = self._cluster
        url = "raftd://" + ",".join(
            "{}:{}".format(*cluster.address(node, "client")) for node in cluster.running
        )
        with ProcessGroup(f"raftd {arguments[0]}", cluster.directory) as group:
            group.start(sys.executable, "-m", "raftd", *map(str, arguments), "--url", url)
            (process,) = group.running
            with PeakUsage(lambda: [process.pid]) as peak:
                if process.wait():
                    group.check()
        return peak.memory_bytes


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.0f} MB"


def _check_free_space(directory: Path, jobs: int, size: int, churn: bool) -> None:
    """Raise LocalError unless four nodes fit. The backup and NATS need less, at other times."""
    put_bytes = jobs * (size + _JOB_DISK_BYTES)
    log_bytes = min(put_bytes, 2 * SNAPSHOT_LOG_BYTES)
    # While a node writes a snapshot, it keeps the previous one.
    repeated_bytes = put_bytes if size < MIN_STORED_BODY_BYTES else jobs * _JOB_DISK_BYTES
    state_bytes = log_bytes if churn else put_bytes + repeated_bytes
    needed = (_NODES + 1) * (log_bytes + state_bytes) + MIN_FREE_DISK_BYTES
    if (free := shutil.disk_usage(directory).free) < needed:
        raise LocalError(
            f"the benchmark needs {_format_size(needed)} of disk space, but {directory} has "
            f"{_format_size(free)}; use fewer jobs, or choose another directory with --data"
        )


def run(
    jobs: int, size: int, churn: bool, data: Path | None, console: Console, with_nats: bool = False
) -> None:
    """Run `raftd bench capacity`, storing data under `data`. Raises LocalError."""
    _check_free_space(data or Path(tempfile.gettempdir()), jobs, size, churn)
    with tempfile.TemporaryDirectory(prefix="raftd-capacity-", dir=data) as directory:
        benchmark = CapacityBenchmark(Backlog(jobs, size), churn, console, Path(directory))
        try:
            if with_nats:
                benchmark.measure_nats()
            benchmark.measure_raftd()
        except (OSError, LoadError) as error:
            raise LocalError(f"the benchmark failed: {error}") from None
        finally:
            console.print(benchmark.table)
