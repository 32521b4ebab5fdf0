"""Check a worker's options, load its functions, and run it. Invalid values raise UsageError."""

import asyncio
import inspect
import logging
import os
import queue
import shlex
import shutil
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import cycle
from math import inf
from typing import NoReturn

import click
from msgspec.structs import replace

from raftd.client import Client, internal
from raftd.client.calls.jobs import check_subscription
from raftd.client.core.connection import check_name
from raftd.client.errors import RaftdError, Refused, Unreachable, describe_error
from raftd.common.errors import CommandRefused, describe_linux_requirement
from raftd.common.reporting import printable
from raftd.common.system import IS_LINUX
from raftd.common.terminal.diagnostics import handle_errors
from raftd.protocol.connection.url import url_or_default
from raftd.protocol.connection.url_parameters import resolve_files
from raftd.work.control import start_daemon
from raftd.work.heartbeat import Heartbeat
from raftd.work.integrations.django_support import manage_connections
from raftd.work.integrations.health import HealthServer
from raftd.work.options import (
    EXIT_TIMEOUT_S,
    LOGGERS,
    REPORT_TIMEOUT_S,
    WorkOptions,
    exit_later,
    exit_now,
    is_async,
    log,
)
from raftd.work.reserving.burst import CONNECT_TIMEOUT_S
from raftd.work.startup.application import WorkerApplication
from raftd.work.startup.lifespans import LIFESPAN_STATUS, Lifespan, Lifespans
from raftd.work.startup.loading import Assignments, is_pattern, load_lifespan, load_program
from raftd.work.tracebacks import sanitize_traceback
lazy from raftd.work.child_process import ChildProcess
lazy from raftd.work.worker import JobWorker

#: Seconds allowed for exit handlers if a stuck function can prevent a normal exit.
_STUCK_EXIT_TIMEOUT_S = 3.0
#: Seconds after which a starting worker logs that it cannot connect.
_QUIET_CONNECT_S = 2.0
#: Seconds between the checks that the options of the running tasks are still in force.
_CHECK_INTERVAL_S = 30.0


def make_options(
    tubes: tuple[str, ...],
    *,
    has_command: bool,
    concurrency: int,
    prefetch: int | None,
    max_jobs: int | None,
    max_memory: int | None,
    retry_delay: float | None,
    grace: float,
    stop_timeout: float,
    burst: bool,
    name: str | None,
    health_port: int | None,
) -> WorkOptions:
    """Return the options for the values of `flags.py`, with the default URL and no tracebacks."""
    max_reserved = prefetch or concurrency
    if max_reserved < concurrency:
        raise click.UsageError(
            f"invalid --prefetch {max_reserved}: must be at least the value of --concurrency "
            f"({concurrency})"
        )
    try:
        names = [tube for tube in tubes if has_command or not is_pattern(tube)]
        check_subscription(names or ["default"], max_reserved)
        check_name(name or "")
    except (Refused, ValueError) as error:
        raise click.UsageError(str(error)) from None
    return WorkOptions(
        url=None,
        tubes=tubes,
        retry_delay_s=retry_delay,
        concurrency=concurrency,
        prefetch=max_reserved,
        adapts_prefetch=prefetch is None and not has_command,
        grace_s=grace,
        log_tracebacks=False,
        stop_timeout_s=stop_timeout,
        is_burst=burst,
        name=name or "",
        max_jobs=max_jobs,
        max_memory_mib=max_memory,
        health_port=health_port,
    )


def launch(
    options: WorkOptions,
    names: Assignments,
    command: str | None,
    processes: int,
    is_embedded: bool = False,
) -> NoReturn:
    """Run `command`, or the MODULE:NAME in `names` for each tube, and raise SystemExit.

    With `is_embedded`, another program has started the worker and must not be forked, unless an
    option requires that.
    """

    def run_child(child: ChildProcess) -> int:
        suffix = f":{os.getpid()}" if options.name and processes > 1 else ""
        # A child process does not return to `main`, so it must report its own errors.
        with handle_errors():
            try:
                return _run(replace(options, name=options.name + suffix), names, command, child)
            except click.UsageError as error:
                error.show()
                return error.exit_code

    _open_closed_streams()
    needs_supervisor = _needs_supervisor(processes, options, is_embedded)
    health = HealthServer(options.health_port) if options.health_port else None
    if not needs_supervisor:
        raise SystemExit(_run(options, names, command, None, health))
    from raftd.work.reserving.postponed_jobs import create_journal
    from raftd.work.supervisor import Processes

    if options.is_burst:
        options = replace(options, burst_journal=create_journal())
    raise SystemExit(Processes(processes, run_child, options, health).run())


