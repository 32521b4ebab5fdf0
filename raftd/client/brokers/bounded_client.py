"""A view of a shared client with a timeout of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from raftd.client.blocking import Client
from raftd.client.brokers.follow_ups import current_attempt
from raftd.client.brokers.support import celery_worker_started
from raftd.client.calls.base import Call, T
from raftd.schema import operations


class BoundedClient(Client):
    """The requests of `client`, each limited to `timeout_s`, or to the client's timeout if None.

    A cluster that does not support headers receives jobs without them. Use `client` itself for
    subscriptions, and to close the connection.
    """

    def __init__(self, client: Client, timeout_s: float | None) -> None:
        self.core = client.core
        self._client = client
        self._limit_s = timeout_s
        self._lock = client._lock  # the default of the class would take precedence

    def __getattr__(self, name: str) -> Any:
        """Share the rest of the client's state."""
        return getattr(self._client, name)

    def _queue_call(self, call: Call[Any], done: Callable[[Any], None]) -> None:
        self._client._queue_call(self._bound(call), done)

    def _flush(self) -> None:
        self._client._flush()

    def _call(self, call: Call[T]) -> T:
        return self._client._call(self._bound(call))

    def _bound(self, call: Call[T]) -> Call[T]:
        changes: dict[str, Any] = {"is_checked": True}
        if self._limit_s is not None and call.wait_s is not None:
            changes["wait_s"] = call.wait_s + self._limit_s - self._client._timeout_s
        put = call.fallback or call.operation
        if isinstance(put, operations.Put) and put.headers:
            changes["fallback"] = replace(put, headers=())
        return replace(call, **changes)


def bound_outside_worker(client: Client, timeout_s: float | None) -> Client:
    """Apply a timeout in a program that sends tasks. A worker gains nothing from failing early."""
    is_worker = celery_worker_started.is_set() or current_attempt.get() is not None
    return BoundedClient(client, None if is_worker else timeout_s)
