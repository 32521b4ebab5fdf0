"""`raftd bench`: benchmarks that start their own clusters."""

import math
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftd.cli.support.argument_types import is_specified
from raftd.cli.support.output import create_console
from raftd.common.terminal.number_options import Number

_AGAINST_HELP = (
    "Another server to measure in alternating rounds. Can be repeated. Servers that are not "
    "installed are skipped."
)
_OTHER_SYSTEMS = (
    *("nats-fsync", "rabbitmq", "postgresql-standby", "redis-wait"),
    *("nats", "postgresql", "redis", "beanstalkd"),
)
_WITH_TLS = ("nats-fsync-tls", "rabbitmq-tls", "postgresql-standby-tls")
_RAFTD_VARIANTS = ("raftd-production", "raftd-tls", "raftd-http", "raftd-line")
_FILE = click.Path(dir_okay=False, writable=True, path_type=Path)

_DATA = click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Parent directory for node data, on the disk to measure.  [default: a temporary "
    "directory]",
)
_SIZE = click.option(
    "--size", default=200, type=click.IntRange(0, 65_535), help="Size of a job body in bytes."
)
_seconds_option = partial(click.option, "--seconds", type=Number(0.1, 600))
_rounds_option = partial(click.option, "--rounds", type=click.IntRange(1, 100))


@click.group(invoke_without_command=True, short_help="Measure throughput and latency.")
@click.option(
    "--work",
    default="both",
    type=click.Choice(["put", "cycle", "handoff", "backlog", "both"]),
    help="Operations to measure. put: only puts; cycle: put, reserve and delete; handoff: like "
    "cycle, with producers and workers on different nodes; backlog: reserve and delete jobs that "
    "were put before, with --in-flight as the prefetch; both: put, then cycle.",
)
@click.option(
    "--connections",
    "-c",
    default=64,
    type=click.IntRange(1, 10_000),
    help="Number of concurrent clients.",
)
@click.option(
    "--in-flight",
    "-k",
    default=1,
    type=click.IntRange(1, 1_000),
    help="Number of concurrent requests on each connection.",
)
@_SIZE
@click.option(
    "--rate",
    type=Number(1, math.inf, max_open=True),
    help="Number of operations to start per second. Latencies include any delay in starting an "
    "operation.  [default: no limit]",
)
@click.option(
    "--jobs",
    default=100_000,
    type=click.IntRange(1, 10_000_000),
    help="Number of jobs in a backlog. Its round has no warm-up, and ends when they are deleted.",
)
@click.option("--tubes", default=1, type=click.IntRange(1, 1_000_000), help="Number of tubes.")
@click.option(
    "--waiting",
    default=0,
    type=click.IntRange(0, 10_000_000),
    help="Number of ready jobs in the queue at the start.",
)
@click.option(
    "--idle",
    default=0,
    type=click.IntRange(0, 50_000),
    help="Number of additional idle connections.",
)
@click.option(
    "--to",
    default="all",
    type=click.Choice(["all", "leader", "followers"]),
    help="Nodes that clients connect to. PostgreSQL and Redis clients always use the primary.",
)
@_seconds_option(default=4.0, help="Duration of a round in seconds, after the warm-up.")
@click.option(
    "--warm-up",
    default=1.0,
    type=Number(0, 600),
    help="Duration of the warm-up before each round in seconds.",
)
@_rounds_option(default=3, help="Number of rounds per workload and server.")
@click.option("--nodes", default=3, type=click.IntRange(1, 13), help="Number of nodes.")
@click.option(
    "--processes",
    default=1,
    type=click.IntRange(1, 16),
    help="Number of processes that generate the load.",
)
@click.option(
    "--against",
    type=click.Choice([*_OTHER_SYSTEMS, *_WITH_TLS, *_RAFTD_VARIANTS, "all"]),
    multiple=True,
    help=f"{_AGAINST_HELP} raftd-production has TLS, a user with a quota, a policy and workers. "
    "raftd-line uses the line protocol for cycles and backlogs, instead of the client protocol. "
    "The other systems with -tls have TLS on all connections, and a user. all: the other systems "
    "without TLS.",
)
@click.option(
    "--comparison",
    is_flag=True,
    help="Measure a fixed set of workloads, including those of `raftd docs performance`, instead "
    "of --work, --connections and --in-flight.",
)
@click.option(
    "--slow-disk",
    type=Number(0, 1_000),
    metavar="MS",
    help="Time in milliseconds to add to each fsync of every server, to imitate a cloud volume.",
)
@click.option("--json", type=_FILE, help="JSON file to write all results to.")
@click.option(
    "--plot",
    type=_FILE,
    help="SVG file to plot the rates to; requires matplotlib.",
)
@_DATA
@click.pass_context
def bench(context: click.Context, /, **arguments: Any) -> None:
    """Start a cluster on this machine, and measure its throughput and latency.

    This takes about a minute.
    """
    from raftd.lab.bench import throughput

    if context.invoked_subcommand is not None:
        if any(is_specified(name) for name in arguments):
            raise click.UsageError(
                f"specify options after `bench {context.invoked_subcommand}`, not before it"
            )
        return
    groups = (_OTHER_SYSTEMS if name == "all" else [name] for name in arguments["against"])
    arguments["against"] = tuple(dict.fromkeys(name for group in groups for name in group))
    options = throughput.ThroughputOptions(**arguments)
    if any(
        row.connections < options.processes * (2 if row.work == "handoff" else 1)
        for row in options.rows
    ):
        raise click.UsageError(
            "--connections must be at least --processes, or twice that for `--work handoff`"
        )
    if options.comparison and any(
        is_specified(name) for name in ("work", "connections", "in_flight", "rate")
    ):
        raise click.UsageError(
            "--comparison cannot be combined with --work, --connections, --in-flight or --rate"
        )
    if options.work == "backlog" and (options.rate or options.processes > 1):
        raise click.UsageError("`--work backlog` cannot be combined with --rate or --processes")
    for path in (options.json, options.plot):
        if path is not None and not path.parent.is_dir():
            raise click.UsageError(f"{path}: directory {path.parent} does not exist")
    if options.to == "followers" and options.nodes == 1:
        raise click.UsageError("`--to followers` requires at least two nodes")
    unsupported = set(options.against) - {"beanstalkd", "raftd-production", "raftd-tls"}
    if unsupported and (options.tubes > 1 or options.waiting or options.idle):
        raise click.UsageError(
            f"--tubes, --waiting and --idle cannot be combined with --against {min(unsupported)}"
        )
    throughput.run(options, create_console())


