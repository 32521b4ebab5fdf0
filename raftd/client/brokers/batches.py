"""Independent calls that share their round trips.

A procedure that needs several calls is written as a generator, `Steps`. It does no I/O itself, so
it works with both the blocking and the asyncio client, and procedures can run side by side.
"""

import queue
from collections.abc import Generator, Sequence
from functools import partial
from itertools import islice
from math import inf
from threading import TIMEOUT_MAX
from time import monotonic
from typing import Any, cast

from raftd.client import internal
from raftd.client.calls.base import AwaitedJob, Call
from raftd.client.errors import CONNECTION_ERRORS, RaftdError, TimedOut
lazy from raftd.client import AsyncClient, Client

#: Number of calls that are sent at a time. Other threads share the client's limit on requests.
BATCH_SIZE = 64

#: A procedure that yields lists of calls, and receives the result or the rejection of each.
type Steps[T] = Generator[Sequence[Call[object]], Any, T]


def require(*calls: Call[object]) -> Steps[list[Any]]:
    """Return the results of calls, or raise the first rejection."""
    results = yield calls
    for result in results:
        if isinstance(result, RaftdError):
            raise result
    return list(results)


def run_steps[T](
    client: Client, *procedures: Steps[T], until_s: float = inf, timeout_s: float | None = None
) -> list[T]:
    """Run procedures side by side, one step of each per round trip, and return their results."""
    results: dict[int, T] = {}
    inputs: dict[int, list[object] | None] = dict.fromkeys(range(len(procedures)))
    while inputs:
        steps = {}
        for index, value in inputs.items():
            try:
                steps[index] = procedures[index].send(value)
            except StopIteration as end:
                results[index] = end.value
        calls = [
            internal.with_timeout(client, call, timeout_s)
            for step in steps.values()
            for call in step
        ]
        received = iter(call_all(client, calls, until_s) if calls else ())
        inputs = {index: list(islice(received, len(step))) for index, step in steps.items()}
    return [results[index] for index in range(len(procedures))]


async def run_steps_async[T](client: AsyncClient, steps: Steps[T]) -> T:
    """Run one procedure, and return its result."""

    async def run(call: Call[object]) -> object:
        try:
            return await internal.call_async(client, call)
        except RaftdError as error:
            return _to_rejection(call, error)

    results = None
    try:
        while True:
            results = [await run(call) for call in steps.send(results)]
    except StopIteration as end:
        return cast(T, end.value)


def call_all(client: Client, calls: Sequence[Call[object]], until_s: float = inf) -> list[object]:
    """Return the result or the rejection of each call.

    Raises an exception if a call receives no reply, or none before the monotonic time `until_s`.
    """
    results: list[object] = [None] * len(calls)
    replies: queue.SimpleQueue[tuple[int, object]] = internal.create_queue(client)

    def reply_received(index: int, reply: object) -> None:
        replies.put((index, reply))

    for start in range(0, len(calls), BATCH_SIZE):
        indexes = range(start, min(start + BATCH_SIZE, len(calls)))
        batch = [(calls[index], partial(reply_received, index)) for index in indexes]
        internal.submit_all(client, batch)
        for _ in batch:
            try:
                index, reply = replies.get(timeout=min(max(0, until_s - monotonic()), TIMEOUT_MAX))
            except queue.Empty:
                raise TimedOut("timed out waiting for a reply") from None
            try:
                results[index] = calls[index].parse(reply)
            except RaftdError as error:
                results[index] = _to_rejection(calls[index], error)
    return results


def _to_rejection(call: Call[object], error: RaftdError) -> RaftdError:
    """Return the error of a call if it is the cluster's answer, and raise it otherwise."""
    is_pending = isinstance(call.operation, AwaitedJob) and isinstance(error, TimedOut)
    if isinstance(error, CONNECTION_ERRORS) and not is_pending:
        raise error
    return error