def _open_closed_streams() -> None:
    """Open closed standard streams as the null device, before sockets take their descriptors."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            stream = open(os.devnull, "r+", errors="replace")  # noqa: SIM115 - it stays open
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)


def _needs_supervisor(processes: int, options: WorkOptions, is_embedded: bool) -> bool:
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
    return IS_LINUX and not is_embedded


def _run(
    options: WorkOptions,
    names: Assignments,
    command: str | None,
    child: ChildProcess | None,
    health: HealthServer | None = None,
) -> int:
    argv = _parse_command(command) if command is not None else []
    if child is not None and names:
        child.guard_subprocesses()
    _keep_loggers_enabled()
    url = url_or_default(options.url)
    resolved_url = resolve_files(url)  # an import can change the working directory
    program = load_program(names)
    functions = program.functions
    applications = [item for item, is_selected in program.applications.items() if is_selected]
    lifespan = load_lifespan(options.lifespan) if options.lifespan else None
    if options.url is None and applications and applications[0].url:
        options = replace(options, url=applications[0].url)
    elif url_or_default(options.url) == url:  # an import can also set $RAFTD_URL
        options = replace(options, url=resolved_url)
    if (patcher := sys.modules.get("eventlet.patcher")) and patcher.is_monkey_patched("thread"):
        # Unlike gevent, eventlet leaves this class, whose waits would block all green threads.
        queue.SimpleQueue = queue._PySimpleQueue  # type: ignore[attr-defined, misc]
    heartbeat = child.heartbeat if child is not None else Heartbeat(options)
    options = replace(options, tubes=tuple(functions or dict.fromkeys(options.tubes)))
    # The log handlers and filters of an asynchronous application can rely on its event loop.
    logs_in_loop = not argv and all(map(is_async, functions.values())) and _is_log_configured()
    _set_up_log()  # after the import, whose own configuration takes precedence
    # Import these modules after the functions, which can apply the patches of gevent.
    from raftd.work.commands.runner import CommandRunner
    from raftd.work.runners.tasks import run_loop

    for application in program.applications:
        application.url = options.url  # the puts of its tasks must reach the same cluster
    if argv:
        functions = dict.fromkeys(options.tubes, CommandRunner(argv))
    heartbeat.imports_ended()
    with _serve_probes(health, heartbeat), closing(asyncio.Runner()) as runner:
        loop = runner.get_loop() if any(map(is_async, functions.values())) else None
        with _open_lifespans(runner, lifespan, applications) as lifespans:
            # A version that cannot start must change nothing, and a replacement would undo the
            # changes that a newer worker or an operator has made.
            if applications and not heartbeat.is_replacement:
                _prepare_cluster(applications, options, heartbeat)
            loop = runner.get_loop() if lifespans.needs_loop else loop
            (child or heartbeat).functions_loaded()
            worker = JobWorker(
                options, functions, heartbeat, loop, logs_in_loop, manage_connections
            )
            if applications:
                start_daemon(partial(_check_cluster, applications, worker.client), "declarations")
            control = partial(_control, worker, child, lifespans)
            status = run_loop(loop, control) if loop else control()
        if status:  # a normal exit waits for thread pools, and for tasks that ignore a cancellation
            exit_now(status)
    return status


def _control(worker: JobWorker, child: ChildProcess | None, lifespans: Lifespans) -> int:
    """Run the worker, and limit the time for the rest of the exit. Return the exit status."""
    if child is not None:
        start_daemon(partial(child.send_heartbeats, worker.client))
    status = worker.run(until=lambda: lifespans.is_cancelled)
    if status and (worker.has_running_calls or not lifespans.is_used):
        exit_now(status)  # a function must not keep running after its job has been released
    if worker.has_stuck_calls:
        exit_later(_STUCK_EXIT_TIMEOUT_S, status)
    elif child is not None or lifespans.is_used:
        if child is not None and not status:
            child.spare_subprocesses()  # no attempt is unfinished
        exit_later(EXIT_TIMEOUT_S, status)
    return status


@contextmanager
def _serve_probes(health: HealthServer | None, heartbeat: Heartbeat) -> Iterator[None]:
    """Serve the health port of a worker without a supervisor. No thread may precede the import."""
    has_ended = threading.Event()

    def serve(server: HealthServer) -> None:
        with closing(server):
            server.serve(lambda: heartbeat.unready_reason, has_ended.is_set, inf)

    if health is not None:
        start_daemon(partial(serve, health), "health")
    try:
        yield
    finally:
        has_ended.set()


def _prepare_cluster(
    applications: list[WorkerApplication], options: WorkOptions, heartbeat: Heartbeat
) -> None:
    """Like the worker itself, this waits for the end of an outage, except in a burst."""
    timeout_s = CONNECT_TIMEOUT_S if options.is_burst else REPORT_TIMEOUT_S
    with Client(options.url, timeout=timeout_s) as client, heartbeat.waiting_for_cluster():
        try:
            client.connect(_QUIET_CONNECT_S)
        except Unreachable:
            log.warning("no node is reachable; retrying: %s", client.last_error)
        for application in applications:
            application.prepare_cluster(client)


def _check_cluster(applications: list[WorkerApplication], worker: Client) -> None:
    """Keep the configuration of the running code in force, until the worker ends."""
    for application in cycle(applications):
        time.sleep(_CHECK_INTERVAL_S / len(applications))
        if internal.is_closed(worker):
            return
        try:
            application.check_cluster(worker)
        except Refused as error:
            log.warning("cannot restore the options of the tasks: %s", error)
        except RaftdError:
            continue  # the worker reports an outage itself


@contextmanager
def _open_lifespans(
    runner: asyncio.Runner, lifespan: Lifespan[object] | None, applications: list[WorkerApplication]
) -> Iterator[Lifespans]:
    """Enter the lifespans, and leave them after the block. If that fails, exit."""
    lifespans = Lifespans(runner)
    try:
        with _exit_on_error("the lifespan has failed to start, so no job was reserved"):
            if lifespan is not None:
                lifespans.enter(lifespan)
            for application in applications:
                application.enter_lifespan(lifespans)
        yield lifespans
    finally:
        with _exit_on_error("the lifespan has failed"):
            lifespans.close()


@contextmanager
def _exit_on_error(event: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        log.error("%s: %s", event, printable(describe_error(error)), exc_info=error)
        raise SystemExit(LIFESPAN_STATUS) from None


def _is_log_configured() -> bool:
    return any(logger.hasHandlers() or logger.filters for logger in map(logging.getLogger, LOGGERS))


def _set_up_log() -> None:
    """Log to standard error, unless the application has configured the root logger."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s[%(process)d]: %(message)s")
    for logger in map(logging.getLogger, LOGGERS):
        logger.addFilter(sanitize_traceback)


def _keep_loggers_enabled() -> None:
    """Let only the application itself disable the worker's loggers.

    By default, `dictConfig` and `fileConfig` disable each logger that they do not name, and a
    function can call them at any time. Django has called `dictConfig` already.
    """
    members = {"disabled": property(lambda self: vars(self)["disabled"], _set_disabled)}
    for logger in map(logging.getLogger, LOGGERS):
        logger.__class__ = type(type(logger).__name__, (type(logger),), members)
        logger.disabled = False


def _set_disabled(logger: logging.Logger, value: bool) -> None:
    caller = (frame := inspect.currentframe()) and frame.f_back
    if not (value and caller and caller.f_globals.get("__name__") == "logging.config"):
        vars(logger)["disabled"] = value


def _parse_command(text: str) -> list[str]:
    try:
        argv = shlex.split(text)
    except ValueError as error:
        raise click.UsageError(f"cannot parse --exec {text!r}: {error}") from None
    if not argv or shutil.which(argv[0]) is None:
        raise click.UsageError(f"--exec {text!r}: command not found")
    return argv
