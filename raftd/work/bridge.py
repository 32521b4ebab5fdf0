"""The job that an `async def` function receives from the blocking client.

A worker uses the blocking client even for such functions, because its thread keeps the jobs
reserved while a function blocks the event loop.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, cast

from raftd.client import internal
from raftd.client.asynchronous import AsyncClient, AsyncJob
from raftd.client.blocking import Client, Job
from raftd.client.calls.base import Call
from raftd.client.core.reservations import notify
from raftd.common.errors import RaftdError
from raftd.work.runners.awaits import must_be_awaited, watch

_ADVICE = "in an `async def` handler, await the methods of the job"


class BridgedJob(AsyncJob):
    """A job of the blocking client, for an `async def` function in the running event loop."""

    def __init__(self, job: Job) -> None:
        # The clients differ only in the methods below.
        super().__init__(
            cast(AsyncClient, internal.find_client(job)), internal.find_reservation(job)
        )
        self._job = job
        self._notify = partial(_notify_in_loop, asyncio.get_running_loop())
        # The callbacks of an event run in one step of the loop, as with an AsyncClient.
        self._on_lost: list[Callable[..., object]] = []
        self._on_cancelled: list[Callable[..., object]] = []
        job.on_lost(partial(self._notify, self._on_lost))
        job.on_cancelled(partial(self._notify, self._on_cancelled))

    # Without `await`, these calls would be lost, and the job would count as done.
    put_sibling = must_be_awaited(_ADVICE, can_start_later=True)(AsyncJob.put_sibling)
    release = must_be_awaited(_ADVICE)(AsyncJob.release)
    snooze = must_be_awaited(_ADVICE)(AsyncJob.snooze)
    fail = must_be_awaited(_ADVICE)(AsyncJob.fail)
    bury = must_be_awaited(_ADVICE)(AsyncJob.bury)
    dead_letter = must_be_awaited(_ADVICE)(AsyncJob.dead_letter)

    def delete(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, list[int] | None]:
        """Without successors, a missing `await` is harmless: the worker deletes the job."""
        delete = partial(super().delete, *args, **kwargs)
        return watch(delete, "delete", _ADVICE) if kwargs.get("put") else delete()

    def on_lost(self, call: Callable[[], object]) -> None:
        if self.lost:
            call()
        else:
            self._on_lost.append(call)

    def on_cancelled(self, call: Callable[[], object]) -> None:
        if self.cancelled:
            call()
        else:
            self._on_cancelled.append(call)

    def on_finished(self, call: Callable[[RaftdError | None], object]) -> None:
        self._job.on_finished(partial(self._notify, [call]))

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _call[T](self, call: Call[T]) -> T:
        client = internal.find_client(self._job)
        if call.is_background:
            return internal.call(client, call)
        loop = asyncio.get_running_loop()
        arrival: asyncio.Future[None] = loop.create_future()  # much faster than `wrap_future`
        replies: list[object] = []
        is_abandoned = False

        def done(reply: object) -> None:
            replies.append(reply)
            if is_abandoned:
                _discard(client, call, replies)
            try:
                loop.call_soon_threadsafe(_end_wait, arrival)
            except RuntimeError:  # the loop is closed
                return

        internal.submit(client, call, done)
        try:
            await arrival
        except asyncio.CancelledError:
            is_abandoned = True
            _discard(client, call, replies)
            internal.cancel(client, done)
            call.interrupted()
            raise
        return call.parse(replies[0])


def _end_wait(arrival: asyncio.Future[None]) -> None:
    if not arrival.cancelled():
        arrival.set_result(None)


def _discard(client: Client, call: Call[object], replies: list[object]) -> None:
    """Discard the reply to a cancelled call, unless it is pending or another thread has done so."""
    with suppress(IndexError):
        internal.discard_reply(client, call, replies.pop())


def _notify_in_loop(
    loop: asyncio.AbstractEventLoop, calls: list[Callable[..., object]], *arguments: object
) -> None:
    def notify_all() -> None:
        for call in calls:
            notify(call, *arguments)

    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(notify_all)
