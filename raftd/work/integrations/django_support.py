"""The setup and the connections of Django, for functions that use it outside of a request.

This module imports Django only if the application uses it.
"""

import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

import click

from raftd.client.calls.attempts import current_attempt
from raftd.work.outcome import FunctionAttempt
from raftd.work.runners.interruption import JobInterrupted

_SETTINGS = "DJANGO_SETTINGS_MODULE"

#: The cache backends of each thread, by their aliases.
_caches: WeakKeyDictionary[threading.Thread, dict[str, object]] = WeakKeyDictionary()
#: The attempt that has begun the open transaction of a connection that jobs share.
_owners: WeakKeyDictionary[Any, FunctionAttempt] = WeakKeyDictionary()


def import_with_setup(name: str) -> ModuleType:
    """Import a module, and set Django up if the environment names its settings."""
    _set_up()
    try:
        module = import_module(name)
    except Exception as error:  # Django's classes exist only if the module has imported Django
        exceptions = sys.modules.get("django.core.exceptions")
        if exceptions is None or not (
            isinstance(error, exceptions.AppRegistryNotReady)
            or (isinstance(error, exceptions.ImproperlyConfigured) and not _is_configured())
        ):
            raise
        # A second import would lose the tasks that the first has declared in other modules.
        raise click.UsageError(
            f"cannot import {name!r}: it uses Django, but {_SETTINGS} is not set in the worker's "
            f"environment; set it as in your manage.py, such as {_SETTINGS}=mysite.settings"
        ) from None
    _set_up()  # the module can have set the variable
    return module


def _set_up() -> None:
    is_used = os.environ.get(_SETTINGS) and find_spec("django") is not None
    if is_used and not import_module("django.apps").apps.ready:
        import_module("django").setup()


def _is_configured() -> bool:
    """Return whether the application has loaded Django's settings."""
    if "django.conf" not in sys.modules:
        return False
    settings = getattr(sys.modules["django.conf"], "settings", None)  # None during its import
    return settings is not None and bool(settings.configured)


def manage_connections(is_only_thread: bool, is_shared: bool) -> AbstractContextManager[None]:
    """Return the block around a call that may use Django. This is a `CallHook`."""
    if not _is_configured():
        return nullcontext()
    _watch_asgiref()
    return _Connections(is_only_thread, is_shared)


@cache
def _watch_asgiref() -> None:
    """Manage the thread of `sync_to_async` too, which a function can reach with `asyncio.run`."""
    executor = import_module("asgiref.sync").SyncToAsync.single_thread_executor
    submit_unwatched = executor.submit

    def submit(function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Future[object]:
        connections = _Connections(is_only_thread=True, is_shared=True)

        def call() -> object:
            with connections:
                return function(*args, **kwargs)

        future: Future[object] = submit_unwatched(call)
        return future

    executor.submit = submit


class _Connections:
    """A block that has the caches of its thread, and then closes the connections that are unsafe.

    Django keeps a database connection in its thread, and replaces it only at the end of a request.
    A later job must not inherit one that is broken, or on which its queries would not commit.

    In a thread that `is_shared`, other running jobs can hold locks through the connection, so it is
    closed only if it no longer works, or if the job with its transaction has ended. One of several
    threads also returns its pooled connections, because the other threads would wait for them.
    """

    def __init__(self, is_only_thread: bool, is_shared: bool) -> None:
        self._is_only_thread = is_only_thread
        self._is_shared = is_shared
        self._attempt = current_attempt.get()

    def __enter__(self) -> None:
        _restore_caches()
        for connection in _list_connections():
            if (owner := _owners.get(connection)) and owner.has_ended:
                _discard(connection)
            elif connection.autocommit and not self._is_shared:  # a check would begin a transaction
                # A job would otherwise fail again in each thread whose connection has been dropped.
                connection.health_check_enabled, connection.health_check_done = True, False

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for connection in _list_connections():
            with suppress(Exception):  # Django discards the connection even if `close` fails
                if connection.connection is None:
                    continue
                if kind is JobInterrupted or not (connection.autocommit or self._is_shared):
                    _discard(connection)  # an interruption can leave a driver in any state
                    continue
                if connection.autocommit:
                    _owners.pop(connection, None)
                elif isinstance(self._attempt, FunctionAttempt):
                    _owners.setdefault(connection, self._attempt)
                is_broken = connection.errors_occurred and not (
                    self._is_shared and _is_healthy(connection)
                )
                if is_broken or (not self._is_only_thread and getattr(connection, "pool", None)):
                    connection.close()


def _discard(connection: Any) -> None:
    """Close a connection, which rolls its transaction back."""
    _owners.pop(connection, None)
    with suppress(Exception):  # Django discards the connection even if this fails
        connection.close()
    if connection.in_atomic_block:  # it would not reconnect before the end of the block
        del sys.modules["django.db"].connections[connection.alias]


def _list_connections() -> list[Any]:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    with suppress(Exception):  # invalid settings must fail the queries, not the worker
        return [] if connections is None else list(connections.all(initialized_only=True))
    return []


def _is_healthy(connection: Any) -> bool:
    if connection.in_atomic_block:  # the end of the block closes a broken connection
        return True
    with suppress(Exception), connection.cursor():  # SQLite's `is_usable` checks nothing
        connection.errors_occurred = not connection.is_usable()
    return not connection.errors_occurred


def _restore_caches() -> None:
    """Reuse the cache backends of this thread.

    Django keeps them in a context variable, so each job would otherwise open new connections.
    """
    if (caches := getattr(sys.modules.get("django.core.cache"), "caches", None)) is None:
        return
    if (backends := _caches.get(thread := threading.current_thread())) is None:
        backends = _caches[thread] = {}
        for alias in caches:
            with suppress(Exception):  # a job that uses this cache receives the error
                backends[alias] = caches.create_connection(alias)
    for alias, backend in backends.items():
        caches[alias] = backend