@bench.command("entries", short_help="Measure the largest log entry of each command.")
def bench_entries() -> None:
    """Measure how long the state machine takes to apply the largest log entry of each command.

    The queue holds a million jobs, arranged as the worst case for each command. Each entry is
    applied in three rounds, and its lowest CPU time counts. The benchmark runs for five to ten
    minutes and requires 2 GB of memory.

    Exit with status 1 if an entry or a step of a search takes more than 50 ms, the default
    heartbeat interval.
    """
    from raftd.lab.bench.entries import Size, measure, show

    is_ok = show(measure(Size(), create_console()), create_console())
    raise SystemExit(0 if is_ok else 1)


@bench.command("capacity", short_help="Measure memory, disk usage and restart time at scale.")
@click.option(
    "--jobs", default=1_000_000, type=click.IntRange(1, 100_000_000), help="Number of jobs."
)
@_SIZE
@click.option(
    "--churn",
    is_flag=True,
    help="Put and delete the jobs in groups of ten thousand, instead of keeping them all.",
)
@click.option(
    "--against",
    type=click.Choice(["nats-fsync"]),
    help="Another server to put the same jobs into. It is skipped if it is not installed.",
)
@_DATA
def bench_capacity(
    jobs: int, size: int, churn: bool, against: str | None, data: Path | None
) -> None:
    """Fill a local three-node cluster, restart, search and back it up, add a node, and drain it.

    Print the duration, anonymous memory, disk usage and longest pause of each step. Fail if a
    delivered body differs from the body that was put. With a million small jobs, the benchmark runs
    for a few minutes and requires 3 GB of memory and 4 GB of disk space.
    """
    from raftd.lab.bench import capacity

    if churn and against:
        raise click.UsageError("--churn cannot be combined with --against")
    capacity.run(jobs, size, churn, data, create_console(), with_nats=against is not None)


