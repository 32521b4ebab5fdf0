"""The sending of many messages that do not wait for each other's commits.

The sender of a group needs only to know that all members are stored, or that one is not. A batch
therefore starts each put at once, and checks the reply later. It holds no message back, so the
tasks of a slow generator run while it produces the next ones.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from queue import SimpleQueue
from typing import NamedTuple

from raftd.client import Client, internal
from raftd.client.brokers.batches import BATCH_SIZE
from raftd.client.brokers.follow_ups import mark_broker_puts, record_errors, rule_out_postponing
from raftd.client.calls.base import Call
from raftd.client.errors import RaftdError, Refused


class _PendingPut:
    """A put that has been started. `repeat` sends it again with the same key, and waits for it."""

    def __init__(self, client: Client, call: Call[int], repeat: Callable[[], object]) -> None:
        self._client, self._call, self.repeat = client, call, repeat
        self._replied: SimpleQueue[None] = internal.create_queue(client)
        #: The reply, or the client's error. None until it has arrived.
        self.reply: object = None
        self._outcome: int | RaftdError | None = None
        internal.submit_all(client, [(call, self._reply_received)], may_collect=True)

    def _reply_received(self, reply: object) -> None:
        self.reply = reply
        self._replied.put(None)

    def wait(self) -> int | RaftdError:
        """Return the id of the job, or the error. A signal handler can interrupt and call this."""
        if self.reply is None:
            internal.submit_all(self._client, [])  # sends the puts that have collected
            self._replied.put(self._replied.get())
        if self._outcome is None:
            self._outcome = self._call.to_outcome(self.reply)
        return self._outcome

    def abandon(self) -> None:
        if self.reply is None:
            self._call.interrupted()
        if self.reply is None or not isinstance(self.wait(), Refused):
            rule_out_postponing()


class PutBatch:
    """The unconfirmed puts of one thread, of which at most `max_size` are in flight."""

    def __init__(self, max_size: int = BATCH_SIZE) -> None:
        self._max_size = min(max_size, BATCH_SIZE)
        self._pending: deque[_PendingPut] = deque()
        self._pid = os.getpid()
        #: Whether `add` also flushes the batch.
        self.flushes_each_put = False

    def add(
        self, client: Client, build: Callable[[], Call[int]], repeat: Callable[[], object]
    ) -> None:
        """Start the put that `build` returns. Raises the error of an earlier put."""
        self._wait(self._max_size - 1)
        with record_errors(), mark_broker_puts():
            self._pending.append(_PendingPut(client, build(), repeat))
        if self.flushes_each_put:
            self.flush()

    def flush(self) -> None:
        """Wait until all puts are stored. Raises the error of a put."""
        self._wait(0)

    def close(self) -> None:
        """Stop waiting for the remaining puts. They can still be stored."""
        while self._pending:
            self._pending.popleft().abandon()

    def _wait(self, max_pending: int) -> None:
        """Check the replies that have arrived, and wait until at most `max_pending` puts are left.

        A put that has failed is repeated like any other publish, which can raise its error. It then
        stays pending, so a caller that catches the error cannot flush the batch without it.
        """
        pending = self._pending
        if self._pid != os.getpid():  # only the parent process receives these replies
            self._pid = os.getpid()
            pending.clear()
        while pending and (len(pending) > max_pending or pending[0].reply is not None):
            put = pending[0]
            with record_errors():
                outcome = put.wait()
            if isinstance(outcome, RaftdError):
                try:
                    put.repeat()
                except Refused as error:  # the message refers only to this put
                    error.add_note("Other tasks of the same group or batch may have been stored.")
                    raise
            else:
                rule_out_postponing()
            with suppress(ValueError):  # a signal handler has sent a message, and removed the put
                pending.remove(put)


class _Scope(NamedTuple):
    batch: PutBatch
    is_paused: bool
    #: The thread that uses the batch. Other threads can receive a copy of its context.
    thread: int


_scope: ContextVar[_Scope | None] = ContextVar("raftd_batch", default=None)


def _find_scope() -> _Scope | None:
    scope = _scope.get()
    return scope if scope and scope.thread == threading.get_ident() else None


@contextmanager
def use_batch(batch: PutBatch, *, is_paused: bool = False) -> Iterator[None]:
    """Add the messages of the block to a batch. With `is_paused`, each waits for its own commit."""
    previous = _scope.set(_Scope(batch, is_paused, threading.get_ident()))
    try:
        yield
    finally:
        _scope.reset(previous)


@contextmanager
def batch_puts() -> Iterator[PutBatch]:
    """Add the messages of the block to a new batch, and then wait until all are stored."""
    with closing(PutBatch()) as batch, use_batch(batch):
        yield batch
        batch.flush()


def find_batch() -> PutBatch | None:
    """Return the batch for a message that this thread sends."""
    scope = _find_scope()
    return scope.batch if scope and not scope.is_paused else None


def flush_batch() -> None:
    """Flush this thread's batch, even if it is paused, before a step that depends on its tasks."""
    if scope := _find_scope():
        scope.batch.flush()
