"""Messages that a task publishes, such as its retry, its callbacks or the next step of its chain.

The frameworks acknowledge a task even if such a message was not stored. The brokers therefore track
each execution of a task as a `TaskAttempt` (`calls/attempts.py`). Its publishes wait for the
cluster, and if a publish fails nevertheless, its verdict keeps the task's job.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from raftd.client import internal
from raftd.client.brokers.support import celery_worker_created, celery_worker_started
from raftd.client.calls import puts as put_calls
from raftd.client.calls.attempts import RequestWait, Verdict, current_attempt
from raftd.client.calls.base import Call
from raftd.client.calls.put_options import AllOptions
from raftd.client.calls.puts import is_broker_follow_up
from raftd.client.calls.tracing import trace_put
from raftd.client.drivers.base import Driver
from raftd.client.errors import (
    KeyReused,
    NotFound,
    RaftdError,
)
lazy from raftd.client import Client

log = logging.getLogger("raftd.client")


def is_in_waiting_task() -> bool:
    """Return whether this thread or asyncio task runs a task whose requests wait."""
    attempt = current_attempt.get()
    return attempt is not None and attempt.waits


@contextmanager
def mark_broker_puts() -> Iterator[None]:
    """Mark puts outside of a task as those of a producer, although their session may have jobs.

    A Celery worker is not a producer: outside of tasks, it stores failures and calls errbacks, and
    it cannot start without sending control messages.

    Follow-ups may overfill a tube. Otherwise, all workers of a full tube could wait for room in it.
    """
    if (is_follow_up := is_broker_follow_up.get()) is None:
        is_follow_up = current_attempt.get() is not None or celery_worker_created.is_set()
    previous = is_broker_follow_up.set(is_follow_up)
    try:
        yield
    finally:
        is_broker_follow_up.reset(previous)


def choose_timeout(timeout_s: float | None) -> float | None:
    """Return `timeout_s` for a producer, and None in a worker, which gains nothing by failing."""
    is_worker = celery_worker_started.is_set() or current_attempt.get() is not None
    return None if is_worker else timeout_s


def apply_verdict[T](verdict: Verdict, job: internal.ChangeableJob[T], wait: bool = False) -> T:
    """Finish a job according to `verdict`. For an AsyncJob, return an awaitable."""
    if verdict.action in ("postpone", "fail"):
        log.warning("job %d returns to its tube: %r", job.key[0], verdict.error)
    return internal.apply(job, verdict.to_operation(job.key), wait=wait)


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
            attempt.request_failed(error)
        raise


def _start_wait(client: Driver) -> Callable[[RaftdError], float]:
    """Return a function that gives the delay before a request's next try, or raises its error."""
    attempt = current_attempt.get()
    wait = RequestWait(attempt) if attempt is not None and attempt.waits else None

    def find_delay_s(error: RaftdError) -> float:
        if wait is None or internal.is_closed(client):
            raise error
        if (delay_s := wait.find_delay_s(error, time.monotonic())) is None:
            raise error
        if wait.count == 1:
            log.warning("a task is waiting to publish a message or result: %s", error)
        return delay_s

    return find_delay_s


def persist[T](client: Driver, call: Callable[[], T]) -> T:
    """Return the result of an idempotent `call` that uses `client`.

    In a task, repeat the call after temporary errors, and record any other error.
    """
    find_delay_s = _start_wait(client)
    with record_errors(), mark_broker_puts():
        while True:
            try:
                return call()
            except RaftdError as error:
                time.sleep(find_delay_s(error))


async def persist_async[T](client: Driver, call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of an idempotent `call`. See `persist`."""
    find_delay_s = _start_wait(client)
    with record_errors(), mark_broker_puts():
        while True:
            try:
                return await call()
            except RaftdError as error:
                await asyncio.sleep(find_delay_s(error))


def build_put(tube: str, body: bytes, options: AllOptions) -> Call[int]:
    """Return the put of a message, with the context of the current trace."""
    return trace_put(put_calls.put_one(tube, body, options))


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