@bench.command("evaluation", short_help="Compare cluster sizes and message sizes.")
@click.option(
    "--nodes",
    type=click.IntRange(1, 13),
    multiple=True,
    help="Number of nodes. Can be repeated.  [default: 3, 5, 7, 13]",
)
@click.option(
    "--messages",
    type=click.IntRange(1),
    multiple=True,
    help="Number of messages. Can be repeated.  [default: 50, 100, 200, 500, 1000, 2000]",
)
@_DATA
@click.option(
    "--plot",
    type=_FILE,
    help="SVG file to plot the times to; requires matplotlib.",
)
def bench_evaluation(
    nodes: tuple[int, ...], messages: tuple[int, ...], data: Path | None, plot: Path | None
) -> None:
    """Measure the time to put and consume messages of 4, 200 and 640 bytes, one at a time.

    This takes a few minutes.
    """
    from raftd.lab.bench import evaluation

    evaluation.run(
        evaluation.EvaluationOptions(
            nodes or evaluation.NODES, messages or evaluation.MESSAGES, data, plot
        ),
        create_console(),
    )


@bench.command("layers", short_help="Measure the CPU time of each layer.")
@click.option(
    "--save", is_flag=True, help="Save the results as the new baseline in the raftd source tree."
)
def bench_layers(save: bool) -> None:
    """Measure the CPU time of an operation in each layer, and compare it with the baseline.

    This takes a few seconds.
    """
    from raftd.lab.bench.layers import run

    run(save, create_console())


@bench.command("failover", short_help="Measure the failover time.")
@click.option(
    "--times", default=20, type=click.IntRange(1, 1_000), help="Number of failures of each kind."
)
@click.option("--against", type=click.Choice(["nats"]), multiple=True, help=_AGAINST_HELP)
@_DATA
def bench_failover(times: int, against: tuple[str, ...], data: Path | None) -> None:
    """Kill, pause and isolate the leader of a busy three-node cluster, and transfer leadership.

    Print the longest gap between acknowledged puts.

    Exit with status 1 if puts do not resume within a minute.
    """
    from raftd.lab.bench.failover import FailoverOptions, run

    run(FailoverOptions(times, against, data), create_console())


@bench.command("fleet", short_help="Measure how thousands of workers reconnect.")
@click.option("--workers", default=3_000, type=click.IntRange(2, 20_000), help="Number of workers.")
@_DATA
def bench_fleet(workers: int, data: Path | None) -> None:
    """Deploy many workers on three nodes with TLS and a user, then stop, kill and restart nodes.

    For each event, print when all workers are back, and count the elections, the workers that a
    running node drops, and the jobs that run again. This takes about a minute.

    Exit with status 1 if the workers do not return within two minutes.
    """
    from raftd.lab.bench.fleet.events import run

    run(workers, data, create_console())


@bench.command("connect", short_help="Measure the cost of a connection with one put.")
@click.option(
    "--connections",
    default=200,
    type=click.IntRange(1, 10_000),
    help="Number of connections per round.",
)
@_rounds_option(default=5, help="Number of rounds for each kind of client.")
@click.option("--against", type=click.Choice(["nats-fsync-tls"]), multiple=True, help=_AGAINST_HELP)
@_DATA
def bench_connect(
    connections: int, rounds: int, against: tuple[str, ...], data: Path | None
) -> None:
    """Measure the nodes' CPU time for a client that connects with a certificate and puts one job.

    The result depends on the curve that OpenSSL prefers for the key exchange.
    """
    from raftd.lab.bench.fleet.connect import run

    run(connections, rounds, bool(against), data, create_console())


@bench.command("workflows", short_help="Measure groups and a parent job at scale.")
@click.option(
    "--part",
    "parts",
    type=click.Choice(["fairness", "groups", "parent"]),
    multiple=True,
    help="Measurement to run. Can be repeated.  [default: all]",
)
@click.option(
    "--jobs",
    default=1_000_000,
    type=click.IntRange(1, 100_000_000),
    help="Number of jobs in the busy group, and of children of the parent.",
)
@click.option(
    "--groups", default=100_000, type=click.IntRange(1, 10_000_000), help="Number of groups."
)
@_seconds_option(default=1.0, help="Duration of a round in seconds.")
@_rounds_option(default=40, help="Number of rounds with and without groups.")
@_DATA
def bench_workflows(**arguments: Any) -> None:
    """Measure the fairness of groups, the cost of ordered groups, and the pauses of a large parent.

    With the default sizes, the benchmark runs for a few minutes and requires 4 GB of memory.
    """
    from raftd.lab.bench.workflows import WorkflowOptions, run

    run(WorkflowOptions(**arguments), create_console())
