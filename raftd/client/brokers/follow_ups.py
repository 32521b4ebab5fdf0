"""Messages that a task publishes, such as its retry, its callbacks or the next step of its chain.

The frameworks acknowledge a task even if such a message was not stored. The brokers therefore track
each execution of a task as a `TaskAttempt`. Its publishes wait for the cluster, and if a publish
fails nevertheless, the broker keeps the task's job instead of deleting it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from random import SystemRandom
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftd.client import internal
from raftd.client.brokers.support import celery_worker_created, celery_worker_started
from raftd.client.calls import puts as put_calls
from raftd.client.calls.base import Call, T
from raftd.client.calls.puts import PutOptions
from raftd.client.calls.tracing import trace_put
from raftd.client.calls.workflows import ROOM_RETRY, ROOM_TIMEOUT_S
from raftd.client.drivers.base import Driver
from raftd.client.errors import (
    CONNECTION_ERRORS,
    NO_ROOM_ERRORS,
    Draining,
    KeyReused,
    NotFound,
    OverQuota,
    RaftdError,
    describe_error,
)
from raftd.schema import operations

if TYPE_CHECKING:
    from raftd.client import Client

log = logging.getLogger("raftd.client")


@dataclass
class TaskAttempt:
    """One execution of a task."""

    #: Whether running the task again would publish its messages again. If not, the task waits for
    #: room without a time limit.
    can_repeat: bool = True
    #: The reason why a message was not stored.
    error: BaseException | None = None
    #: The job of the task's retry, or 0.
    retry_id: int = 0
    #: Whether a lack of room postpones the task without a failure. Only the limit on its attempts
    #: stops a task that raises its own error, or that duplicates messages each time.
    can_postpone: bool = True
    has_stored_result: bool = False

    def waits_after(self, error: RaftdError) -> bool:
        """Return whether a request is repeated after `error`."""
        return is_temporary(error)

    def stops_waiting_for(self, error: RaftdError) -> bool:
        """Return whether the task runs again instead of waiting long for room.

        A task that has used its quota waits for it, because each attempt would use it up again.
        """
        if isinstance(error, OverQuota) and (self.has_stored_result or not self.can_postpone):
            return False
        return isinstance(error, NO_ROOM_ERRORS) and self.can_repeat


#: The attempt that is running in this thread or asyncio task.
current_attempt: ContextVar[TaskAttempt | None] = ContextVar("raftd_attempt", default=None)


def set_attempt(attempt: TaskAttempt | None, job_id: int = 0) -> None:
    """Start or end the attempt of this thread or asyncio task. Its puts are follow-ups."""
    current_attempt.set(attempt)
    put_calls.is_follow_up.set(None if attempt is None else True)
    put_calls.running_job.set(job_id)


@contextmanager
def mark_broker_puts() -> Iterator[None]:
    """Mark puts outside of a task as those of a producer, although their session may have jobs.

    A Celery worker is not a producer: outside of tasks, it stores failures and calls errbacks, and
    it cannot start without sending control messages.

    Follow-ups may overfill a tube. Otherwise, all workers of a full tube could wait for room in it.
    """
    marked = put_calls.is_follow_up.get()
    is_follow_up = celery_worker_created.is_set() if marked is None else marked
    previous = put_calls.may_overfill.set(is_follow_up)
    try:
        with put_calls.mark_puts(as_follow_ups=is_follow_up):
            yield
    finally:
        put_calls.may_overfill.reset(previous)


def choose_timeout(timeout_s: float | None) -> float | None:
    """Return `timeout_s` for a producer, and None in a worker, which gains nothing by failing."""
    is_worker = celery_worker_started.is_set() or current_attempt.get() is not None
    return None if is_worker else timeout_s


def is_temporary(error: BaseException) -> bool:
    """Return whether a task should run again after this publish error, rather than be buried."""
    return isinstance(error, (*NO_ROOM_ERRORS, *CONNECTION_ERRORS, Draining))


def report_unpublished(id: int, error: BaseException) -> str:
    """Log that the job `id` is kept because of a publish error. Return the text to store."""
    action = vars(error).get("raftd_action", "publish a message")
    text = f"could not {action}: {describe_error(error)}"
    log.error("job %d is not acknowledged: %r", id, text)
    return text


@contextmanager
def name_action(action: str) -> Iterator[None]:
    """Make `report_unpublished` attribute an error of the block to `action`, not to a publish."""
    try:
        yield
    except BaseException as error:  # includes the interruption of a task by its time limit
        vars(error)["raftd_action"] = action
        raise


def rule_out_postponing() -> None:
    """Record that the current attempt has stored a message, or has failed and sends its retry."""
    if (attempt := current_attempt.get()) is not None:
        attempt.can_postpone = False


def record_result() -> None:
    """Record that the current attempt has stored a result or a state."""
    if (attempt := current_attempt.get()) is not None:
        attempt.has_stored_result = True


@contextmanager
def record_errors() -> Iterator[None]:
    """Record an exception as a publish error of the current attempt, and raise it again."""
    try:
        yield
    except BaseException as error:  # includes the interruption of a task by its time limit
        if (attempt := current_attempt.get()) is not None:
            attempt.error = error
        raise


class _Backoff:
    """The delays between the tries of one publish."""

    def __init__(self, client: Driver) -> None:
        self._client = client
        self._failures = 0
        self._room_until_s = inf

    def wait_s(self, error: RaftdError) -> float:
        """Return the delay before the next try. Raises `error` if there is no next try."""
        attempt = current_attempt.get()
        if attempt is None or not attempt.waits_after(error) or internal.is_closed(self._client):
            raise error
        if attempt.stops_waiting_for(error):
            now_s = time.monotonic()
            self._room_until_s = min(self._room_until_s, now_s + ROOM_TIMEOUT_S)
            if now_s >= self._room_until_s:
                raise error
        if not self._failures:
            log.warning("a task is waiting to publish a message or result: %s", error)
        self._failures += 1
        return ROOM_RETRY.wait_s(self._failures, SystemRandom())


def persist(client: Driver, call: Callable[[], T]) -> T:
    """Return the result of an idempotent `call` that uses `client`.

    In a task, repeat the call after temporary errors, and record any other error.
    """
    backoff = _Backoff(client)
    with record_errors(), mark_broker_puts():
        while True:
            try:
                return call()
            except RaftdError as error:
                time.sleep(backoff.wait_s(error))


async def persist_async(client: Driver, call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of an idempotent `call`. See `persist`."""
    backoff = _Backoff(client)
    with record_errors(), mark_broker_puts():
        while True:
            try:
                return await call()
            except RaftdError as error:
                await asyncio.sleep(backoff.wait_s(error))


def build_put(tube: str, body: bytes, options: PutOptions, needs_headers: bool = True) -> Call[int]:
    """Return the put of a message. Unless it `needs_headers`, an old cluster receives none."""
    call = trace_put(put_calls.put_one(tube, body, options))
    put = call.fallback or call.operation
    if not needs_headers and isinstance(put, operations.Put) and put.headers:
        return replace(call, fallback=replace(put, headers=()), is_checked=True)
    return call


def publish(client: Client, build: Callable[[], Call[int]]) -> int | None:
    """Send the put that `build` returns with `persist`, and return its job's id if that is known.

    The put must have an idempotency key. It is built for each try, which has its own span.
    """

    def put() -> int | None:
        # An earlier try may have put the job, or the tubes for `only_existing` may be gone.
        with suppress(KeyReused, NotFound):
            return internal.call(client, build())
        return None

    id = persist(client, put)
    rule_out_postponing()
    return id
