"""`raftd work`: a worker that runs a function or a command for each job."""

from typing import Any

import click
from msgspec.structs import replace

from raftd.cli.support.argument_types import is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.work.startup.flags import worker_flags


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
    help="Tube for --exec or for the function without TUBE=. For applications, the tube of a task, "
    "or a pattern such as 'shop.mail.*'. Can be repeated.",
)
@click.option(
    "--lifespan",
    metavar="MODULE:NAME",
    help="Context manager that each process enters before its first job, and leaves after its "
    "last. It can be asynchronous.",
)
@worker_flags
@click.option("--traceback", is_flag=True, help="Log the traceback of each failed job.")
@cluster_options(None)
def work(
    function: tuple[str, ...],
    command: str | None,
    tubes: tuple[str, ...],
    lifespan: str | None,
    traceback: bool,
    cluster: ClusterClient,
    processes: int,
    **flags: Any,
) -> None:
    """Reserve jobs, and call a Python function or run a command for each job.

    The current directory is searched for MODULE first. To serve several tubes, give each function
    its tube, as in `raftd work mail=tasks:send images=tasks:resize`. To run typed tasks, name their
    applications, as in `raftd work shop:app billing:app`.

    A job is deleted when the function returns, and the return value is its result. To retry the job
    after a backoff, raise any exception. To give up, raise raftd.work.DeadLetter. With --exec, a
    job is deleted if the command exits with status 0. See `raftd docs workers`.

    After SIGTERM or Ctrl-C, the worker stops reserving jobs, and running jobs have --grace seconds
    to finish. After this time, or after a second signal, unfinished jobs are released without
    counting a failed attempt.

    On Linux, jobs run in child processes. A child process is replaced if it crashes, freezes,
    receives SIGTERM, or reaches --max-jobs or --max-memory.

    Exit with status 0 if no job was interrupted, 1 if jobs were interrupted after --grace, 3 if a
    lifespan has failed, 75 if stuck functions require the restart of a worker without child
    processes, or 128 plus the signal number after a second signal.
    """
    from raftd.work.startup.launch import launch, make_options

    if not function and command is None:
        raise click.UsageError("specify either MODULE:FUNCTION or --exec COMMAND")
    if function and command is not None:
        raise click.UsageError("MODULE:FUNCTION and --exec cannot be combined")
    names = _assign_functions(function, tubes) if function else {}
    tubes = tuple(names) or tubes
    options = make_options(tubes, has_command=command is not None, **flags)
    cluster.find_credentials()  # report unreadable credentials before any worker starts
    # The client reads $RAFTD_URL later, because importing the worker's module may set it.
    url = cluster.url if is_specified("url") or is_specified("config") else None
    options = replace(options, url=url, log_tracebacks=traceback, lifespan=lifespan)
    launch(options, names, command, processes)


def _assign_functions(arguments: tuple[str, ...], tubes: tuple[str, ...]) -> dict[str, list[str]]:
    """Return the names of the objects for each tube. `tubes` are the values of --tube."""
    names: dict[str, list[str]] = {}
    for argument in arguments:
        tube, equals, name = argument.rpartition("=")
        for assigned in [tube] if equals else dict.fromkeys(tubes):
            names.setdefault(assigned, []).append(name)
    if is_specified("tubes") and all("=" in argument for argument in arguments):
        raise click.UsageError("--tube requires a MODULE:FUNCTION without TUBE=")
    return names
