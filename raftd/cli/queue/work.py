"""`raftd work`: a worker that runs a function or a command for each job."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.errors import handle_errors
from raftd.cli.support.values import SECONDS, Number, is_specified
from raftd.client.errors import Refused
from raftd.errors import CommandRefused, describe_linux_requirement

if TYPE_CHECKING:
    from raftd.work.options import WorkOptions

_MAX_PROCESSES = 256
_MAX_THREADS = 1_000


@click.command(short_help="Run a function or a command for each job.")
@click.argument("function", required=False, metavar="[MODULE:FUNCTION]")
@click.option(
    "--exec",
    "command",
    metavar="COMMAND",
    help="Command to run for each job instead of a function, without a shell. It receives the job "
    "body on standard input.",
)
@click.option(
    "--tube",
    "-t",
    "tubes",
    multiple=True,
    default=["default"],
    help="Tube to reserve jobs from. Can be repeated.",
)
@click.option(
    "--threads",
    "-j",
    type=click.IntRange(1, _MAX_THREADS),
    default=1,
    help="Number of jobs to run concurrently.",
)
@click.option(
    "--prefetch",
    type=click.IntRange(1, 1_000),
    help="Number of jobs to reserve at the same time. Increase it for short jobs.  "
    "[default: --threads]",
)
@click.option(
    "--processes",
    type=click.IntRange(1, _MAX_PROCESSES),
    default=1,
    help="Number of processes, each running --threads jobs.",
)
@click.option(
    "--retry-delay",
    type=SECONDS,
    default=1.0,
    help="Time in seconds before a failed job is retried.",
)
@click.option(
    "--grace",
    type=Number(0, 86_400),
    default=25.0,
    help="Time in seconds for running jobs to finish after SIGTERM.",
)
@click.option("--traceback", is_flag=True, help="Log the traceback of each failed job.")
@cluster_options(None)
def work(
    function: str | None,
    command: str | None,
    tubes: tuple[str, ...],
    threads: int,
    prefetch: int | None,
    processes: int,
    retry_delay: float,
    grace: float,
    traceback: bool,
    cluster: ClusterClient,
) -> None:
    """Reserve jobs, and call a Python function or run a command for each job.

    The current directory is searched for MODULE first. A job is deleted when the function returns.
    If the function raises an exception, the attempt fails, and the job becomes ready again after
    --retry-delay. For other outcomes, raise an exception from raftd.work: Snooze(seconds),
    Retry(seconds), DeadLetter(error), or Dead(error) to bury the job. For an `async def` function,
    up to --threads calls run concurrently. With --exec, a job is deleted if the command exits with
    status 0.

    After SIGTERM or Ctrl-C, the worker stops reserving jobs, and running jobs have --grace seconds
    to finish. After this time, or after a second signal, unfinished jobs are released without
    counting a failed attempt.

    Exit with status 0 if no job was interrupted, 1 if jobs were interrupted after --grace, or 128
    plus the signal number after a second signal.
    """
    from raftd.client.calls.jobs import check_subscription
    from raftd.work.options import WorkOptions

    if function is None and command is None:
        raise click.UsageError("specify either MODULE:FUNCTION or --exec COMMAND")
    if function is not None and command is not None:
        raise click.UsageError("MODULE:FUNCTION and --exec cannot be combined")
    max_reserved = prefetch or threads
    if max_reserved < threads:
        raise click.UsageError(
            f"invalid --prefetch {max_reserved}: must be at least the value of --threads "
            f"({threads})"
        )
    try:
        check_subscription(list(tubes), max_reserved)
    except Refused as error:
        raise click.UsageError(str(error)) from None
    cluster.find_credentials()  # report unreadable credentials before any worker starts
    # The client reads $RAFTD_URL later, because importing the worker's module may set it.
    url = cluster.url if is_specified("url") or is_specified("config") else None
    options = WorkOptions(url, tubes, retry_delay, threads, max_reserved, grace, traceback)

    def run_child() -> int:
        # A child process does not return to `main`, so it must report its own errors.
        with handle_errors():
            try:
                return _run(options, function, command)
            except click.UsageError as error:
                error.show()
                return error.exit_code

    if processes == 1:
        raise SystemExit(_run(options, function, command))
    if sys.platform == "win32":
        raise CommandRefused(describe_linux_requirement("--processes"))
    from raftd.work.processes import Processes

    raise SystemExit(Processes(processes, run_child).run())


def _run(options: WorkOptions, name: str | None, command: str | None) -> int:
    import asyncio
    import logging
    from inspect import iscoroutinefunction

    from raftd.work.options import exit_now
    from raftd.work.tasks import Tasks
    from raftd.work.tracebacks import sanitize_traceback

    function = _load_command(command) if command is not None else _load_function(str(name))
    # Configure logging after the import, so that the module's own configuration takes precedence.
    logging.basicConfig(
        level=logging.INFO,
        stream=sys.stderr,
        format="%(asctime)s %(name)s[%(process)d]: %(message)s",
    )
    for logger in ("raftd.work", "raftd.client"):  # the client logs the errors of job callbacks
        logging.getLogger(logger).addFilter(sanitize_traceback)
    # The function can also be an object with an asynchronous `__call__` method.
    if iscoroutinefunction(function) or iscoroutinefunction(function.__call__):
        with asyncio.Runner() as runner:
            status = runner.run(Tasks(options, function).run())
            if status:
                # The runner would wait for tasks that ignore their cancellation.
                exit_now(status)
        return status
    from raftd.work.threads import Threads

    status = Threads(options, function).run()
    if status:
        exit_now(status)
    return status


def _load_command(text: str) -> Any:
    import shlex
    import shutil

    from raftd.work.command import build_runner

    try:
        argv = shlex.split(text)
    except ValueError as error:
        raise click.UsageError(f"cannot parse --exec {text!r}: {error}") from None
    if not argv or shutil.which(argv[0]) is None:
        raise click.UsageError(f"--exec {text!r}: command not found")
    return build_runner(argv)


def _load_function(name: str) -> Any:
    import importlib
    from operator import attrgetter

    module, colon, path = name.partition(":")
    if not (module and colon and path):
        raise click.UsageError(
            f"invalid function {name!r}: expected MODULE:FUNCTION, such as tasks:send_mail"
        )
    sys.path.insert(0, "")
    try:
        function = attrgetter(path)(importlib.import_module(module))
    except ModuleNotFoundError as error:
        raise click.UsageError(f"cannot import {name!r}: no module named {error.name!r}") from None
    except AttributeError as error:
        raise click.UsageError(f"cannot load function {name!r}: {error}") from None
    if not callable(function):
        raise click.UsageError(f"{name!r} is not a function")
    return function
