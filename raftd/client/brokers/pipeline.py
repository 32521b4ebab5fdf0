"""The sending of a chord's header, whose messages do not wait for each other's commits.

The sender of a chord needs only to know that all members are stored, or that one is not. Celery
calls the result backend when the header begins and when only its last member is left. In between,
the channel passes the members to a `Pipeline`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Any, NamedTuple

from raftd.client import Client
from raftd.client.brokers.batches import BATCH_SIZE
from raftd.client.brokers.follow_ups import (
    current_attempt,
    mark_broker_puts,
    record_errors,
    rule_out_postponing,
)
from raftd.client.calls import puts as put_calls
from raftd.client.calls.base import Call
from raftd.client.calls.tracing import trace_put
from raftd.client.errors import RaftdError


class _PendingPut(NamedTuple):
    call: Call[int]
    #: Contains the reply when it has arrived.
    reply: SimpleQueue[object]
    #: Repeats the put with the same idempotency key, and waits for it.
    repeat: Callable[[], int | None]


class Pipeline:
    """The tasks `task_ids` of a header, and the puts whose replies have not been checked."""

    def __init__(self, group_id: str, task_ids: Iterable[str]) -> None:
        self.group_id = group_id
        self._unsent = set(task_ids)
        self._pending: deque[_PendingPut] = deque()
        self._attempt = current_attempt.get()
        #: Whether the check of the first pending put has raised an exception.
        self.has_failed = False

    def expects(self, headers: dict[str, Any]) -> bool:
        """Return whether the message with these headers is an unsent member."""
        return headers.get("group") == self.group_id and headers.get("id") in self._unsent

    def publish(
        self,
        client: Client,
        task_id: str,
        tube: str,
        body: bytes,
        repeat: Callable[[], int | None],
        **options: Any,
    ) -> None:
        """Start a put, which `repeat` repeats if it fails. Raises the error of an earlier put."""
        self.check(BATCH_SIZE - 1)
        with record_errors(), mark_broker_puts():
            call = trace_put(put_calls.put_one(tube, body, put_calls.PutOptions(**options)))
        put = _PendingPut(call, client._new_queue(), repeat)
        with client._lock:
            client._start_call(call, put.reply.put)
        self._pending.append(put)
        rule_out_postponing()
        self._unsent.remove(task_id)

    def check(self, max_pending: int) -> None:
        """Check the replies that have arrived, and wait until at most `max_pending` are left.

        A put that has failed is repeated like any other publish, which can raise its error. It then
        stays pending, because kombu may try the current message again.
        """
        while self._pending and (len(self._pending) > max_pending or self._has_reply):
            call, reply, repeat = self._pending[0]
            is_first_check, self.has_failed = not self.has_failed, True
            id = None
            if is_first_check:
                with record_errors(), suppress(RaftdError):
                    id = call.parse(reply.get())
            if id is None:
                repeat()
            self.has_failed = False
            self._pending.popleft()

    @property
    def _has_reply(self) -> bool:
        return self.has_failed or not self._pending[0].reply.empty()


_current: ContextVar[Pipeline | None] = ContextVar("raftd_pipeline", default=None)


def find_pipeline() -> Pipeline | None:
    """Return the open pipeline of this thread. An exception can leave one from an earlier task."""
    pipeline = _current.get()
    return pipeline if pipeline and pipeline._attempt is current_attempt.get() else None


def open_pipeline(group_id: str, task_ids: Iterable[str]) -> None:
    """Start the pipeline of a header. That of an enclosing header ends first."""
    if (previous := find_pipeline()) is not None and not previous.has_failed:
        close_pipeline(previous.group_id)
    _current.set(Pipeline(group_id, task_ids))


def close_pipeline(group_id: str) -> None:
    """Wait until the members that have been sent are stored. Raises the error of a put."""
    if (pipeline := find_pipeline()) is not None and pipeline.group_id == group_id:
        _current.set(None)
        pipeline.check(0)
