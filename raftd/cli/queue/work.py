"""`raftd work`: a worker that runs a function or a command for each job."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import replace

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.diagnostics import handle_errors
from raftd.cli.support.values import SECONDS, Number, is_specified
from raftd.client.errors import Refused
from raftd.errors import CommandRefused, describe_linux_requirement

if TYPE_CHECKING:
    from raftd.work.heartbeat import Heartbeat
    from raftd.work.options import WorkOptions

#: A key of the context's `meta`. If it is set, another program has invoked the command and must
#: not be forked, unless an option requires that.
IS_EMBEDDED = "raftd.work.is_embedded"
_MAX_PROCESSES = 256
_MAX_THREADS = 1_000
#: Seconds allowed for exit handlers if a stuck function can prevent a normal exit.
_EXIT_TIMEOUT_S = 3.0


@click.command(short_help="Run a function or a command for each job.")
@click.argument("function", nargs=-1, metavar="[[TUBE=]MODULE:FUNCTION]...")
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
    help="Tube for --exec, or for the function without TUBE=. Can be repeated.",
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
    help="Fixed number of jobs to reserve at the same time, including running jobs.  "
    "[default: --threads, and more while a function's jobs are short]",
)
@click.option(
    "--processes",
    type=click.IntRange(1, _MAX_PROCESSES),
    default=1,
    help="Number of processes, each running --threads jobs.",
)
@click.option(
    "--max-jobs",
    type=click.IntRange(1),
    help="Number of jobs after which a process is replaced.",
)
@click.option(
    "--max-memory",
    type=click.IntRange(1),
    help="Peak resident memory in MiB above which a process is replaced.",
)
@click.option(
    "--retry-delay",
    type=SECONDS,
    help="Time in seconds before a failed job is retried, unless its tube has a backoff.  "
    "[default: 1 for three retries, then doubling up to 300]",
)
@click.option(
    "--grace",
    type=Number(0, 86_400),
    default=25.0,
    help="Time in seconds for running jobs to finish after SIGTERM.",
)
@click.option(
    "--stop-timeout",
    type=Number(0, 86_400),
    default=5.0,
    help="Time in seconds for a function or command to end after its job is cancelled or exceeds "
    "its time limit.",
)
@click.option("--burst", is_flag=True, help="Exit when no job is ready or running.")
@click.option(
    "--name",
    help="Name of the worker in the history of jobs. With --processes, the process id is appended."
    "  [default: HOST:PID]",
)
@click.option("--traceback", is_flag=True, help="Log the traceback of each failed job.")
@cluster_options(None)
def work(
    function: tuple[str, ...],
    command: str | None,
    tubes: tuple[str, ...],
    threads: int,
    prefetch: int | None,
    processes: int,
    max_jobs: int | None,
    max_memory: int | None,
    retry_delay: float | None,
    grace: float,
    stop_timeout: float,
    burst: bool,
    name: str | None,
    traceback: bool,
    cluster: ClusterClient,
) -> None:
    """Reserve jobs, and call a Python function or run a command for each job.

    The current directory is searched for MODULE first. To serve several tubes, give each function
    its tube, as in `raftd work mail=tasks:send images=tasks:resize`.

    A job is deleted when the function returns, and the return value is its result. If the function
    raises an exception, the attempt fails, and the job becomes ready again after --retry-delay. For
    other outcomes, raise an exception from raftd.work: Snooze(seconds), Retry(seconds), Bury(error)
    or DeadLetter(error). For an `async def` function, up to --threads calls run concurrently. With
    --exec, a job is deleted if the command exits with status 0. See `raftd docs workers`.

    After SIGTERM or Ctrl-C, the worker stops reserving jobs, and running jobs have --grace seconds
    to finish. After this time, or after a second signal, unfinished jobs are released without
    counting a failed attempt.

    On Linux, jobs run in child processes. A child process is replaced if it crashes, freezes,
    receives SIGTERM, or reaches --max-jobs or --max-memory.

    Exit with status 0 if no job was interrupted, 1 if jobs were interrupted after --grace, 75 if
    stuck functions require the restart of a worker without child processes, or 128 plus the signal
    number after a second signal.
    """
    from raftd.client.calls.jobs import check_subscription
    from raftd.work.heartbeat import Heartbeat
    from raftd.work.options import WorkOptions

    if not function and command is None:
        raise click.UsageError("specify either MODULE:FUNCTION or --exec COMMAND")
    if function and command is not None:
        raise click.UsageError("MODULE:FUNCTION and --exec cannot be combined")
    names = _assign_functions(function, tubes) if function else {}
    tubes = tuple(names) or tubes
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
    options = WorkOptions(
        url=url,
        tubes=tubes,
        retry_delay_s=retry_delay,
        concurrency=threads,
        prefetch=max_reserved,
        adapts_prefetch=prefetch is None and command is None,
        grace_s=grace,
        log_tracebacks=traceback,
        stop_timeout_s=stop_timeout,
        is_burst=burst,
        name=name or "",
        max_jobs=max_jobs,
        max_memory_mib=max_memory,
    )

    def run_child(heartbeat: Heartbeat) -> int:
        suffix = f":{os.getpid()}" if name and processes > 1 else ""
        # A child process does not return to `main`, so it must report its own errors.
        with handle_errors():
            try:
                return _run(replace(options, name=options.name + suffix), names, command, heartbeat)
            except click.UsageError as error:
                error.show()
                return error.exit_code

    if not _needs_supervisor(processes, options):
        raise SystemExit(_run(options, names, command, Heartbeat(threads)))
    from raftd.work.processes import Processes

    raise SystemExit(Processes(processes, run_child, options).run())


def _needs_supervisor(processes: int, options: WorkOptions) -> bool:
    """Return whether jobs run in child processes. Raises CommandRefused on Windows."""
    for flag, is_set in (
        ("--processes", processes > 1),
        ("--max-jobs", options.max_jobs),
        ("--max-memory", options.max_memory_mib),
    ):
        if is_set:
            if sys.platform == "win32":
                raise CommandRefused(describe_linux_requirement(flag))
            return True
    # The system libraries of macOS can crash in a forked process.
    return sys.platform == "linux" and not click.get_current_context().meta.get(IS_EMBEDDED)


def _assign_functions(arguments: tuple[str, ...], tubes: tuple[str, ...]) -> dict[str, str]:
    """Return the name of the function for each tube. `tubes` are the values of --tube."""
    names: dict[str, str] = {}
    for argument in arguments:
        tube, equals, name = argument.rpartition("=")
        for assigned in [tube] if equals else dict.fromkeys(tubes):
            if assigned in names:
                raise click.UsageError(
                    f"tube {assigned!r} has several functions; use TUBE=MODULE:FUNCTION to give "
                    "each function its own tube"
                )
            names[assigned] = name
    if is_specified("tubes") and all("=" in argument for argument in arguments):
        raise click.UsageError("--tube requires a MODULE:FUNCTION without TUBE=")
    return names


def _run(
    options: WorkOptions, names: dict[str, str], command: str | None, heartbeat: Heartbeat
) -> int:
    import logging

    from raftd.work.options import exit_later, exit_now, is_async
    from raftd.work.tracebacks import sanitize_traceback

    argv = _parse_command(command) if command is not None else []
    functions = {tube: _load_function(name) for tube, name in names.items()}
    # Configure logging after the import, so that the module's own configuration takes precedence.
    logging.basicConfig(
        level=logging.INFO,
        stream=sys.stderr,
        format="%(asctime)s %(name)s[%(process)d]: %(message)s",
    )
    for logger in ("raftd.work", "raftd.client"):  # the client logs the errors of job callbacks
        logging.getLogger(logger).addFilter(sanitize_traceback)

    def end(status: int, has_stuck_calls: bool) -> int:
        # A normal exit waits for thread pools, and for tasks that ignore their cancellation.
        if status:
            exit_now(status)
        if has_stuck_calls:
            exit_later(_EXIT_TIMEOUT_S, status)
        return status

    if not all(map(is_async, functions.values())):
        from raftd.work.threads import Threads

        threads = Threads(options, functions, heartbeat)
        return end(threads.run(), threads.has_stuck_calls)
    import asyncio

    from raftd.work.commands.runner import CommandRunner
    from raftd.work.tasks import Tasks

    tasks = Tasks(options, heartbeat)
    if argv:
        functions = dict.fromkeys(options.tubes, CommandRunner(argv, tasks.policies))
    with asyncio.Runner() as runner:
        return end(runner.run(tasks.run(functions)), tasks.has_stuck_calls)


def _parse_command(text: str) -> list[str]:
    import shlex
    import shutil

    try:
        argv = shlex.split(text)
    except ValueError as error:
        raise click.UsageError(f"cannot parse --exec {text!r}: {error}") from None
    if not argv or shutil.which(argv[0]) is None:
        raise click.UsageError(f"--exec {text!r}: command not found")
    return argv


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
