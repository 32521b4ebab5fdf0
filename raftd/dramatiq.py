"""A broker for Dramatiq.

    dramatiq.set_broker(RaftdBroker("raftd://a,b,c:11301"))

A queue is a tube, and a message is a job. Delayed messages wait in the queue, not in a worker.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

from dramatiq import Broker, Consumer, Message, MessageProxy, Middleware
from dramatiq.errors import (
    ConnectionClosed,
    DecodeError,
    DramatiqError,
    QueueJoinTimeout,
    QueueNotFound,
)

from raftd.client import Client, Job
from raftd.client.brokers import (
    MAX_PREFETCH,
    TASK_TTR_S,
    acquire_client,
    release_client,
    to_priority,
)
from raftd.client.errors import CONNECTION_ERRORS

_JOIN_INTERVAL_S = 0.05


@contextmanager
def _convert_errors() -> Iterator[None]:
    """Convert connection errors to ConnectionClosed, so that Dramatiq retries."""
    try:
        yield
    except CONNECTION_ERRORS as error:
        raise ConnectionClosed(str(error)) from error


class RaftdBroker(Broker):
    """A broker for the cluster at `url`, or at `$RAFTD_URL`.

    Messages with a higher `broker_priority` (0 to 65) run first.
    """

    def __init__(
        self, url: str | None = None, *, middleware: list[Middleware] | None = None
    ) -> None:
        super().__init__(middleware)
        self.url = url
        self.queues: set[str] = set()
        self._worker_threads = MAX_PREFETCH

    def emit_before(self, signal: str, *arguments: Any, **options: Any) -> None:
        if signal == "worker_boot":
            self._worker_threads = min(arguments[0].worker_threads, MAX_PREFETCH)
        super().emit_before(signal, *arguments, **options)

    @property
    def client(self) -> Client:
        return Client.shared(self.url)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues.add(queue_name)
            self.emit_after("declare_queue", queue_name)

    def get_declared_queues(self) -> set[str]:
        return self.queues.copy()

    def _check(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            raise QueueNotFound(queue_name)

    def enqueue(self, message: Message, *, delay: int | None = None) -> Message:
        """Put a message, which becomes ready after `delay` milliseconds."""
        self.emit_before("enqueue", message, delay)
        with _convert_errors():
            self.client.put(
                message.queue_name,
                message.encode(),
                delay=(delay or 0) / 1000,
                ttr=TASK_TTR_S,
                priority=to_priority(message.options.get("broker_priority")),
                key=str(uuid4()),
            )
        self.emit_after("enqueue", message, delay)
        return message

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> Consumer:
        return _Consumer(self, queue_name, prefetch, timeout / 1000)

    def flush(self, queue_name: str) -> None:
        """Delete the ready and delayed messages in a queue."""
        self._check(queue_name)
        with _convert_errors():
            self.client.clear(queue_name, "delayed")
            self.client.clear(queue_name, "ready")

    def flush_all(self) -> None:
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None, fail_fast: bool = False) -> None:
        """Wait until a queue has no ready, delayed or reserved messages.

        Raises QueueJoinTimeout after `timeout` milliseconds. With `fail_fast` (as in StubBroker),
        raises DramatiqError if the drained queue contains a permanently failed message.
        """
        self._check(queue_name)
        until_s = None if timeout is None else time.monotonic() + timeout / 1000
        while True:
            with _convert_errors():
                stats = self.client.stats(queue_name)
            if stats is None or not stats.ready + stats.delayed + stats.reserved:
                break
            if until_s is not None and time.monotonic() >= until_s:
                raise QueueJoinTimeout(queue_name)
            time.sleep(_JOIN_INTERVAL_S)
        with _convert_errors():
            if fail_fast and (job := self.client.peek_next(queue_name, "buried")):
                raise DramatiqError(f"job {job.id} failed: {job.error}")


class _Message(MessageProxy):
    """A message and its reserved job."""

    def __init__(self, job: Job) -> None:
        super().__init__(Message.decode(job.body))
        self.job = job
        self.error: BaseException | str = ""

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.error = f"{type(exception).__name__}: {exception}"


class _Consumer(Consumer):
    """A subscription to the messages in a queue."""

    def __init__(self, broker: RaftdBroker, queue: str, prefetch: int, timeout_s: float) -> None:
        self._logger = broker.logger
        self._timeout_s = timeout_s
        self._client = acquire_client(broker.url, self)
        self._jobs = self._client.jobs(queue, prefetch=min(prefetch, MAX_PREFETCH))
        actors = [actor for actor in list(broker.actors.values()) if actor.queue_name == queue]
        if len({actor.priority for actor in actors}) == 1:  # the worker starts messages in order
            self._jobs.set_concurrency(broker._worker_threads)

    def __next__(self) -> _Message | None:
        with _convert_errors():
            try:
                job = self._jobs.get(self._timeout_s)
                return _Message(job)
            except TimeoutError:
                return None
            except DecodeError as error:
                self._logger.error("buried job %d: not a Dramatiq message", job.id)
                job.bury(error)
                return None

    def ack(self, message: _Message) -> None:
        message.job.delete(wait=False)

    def nack(self, message: _Message) -> None:
        """Bury a message that has failed permanently. Ignore messages from other sources."""
        if isinstance(message, _Message):
            message.job.bury(message.error, wait=False)

    def requeue(self, messages: Iterable[_Message]) -> None:
        for message in messages:
            message.job.release(wait=False)

    def close(self) -> None:
        self._jobs.stop()
        release_client(self)
        with _convert_errors():
            self._client.flush()  # a worker process exits without closing its clients
