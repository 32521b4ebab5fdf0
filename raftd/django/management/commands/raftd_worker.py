"""`manage.py raftd_worker`: `raftd work` for the queues of a backend."""

import logging
from argparse import ArgumentParser
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.utils.log import RequireDebugTrue
from msgspec.structs import replace

from raftd.common.errors import ConfigError
from raftd.common.terminal.diagnostics import handle_errors
from raftd.django.api import signals, task_backends
from raftd.django.backend import RaftdBackend
from raftd.protocol.connection.credentials import parse_credentials
from raftd.protocol.connection.tls import parse_tls_files
from raftd.protocol.connection.url import parse_addresses, replace_default_hosts, url_or_default
from raftd.work.startup.flags import worker_flags
from raftd.work.startup.launch import launch, make_options
from raftd.work.tracebacks import sanitize_traceback

_HANDLER = "raftd.django.worker:run_task_like_request"


@click.command()
@worker_flags
def _parser(**flags: object) -> None:
    """Declare the options, so that click converts and checks their values as for `raftd work`."""


#: The options by their keys in the arguments of `handle`, which `call_command` also accepts.
_WORK_OPTIONS = {
    option.opts[0].removeprefix("--").replace("-", "_"): option
    for option in _parser.params
    if isinstance(option, click.Option)
}


class Command(BaseCommand):
    help = "Run tasks until the worker receives SIGTERM or Ctrl-C. See `raftd docs django`."
    #: Whether a program, such as a test, runs the command with `call_command`.
    _is_embedded = True

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_embedded = False
        super().run_from_argv(argv)

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="Name of the backend in TASKS.")
        parser.add_argument(
            "--queue",
            action="append",
            help="Queue to serve. Can be repeated.  [default: all QUEUES of the backend]",
        )
        for destination, option in _WORK_OPTIONS.items():
            default = (
                f"  [default: {option.default:g}]" if type(option.default) in (int, float) else ""
            )
            parser.add_argument(
                *option.opts,
                dest=destination,
                action="store_true" if option.is_flag else "store",
                help=f"{option.help}{default}",
            )

    def handle(self, *args: str, **options: Any) -> None:
        backend = _find_backend(options["backend"])
        names = {queue: [_HANDLER] for queue in _find_queues(backend, options["queue"])}
        arguments = []
        for destination, option in _WORK_OPTIONS.items():
            if (value := options[destination]) is not None and value is not False:
                flag = option.opts[0]
                arguments.append(flag if option.is_flag else f"{flag}={value}")
        _prepare_logging()
        _close_connections()
        try:
            with handle_errors():
                flags = _parser.make_context("raftd_worker", arguments).params
                processes = flags.pop("processes")
                work_options = make_options(tuple(names), has_command=False, **flags)
                work_options = replace(work_options, url=_find_url(backend))
                launch(work_options, names, None, processes, self._is_embedded)
        except click.UsageError as error:
            raise CommandError(error.format_message(), returncode=error.exit_code) from None


def _find_backend(alias: str) -> RaftdBackend:
    backend = task_backends[alias] if alias in task_backends.settings else None
    if not isinstance(backend, RaftdBackend):
        raise CommandError(f"TASKS has no backend {alias!r} of the class raftd.django.RaftdBackend")
    return backend


def _find_queues(backend: RaftdBackend, names: list[str] | None) -> list[str]:
    queues = set(names or backend.queues)
    if not queues:
        raise CommandError(f"backend {backend.alias!r} lists no QUEUES; specify --queue")
    if backend.queues and (unknown := queues - backend.queues):
        raise CommandError(f"queue {min(unknown)!r} is not in the QUEUES of {backend.alias!r}")
    return sorted(queues)


def _find_url(backend: RaftdBackend) -> str:
    """Return the URL of the backend's cluster. Raises BadParameter or ConfigError."""
    url = url_or_default(backend.url)
    if "://" not in url and "?" not in url:
        url = replace_default_hosts(url)
    try:
        parse_addresses(url)
        parse_tls_files(url)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    try:
        parse_credentials(url)  # report unreadable credentials before any worker starts
    except ValueError as error:
        raise ConfigError(str(error)) from None
    return url


def _prepare_logging() -> None:
    signals.logger.addFilter(sanitize_traceback)
    logger = logging.getLogger("django")
    if logger.propagate and not logging.getLogger().handlers:
        # The worker adds a root handler, so with DEBUG, Django's console would repeat each message.
        for handler in list(logger.handlers):
            is_for_debug = any(isinstance(item, RequireDebugTrue) for item in handler.filters)
            if is_for_debug and type(handler) is logging.StreamHandler:
                logger.removeHandler(handler)


def _close_connections() -> None:
    """Close the database connections from startup, which forked workers must not share."""
    for connection in connections.all(initialized_only=True):
        connection.close()
        if hasattr(connection, "close_pool"):
            connection.close_pool()
