"""Measure the comparison with other systems, and write it to the README and the manual.

    python -m tools.measure_comparison

One run measures throughput on this machine's disk, failover, and throughput on slow disks. It saves
its results in `tools/comparison.json`, and calls `tools.generate_comparison`. It takes about twelve
minutes, and requires an idle machine, the extra `plot`, PostgreSQL, RabbitMQ, and NATS 2.10 or
newer.

The options shorten the run, to try the command. The tests reject the results of such a run.
"""

import argparse
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import gettempdir

import msgspec
from rich.console import Console

import raftd
from raftd.common.errors import LocalError
from raftd.lab.bench import failover, host, report
from raftd.lab.bench.measurement import LoadOptions
from raftd.lab.bench.rounds import Row
from raftd.lab.bench.servers import COMPARISON_SERVERS
from raftd.lab.bench.servers.base import Server
from raftd.lab.bench.servers.slow_disk import delay_syncs
from raftd.lab.bench.throughput import measure_rows
from tools import generate_comparison
from tools.generate_comparison import RESULTS, SYSTEMS, WORKLOADS, Disk, Outages, Run, Settings

_BODY_BYTES = 200
_WARM_UP_S = 0.5
_SLOW_DISK_S = 0.003


def start_servers(stack: ExitStack) -> list[Server]:
    return [stack.enter_context(COMPARISON_SERVERS[name](None)) for name in SYSTEMS]


def measure_disk(workloads: list[str], settings: Settings, console: Console) -> Disk:
    sync_s = host.sync_time_s(Path(gettempdir()))
    rows = {}
    for name in workloads:
        work, connections, in_flight = WORKLOADS[name]
        jobs = settings.jobs if work == "backlog" else 0
        rows[name] = Row(work, connections, in_flight, _BODY_BYTES, jobs=jobs)
    options = LoadOptions(seconds=settings.seconds, warm_up=_WARM_UP_S)
    measured = measure_rows(list(rows.values()), start_servers, options, settings.rounds, console)
    report.show(measured, console)
    servers = list(dict.fromkeys(server for _, server in measured))
    rates = {
        name: [[round(rate) for rate in measured[row, server].rates] for server in servers]
        for name, row in rows.items()
    }
    return Disk(round(sync_s * 1e3, 2), servers, rates)


def measure_failover(settings: Settings, console: Console) -> list[Outages]:
    options = failover.FailoverOptions(settings.trials, ("nats-fsync",), None)
    return [
        Outages(server, fault, [round(gap_s * 1e3) for gap_s in gaps])
        for (server, fault), gaps in failover.measure_servers(options, console).items()
    ]


def measure(settings: Settings, console: Console) -> Run:
    """Run all measurements. Raises LocalError, also if a server is not installed."""
    report.pyplot()  # if matplotlib is not installed, fail before the measurement
    host.show_python(console)
    local_disk = measure_disk(list(WORKLOADS), settings, console)
    outages = measure_failover(settings, console)
    delay_syncs(_SLOW_DISK_S)  # this comes last, because the delay cannot be removed
    slow_disk = measure_disk(generate_comparison.MAIN_WORKLOADS, settings, console)
    cores = len(os.sched_getaffinity(0))
    return Run(
        settings, raftd.__version__, host.describe_python(), cores, local_disk, slow_disk, outages
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for field in msgspec.structs.fields(Settings):
        parser.add_argument(f"--{field.name}", type=field.type, default=field.default)
    settings = Settings(**vars(parser.parse_args()))
    try:
        run = measure(settings, Console())
    except LocalError as error:
        sys.exit(str(error))
    RESULTS.write_bytes(msgspec.json.format(msgspec.json.encode(run), indent=1) + b"\n")
    generate_comparison.main()


if __name__ == "__main__":
    main()
