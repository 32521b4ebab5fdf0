"""The durable queues and bindings that this process has declared.

A new session may belong to a cluster that was restored from a backup without them, so a publisher
declares them again. A program can declare on one connection and publish on another, so all
connections with the same URLs share their routes. A forked process inherits them.
"""

import os
from collections.abc import Iterable
from threading import Lock
from typing import NamedTuple
from weakref import WeakKeyDictionary

from raftd.client import Client
from raftd.client.internal import SessionKey

#: Maximum number of routes in a process, at about 1 KB each. The oldest exchange loses its first.
_MAX_ROUTES = 10_000


class Lifetime(NamedTuple):
    """A tube's lifetime: whether it is temporary, and the idle time after which it expires."""

    is_temporary: bool = False
    expires_s: float | None = None
    #: The session that declared the queue. A temporary queue may not outlive it.
    session: SessionKey | None = None


class Route(NamedTuple):
    """The tube of a queue, or of one of its bindings."""

    tube: str
    queue: str
    exchange_type: str
    lifetime: Lifetime
    #: The session in which each client last declared the tube.
    sessions: WeakKeyDictionary[Client, SessionKey | None]


#: The routes by URLs and exchange, and then by tube.
_tables: dict[tuple[frozenset[str], str], dict[str, Route]] = {}
#: A lock for each process id, because another thread may hold the parent's lock during a fork.
_locks: dict[int, Lock] = {}


def _find_lock() -> Lock:
    return _locks.setdefault(os.getpid(), Lock())


def _discard(key: tuple[frozenset[str], str], tube: str) -> None:
    del _tables[key][tube]
    if not _tables[key]:
        del _tables[key]


class Routes:
    """The routes of the connections to `urls`, which include the user's credentials."""

    def __init__(self, urls: Iterable[str]) -> None:
        self._urls = frozenset(urls)

    def add(
        self,
        exchange: str,
        queue: str,
        tube: str,
        lifetime: Lifetime,
        client: Client,
        exchange_type: str = "direct",
    ) -> None:
        """Record that `client` has declared `tube` in the session of `lifetime`."""
        route = Route(
            tube, queue, exchange_type, lifetime, WeakKeyDictionary({client: lifetime.session})
        )
        with _find_lock():
            _tables.setdefault((self._urls, exchange), {})[tube] = route
            if sum(map(len, _tables.values())) > _MAX_ROUTES:
                oldest = next(iter(_tables))
                _discard(oldest, next(iter(_tables[oldest])))

    def remove_binding(self, exchange: str, tube: str) -> None:
        with _find_lock():
            if tube in _tables.get((self._urls, exchange), ()):
                _discard((self._urls, exchange), tube)

    def remove_queue(self, queue: str) -> None:
        """Remove a queue and its bindings."""
        with _find_lock():
            for key in [key for key in _tables if key[0] == self._urls]:
                for route in list(_tables[key].values()):
                    if route.queue == queue:
                        _discard(key, route.tube)

    def find_exchange_type(self, exchange: str) -> str | None:
        """Return the type with which this process has bound a queue to an exchange, or None."""
        with _find_lock():
            routes = _tables.get((self._urls, exchange), {}).values()
            return next((route.exchange_type for route in routes), None)

    def find_outdated(self, exchange: str, client: Client, session: SessionKey) -> list[Route]:
        """Return the routes of an exchange that `client` has not declared in `session`."""
        routes = _tables.get((self._urls, exchange), {}).copy()
        return [route for route in routes.values() if route.sessions.get(client) != session]
