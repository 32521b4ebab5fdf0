"""`raftd bench`: throughput, latency and CPU time, optionally compared with other servers.

Machine and disk speeds fluctuate, so for a fair comparison the servers are measured alternately on
the same disk. Each result row uses fresh servers with no leftover data.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
import uuid
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import Literal

import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from raftd import signals
from raftd.bench import report
from raftd.bench.background import BackgroundLoad
from raftd.bench.load import Result, Spec, Work
from raftd.bench.local import LocalError
from raftd.bench.processes import cpu_time_s
from raftd.bench.rounds import Measured, Round, Row
from raftd.bench.servers import COMPARISON_SERVERS
from raftd.bench.servers.base import NotInstalled, Server
from raftd.bench.servers.raftd import RaftdServer

_LOAD_MARGIN_S = 30.0
_SYNCS = 50
_SYNC_BYTES = 4096


class LoadOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for one round, named as on the command line."""

    seconds: float
    warm_up: float = 1.0
    to: Literal["all", "leader", "followers"] = "all"
    tubes: int = 1
    processes: int = 1


class Options(LoadOptions, frozen=True):
    """Options for `raftd bench`, named as on the command line."""

    work: Work | Literal["both"]
    nodes: int
    connections: int
    in_flight: int
    size: int
    rate: float | None
    waiting: int
    idle: int
    rounds: int
    against: tuple[str, ...]
    comparison: bool
    data: Path | None
    json: Path | None
    plot: Path | None

    @property
    def rows(self) -> list[Row]:
        if self.comparison:
            return [
                Row(work, connections, in_flight, self.size)
                for work, connections, in_flight in report.COMPARISON
            ]
        works: list[Work] = ["put", "cycle"] if self.work == "both" else [self.work]
        return [Row(work, self.connections, self.in_flight, self.size, self.rate) for work in works]


def sync_time_s(directory: Path) -> float:
    """Return the median duration of a small write plus fdatasync, in seconds."""
    times = []
    with TemporaryFile(buffering=0, dir=directory) as file:
        for _ in range(_SYNCS):
            began = time.perf_counter()
            file.write(b"x" * _SYNC_BYTES)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return statistics.median(times)


def measure(server: Server, row: Row, options: LoadOptions) -> Round:
    """Run one round and return its measurements. Raises LocalError."""
    run = uuid.uuid4().hex
    tubes = tuple(f"bench-{run}-{number}" for number in range(min(options.tubes, row.connections)))
    for tube in tubes:
        server.prepare(tube)
    leader, *followers = server.addresses
    choices = {"all": server.addresses, "leader": [leader], "followers": followers or [leader]}
    addresses = choices[options.to]
    loads = []
    for number in range(options.processes):
        connections = len(range(number, row.connections, options.processes))
        spec = Spec(
            addresses[number % len(addresses) :] + addresses[: number % len(addresses)],
            connections,
            row.in_flight,
            row.size,
            row.work,
            options.warm_up,
            options.seconds,
            tubes,
            row.rate / options.processes if row.rate is not None else None,
            server.protocol,
            server.tls,
        )
        arguments = [sys.executable, "-m", "raftd.bench.load", msgspec.json.encode(spec).decode()]
        with signals.held():
            loads.append(
                subprocess.Popen(
                    arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
                )
            )
    try:
        processes = server.processes()
        _start_together(loads)
        time.sleep(options.warm_up)  # the load generators do not report the end of the warm-up
        counts, before = server.counts(), [cpu_time_s(pid) for pid in processes]
        results = [_read_result(load, options) for load in loads]
        after, done = [cpu_time_s(pid) for pid in processes], server.counts().since(counts)
    except (LocalError, OSError) as error:
        server.check()  # if a server has exited, report that instead
        raise LocalError(str(error)) from None
    else:
        server.check()
    finally:
        for load in loads:
            load.kill()
            load.wait()
    latencies: Counter[int] = Counter()
    for result in results:
        latencies.update(result.latencies)
    return Round(
        latencies,
        max(result.seconds for result in results),
        max(result.cpu_s / result.seconds for result in results),
        [end - begin for begin, end in zip(before, after, strict=True)]
        if server.processes() == processes
        else [],
        done,
        sum(result.unanswered for result in results),
    )


def _start_together(loads: list[subprocess.Popen[bytes]]) -> None:
    """Start all load generators at the same time.

    Each one prints a line once connected, then waits for a line on stdin. Failures are reported
    later by `_read_result`.
    """
    for load in loads:
        assert load.stdout is not None
        load.stdout.readline()
    for load in loads:
        assert load.stdin is not None
        with suppress(BrokenPipeError):
            load.stdin.write(b"\n")
            load.stdin.flush()


def _read_result(load: subprocess.Popen[bytes], options: LoadOptions) -> Result:
    try:
        output, errors = load.communicate(
            timeout=options.warm_up + options.seconds + _LOAD_MARGIN_S
        )
    except subprocess.TimeoutExpired:
        raise LocalError(
            "the load generator timed out: the server is too slow for a measurement"
        ) from None
    if load.returncode:
        raise LocalError(f"the load generator failed: {errors.decode(errors='replace').strip()}")
    return msgspec.json.decode(output, type=Result)


def run(options: Options, console: Console) -> None:
    """Start the servers, measure them alternately and print the results. Raises LocalError."""
    if options.plot is not None:
        report.pyplot()  # if matplotlib is not installed, fail before the measurement
    measured: dict[tuple[Row, str], Measured] = {}
    missing: set[str] = set()
    with ExitStack() as stack:
        top = Path(options.data or gettempdir()).resolve()
        sync_s = sync_time_s(top)
        console.print(
            f"data in {top}: {_SYNC_BYTES} bytes with fdatasync take {sync_s * 1e3:.2f} ms",
            highlight=False,
            soft_wrap=True,
        )
        progress = stack.enter_context(
            Progress(
                TextColumn("{task.description}"),
                BarColumn(),
                TimeRemainingColumn(),
                console=console,
                transient=True,
            )
        )
        task = progress.add_task("starting", total=len(options.rows) * options.rounds)
        for row in options.rows:
            with ExitStack() as row_stack:
                servers = _start(options, row_stack, missing, console)
                for round_number in range(1, options.rounds + 1):
                    for server in servers:
                        position = f"round {round_number} of {options.rounds}"
                        progress.update(task, description=f"{row.title}, {position}: {server.name}")
                        result = measured.setdefault((row, server.name), Measured())
                        result.add(measure(server, row, options))
                        console.print(
                            f"{row.title:28} round {round_number}  {server.name:31} "
                            f"{result.rates[-1]:10,.0f} /s",
                            highlight=False,
                            soft_wrap=True,
                        )
                    progress.advance(task)
    report.show(measured, console)
    if options.json is not None:
        report.write_json(
            measured, msgspec.to_builtins(options, enc_hook=str), sync_s, options.json
        )
    if options.plot is not None:
        report.plot(measured, options.plot)


def _start(options: Options, stack: ExitStack, missing: set[str], console: Console) -> list[Server]:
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
            BackgroundLoad(
                server.addresses, options.tubes, options.waiting, options.idle, options.size
            )
        )
    return servers
