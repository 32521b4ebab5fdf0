"""`raftd bench`: throughput, latency and CPU time, optionally compared with other servers.

Machine and disk speeds fluctuate, so for a fair comparison the servers are measured alternately on
the same disk. Each result row uses fresh servers with no leftover data.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import Literal

import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from raftd.lab.bench import host, report
from raftd.lab.bench.loaders.background import BackgroundLoad
from raftd.lab.bench.loaders.generator import Work
from raftd.lab.bench.measurement import LoadOptions, measure
from raftd.lab.bench.rounds import Row, ServerResults
from raftd.lab.bench.servers import COMPARISON_SERVERS, production
from raftd.lab.bench.servers.base import NotInstalled, Server
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.lab.bench.servers.slow_disk import delay_syncs


class ThroughputOptions(LoadOptions, frozen=True):
    """Options for `raftd bench`, named as on the command line."""

    work: Work | Literal["both"]
    nodes: int
    connections: int
    in_flight: int
    size: int
    rate: float | None
    jobs: int
    waiting: int
    idle: int
    rounds: int
    against: tuple[str, ...]
    comparison: bool
    data: Path | None
    json: Path | None
    plot: Path | None
    slow_disk: float | None = None

    @property
    def rows(self) -> list[Row]:
        if self.comparison:
            return [
                self._create_row(work, connections, in_flight)
                for work, connections, in_flight in report.COMPARISON
            ]
        works: list[Work] = ["put", "cycle"] if self.work == "both" else [self.work]
        return [self._create_row(work, self.connections, self.in_flight) for work in works]

    def _create_row(self, work: Work, connections: int, in_flight: int) -> Row:
        jobs = self.jobs if work == "backlog" else 0
        return Row(work, connections, in_flight, self.size, self.rate, jobs)


def run(options: ThroughputOptions, console: Console) -> None:
    """Start the servers, measure them alternately and print the results. Raises LocalError."""
    if options.plot is not None:
        report.pyplot()  # if matplotlib is not installed, fail before the measurement
    if options.slow_disk:
        delay_syncs(options.slow_disk / 1000)
    directory = Path(options.data or gettempdir()).resolve()
    host.show_python(console)
    sync_s = host.sync_time_s(directory)
    added = f", of which --slow-disk adds {options.slow_disk:g}" if options.slow_disk else ""
    console.print(
        f"data in {directory}: writing {host.SYNC_BYTES} bytes with fdatasync "
        f"takes {sync_s * 1e3:.2f} ms{added}",
        highlight=False,
        soft_wrap=True,
    )
    missing: set[str] = set()
    start_servers = partial(_start, options, missing, console)
    measured = measure_rows(options.rows, start_servers, options, options.rounds, console)
    report.show(measured, console)
    if options.against or options.comparison:
        report.show_summary(measured, console, production.NAME)
    if options.json is not None:
        report.write_json(
            measured, msgspec.to_builtins(options, enc_hook=str), sync_s, options.json
        )
    if options.plot is not None:
        report.plot(measured, options.plot)


def measure_rows(
    rows: list[Row],
    start_servers: Callable[[ExitStack], list[Server]],
    options: LoadOptions,
    rounds: int,
    console: Console,
) -> dict[tuple[Row, str], ServerResults]:
    """Measure each row on new servers, and return the results by row and name of the server.

    `start_servers` returns servers that run until its argument closes. Raises LocalError.
    """
    measured: dict[tuple[Row, str], ServerResults] = {}
    columns = TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn()
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("starting", total=len(rows) * rounds)
        for row in rows:
            with ExitStack() as stack:
                servers = start_servers(stack)
                for round_number in range(1, rounds + 1):
                    for server in servers:
                        position = f"round {round_number} of {rounds}"
                        progress.update(task, description=f"{row.title}, {position}: {server.name}")
                        result = measured.setdefault(
                            (row, server.name), ServerResults(server.durability)
                        )
                        result.add(measure(server, row, options))
                        report.show_round(row, server.name, result, console)
                    progress.advance(task)
    return measured


def _start(
    options: ThroughputOptions, missing: set[str], console: Console, stack: ExitStack
) -> list[Server]:
    """Start the servers for one row of the results, raftd first.

    Servers that are not installed are skipped and reported once.
    """
    servers: list[Server] = [stack.enter_context(RaftdServer(options.data, options.nodes))]
    for name in options.against:
        if name in missing:
            continue
        try:
            servers.append(stack.enter_context(COMPARISON_SERVERS[name](options.data)))
        except NotInstalled as error:
            missing.add(name)
            console.print(f"skipped: {error}", highlight=False, soft_wrap=True)
    for server in servers:
        stack.enter_context(
            BackgroundLoad(server, options.tubes, options.waiting, options.idle, options.size)
        )
    return servers
