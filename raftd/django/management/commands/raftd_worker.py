"""`manage.py raftd_worker`: `raftd work` for the queues of a backend."""

from __future__ import annotations

import logging
from argparse import ArgumentParser
from typing import Any

import click
from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.utils.log import RequireDebugTrue

from raftd.cli.queue.work import IS_EMBEDDED, work
from raftd.cli.support.diagnostics import handle_errors
from raftd.client.url import url_or_default
from raftd.django.api import signals, task_backends
from raftd.django.backend import RaftdBackend
from raftd.work.tracebacks import sanitize_traceback

_HANDLER = "raftd.django.worker:run_task_like_request"
#: The options that are passed on to `raftd work`. The backend determines the tubes and the cluster,
#: and Django logs tracebacks itself.
_WORK_OPTIONS = {
    option.opts[0]: option
    for option in work.params
    if isinstance(option, click.Option)
    and option.name not in ("command", "tubes", "url", "config", "traceback")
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
        for option in _WORK_OPTIONS.values():
            default = (
                f"  [default: {option.default:g}]" if type(option.default) in (int, float) else ""
            )
            parser.add_argument(
                *option.opts,
                dest=option.name,
                action="store_true" if option.is_flag else "store",
                help=f"{option.help}{default}",
            )

    def handle(self, *args: str, **options: Any) -> None:
        backend = _find_backend(options["backend"])
        arguments = [f"--url={url_or_default(backend.url)}"]
        arguments += [f"{name}={_HANDLER}" for name in _find_queues(backend, options["queue"])]
        for flag, option in _WORK_OPTIONS.items():
            if (value := options[option.name or ""]) is not None and value is not False:
                arguments.append(flag if option.is_flag else f"{flag}={value}")
        _prepare_logging()
        _close_connections()
        try:
            with handle_errors(), work.make_context("raftd_worker", arguments) as context:
                context.meta[IS_EMBEDDED] = self._is_embedded
                work.invoke(context)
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
