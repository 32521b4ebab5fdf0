"""The command-line options that `raftd work` and `manage.py raftd_worker` share."""

from collections.abc import Callable

import click

from raftd.common.terminal.number_options import SECONDS, Number

_MAX_PROCESSES = 256
_MAX_CONCURRENCY = 1_000

_FLAGS = (
    click.option(
        "--concurrency",
        "-j",
        type=click.IntRange(1, _MAX_CONCURRENCY),
        default=1,
        help="Number of jobs that a process runs at the same time: in threads, or as coroutines "
        "for an `async def` function.",
    ),
    click.option(
        "--prefetch",
        type=click.IntRange(1, 1_000),
        help="Fixed number of jobs to reserve at the same time, including running jobs.  "
        "[default: --concurrency, and more while a function's jobs are short]",
    ),
    click.option(
        "--processes",
        type=click.IntRange(1, _MAX_PROCESSES),
        default=1,
        help="Number of processes, each running --concurrency jobs.",
    ),
    click.option(
        "--max-jobs",
        type=click.IntRange(1),
        help="Number of jobs after which a process is replaced.",
    ),
    click.option(
        "--max-memory",
        type=click.IntRange(1),
        help="Peak resident memory in MiB above which a process is replaced.",
    ),
    click.option(
        "--retry-delay",
        type=SECONDS,
        help="Time in seconds before a failed job is retried, unless its tube has a backoff.  "
        "[default: the cluster's default backoff]",
    ),
    click.option(
        "--grace",
        type=Number(0, 86_400),
        default=25.0,
        help="Time in seconds for running jobs to finish after SIGTERM.",
    ),
    click.option(
        "--stop-timeout",
        type=Number(0, 86_400),
        default=5.0,
        help="Time in seconds for a function or command to end after its job is cancelled or "
        "exceeds its time limit. It is then interrupted or killed.",
    ),
    click.option("--burst", is_flag=True, help="Exit when no job is ready or running."),
    click.option(
        "--health-port",
        type=click.IntRange(1, 65_535),
        help="Port on which the worker answers /healthz and /readyz, on all interfaces.",
    ),
    click.option(
        "--name",
        help="Name of the worker in the events of jobs. With --processes, the process id is "
        "appended.  [default: HOST:PID]",
    ),
)


def worker_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Add the shared options to the function of a click command."""
    for add_flag in reversed(_FLAGS):
        command = add_flag(command)
    return command
