"""The run of `raftd demo`: three nodes under load, whose leader is killed twice."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp

from rich import box
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn
from rich.table import Table

from raftd.client.blocking import Client
from raftd.common.addresses import format_address
from raftd.common.errors import LocalError
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.workload import Workload
from raftd.testing.local_cluster import LocalCluster, wait_for

NODES = 3
KILLS = 2
#: A job takes a producer one round trip and a worker two. With fewer than two workers for each
#: producer, the backlog would grow for as long as the demo runs.
_PRODUCERS = 6
_WORKERS = 15
#: Seconds of load before each kill, and between the kill and the restart. The demo cannot measure
#: interruptions that outlast the restart.
_LOAD_BEFORE_KILL_S = 3.0
_LOAD_AFTER_KILL_S = 4.0
_TIMEOUT_S = 15.0
_REFRESH_INTERVAL_S = 0.1
_JOB_STATES = ("ready", "reserved", "delayed", "buried")


class Demo:
    """A demo run that prints its progress to `console`."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._progress = Progress(
            TextColumn("{task.description}"), BarColumn(), console=console, transient=True
        )
        self._bar = self._progress.add_task(
            "", total=1 + KILLS * (_LOAD_BEFORE_KILL_S + _LOAD_AFTER_KILL_S) + 1
        )
        self._start_s = time.monotonic()
        #: The longest gap in seconds between acknowledged puts, by description of the kill.
        self._interruptions_s: dict[str, float] = {}
        self._missing_job_count = 0
        self._cluster: LocalCluster

    def run(self) -> bool:
        """Run the demo. Return whether every acknowledged job was processed exactly once.

        Raises LocalError if a node or a client failed. The nodes' files are deleted only after a
        successful run.
        """
        directory = Path(mkdtemp(prefix="raftd-demo-"))
        keep = True
        try:
            keep = not self._run(directory)
            if keep:
                self._print(f"the node data is in {directory}")
            return not keep
        except (TimeoutError, LocalError) as error:
            raise LocalError(f"{error}\nThe node data is in {directory}") from None
        except OSError, SystemExit:
            keep = False
            raise
        finally:
            if not keep:
                shutil.rmtree(directory, ignore_errors=True)

    def _run(self, directory: Path) -> bool:
        with LocalCluster(directory, NODES) as self._cluster, self._progress:
            addresses = [self._cluster.address(node, "client") for node in self._cluster.nodes]
            self._load = Workload(addresses, _PRODUCERS, _WORKERS)
            ports = ", ".join(str(port) for _, port in addresses)
            self._print(f"starting {NODES} nodes in {directory}")
            self._print(f"client listeners: ports {ports}")
            leader = self._wait_for(self._cluster.find_leader, "a leader")
            self._print(
                f"node {leader} is the leader; starting {_PRODUCERS} producers and {_WORKERS} "
                "workers"
            )
            self._progress.advance(self._bar, 1)
            self._load.start()
            for number in range(1, KILLS + 1):
                self._kill_leader(number)
            self._load.finish_putting()
            put, processed = self._load.counts()
            self._print(f"producers have stopped; draining the queue ({put - processed:,} left)")
            self._wait_for(self._is_empty, "an empty queue on every node")
            self._load.finish()
            self._missing_job_count = self._count_missing_jobs()
            self._progress.advance(self._bar, 1)
        return self._print_result()

    def _count_missing_jobs(self) -> int:
        """Return the number of jobs that disappeared without being deleted.

        Use the cluster's delete count, because a worker whose node was killed may not know whether
        its delete succeeded.
        """
        host, port = self._cluster.address(self._cluster.leader(), "client")
        with Client(f"raftd://{format_address(host, port)}") as client:
            tube = client.stats("default")
        return tube.total_jobs - tube.deletes if tube is not None else 0

    def _kill_leader(self, number: int) -> None:
        self._run_load(_LOAD_BEFORE_KILL_S)
        leader = self._wait_for(self._cluster.find_leader, "a leader")
        killed_s = time.monotonic()
        self._cluster.kill(leader)
        self._print(f"[bold red]killed the leader, node {leader}[/] (SIGKILL)")
        new_leader = self._wait_for(self._cluster.find_leader, "a new leader")
        self._print(f"node {new_leader} is the new leader")
        self._run_load(killed_s + _LOAD_AFTER_KILL_S - time.monotonic())
        interruption_s = self._load.longest_gap_s(killed_s, time.monotonic())
        kill = f"kill {number} (new leader: node {new_leader} instead of {leader})"
        self._interruptions_s[kill] = interruption_s
        self._print(f"no put was acknowledged for {interruption_s:.2f} s; restarting node {leader}")
        self._cluster.start(leader)
        wait_for(lambda: self._cluster.stats(leader), description=f"node {leader} to start")
        self._wait_for(lambda: self._has_caught_up(leader), f"node {leader} to catch up")
        self._print(f"node {leader} has caught up")

    def _has_caught_up(self, node: int) -> bool:
        leader = self._cluster.find_leader()
        leader_stats = self._cluster.stats(leader) if leader else None
        stats = self._cluster.stats(node)
        return bool(
            stats
            and leader_stats
            and stats["term"] == leader_stats["term"]
            and int(stats["applied-index"]) >= int(leader_stats["applied-index"])
        )

    def _is_empty(self) -> bool:
        all_stats = [self._cluster.stats(node) for node in self._cluster.nodes]
        return all(
            stats is not None
            and all(stats[f"current-jobs-{state}"] == "0" for state in _JOB_STATES)
            for stats in all_stats
        )

    # -- waiting and output ---------------------------------------------------------------------

    def _wait_for[T](self, condition: Callable[[], T | None], description: str) -> T:
        """Poll `condition` until it is met, updating the progress bar, and return its result."""

        def poll() -> T | None:
            self._show_counts()
            return condition()

        return wait_for(poll, _TIMEOUT_S, description)

    def _run_load(self, seconds: float) -> None:
        """Wait while the load runs, and update the progress bar."""
        end_s = time.monotonic() + seconds
        while (remaining_s := end_s - time.monotonic()) > 0:
            time.sleep(min(remaining_s, _REFRESH_INTERVAL_S))
            self._show_counts()
            self._progress.advance(self._bar, _REFRESH_INTERVAL_S)

    def _print(self, text: str) -> None:
        self._console.print(f"{time.monotonic() - self._start_s:5.1f} s  {text}", soft_wrap=True)

    def _show_counts(self) -> None:
        put, processed = self._load.counts()
        self._progress.update(self._bar, description=f"{put:,} jobs put, {processed:,} processed")
        if self._load.errors:
            raise LocalError(f"a client received an unexpected error: {self._load.errors[0]!r}")

    def _print_result(self) -> bool:
        load = self._load
        lost, duplicated = len(load.missing()) + self._missing_job_count, load.count_duplicates()
        reserved_again = sum(load.reservation_counts.values()) - len(load.reservation_counts)
        table = Table(box=box.SIMPLE, show_header=False)
        table.add_column(no_wrap=True)
        table.add_column(justify="right", no_wrap=True)
        table.add_row("jobs put and acknowledged", f"{len(load.acknowledged):,}")
        table.add_row("of these, processed and deleted", f"{len(load.acknowledged) - lost:,}")
        table.add_row("lost", f"{lost:,}", style="red" if lost else "green")
        table.add_row(
            "duplicated (deleted twice)", f"{duplicated:,}", style="red" if duplicated else "green"
        )
        for kill, interruption_s in self._interruptions_s.items():
            table.add_row(f"interruption of puts after {kill}", f"{interruption_s:.2f} s")
        table.add_row("puts without a reply (outcome unknown)", f"{load.unanswered_puts:,}")
        table.add_row("jobs reserved again", f"{reserved_again:,}")
        ensure_width(self._console).print(table)
        is_ok = not lost and not duplicated
        self._console.print(
            "[bold green]No acknowledged job was lost.[/]"
            if is_ok
            else "[bold red]Jobs were lost or duplicated: this is a bug in raftd.[/]"
        )
        return is_ok
