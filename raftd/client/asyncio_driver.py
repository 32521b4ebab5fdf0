"""I/O driver for the asyncio client."""

from __future__ import annotations

import asyncio
import os
from types import TracebackType
from typing import Any, Self, TypeVar

from raftd.addresses import format_address
from raftd.client.calls import Call
from raftd.client.driver import Driver
from raftd.client.errors import Unreachable
from raftd.client.reservations import Reservation, Subscription
from raftd.client.retry import Retry
from raftd.client.tls import why

T = TypeVar("T")

_CONNECT_TIMEOUT_S = 2.0


class AsyncSubscription(Subscription):
    """A subscription whose `changed` event wakes waiting tasks."""

    def __init__(self, tubes: list[str], prefetch: int, concurrency: int) -> None:
        self.changed = asyncio.Event()
        super().__init__(tubes, prefetch, self.changed.set, concurrency)


class AsyncDriver(Driver):
    """An I/O driver bound to the event loop in which it is first used."""

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        timeout: float = 30.0,
        retry: Retry | None = None,
        cluster: str = "",
    ) -> None:
        super().__init__(url, name=name, timeout=timeout, retry=retry, cluster=cluster)
        if self._tls is not None:
            self._tls.context()  # fail early on unusable files; each connection reloads them
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._stopped = False

    async def close(self) -> None:
        """Wait for jobs finished with `wait=False`, release other jobs, and end the session."""
        await self._end(keeps_jobs=False)

    async def __aenter__(self) -> Self:
        self._bind_loop()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def _end(self, keeps_jobs: bool) -> object:
        """End the session. Return the reply, or None if no reply arrived."""
        if self._stopped or self._loop is None:
            self._stopped = True
            return None
        ended: asyncio.Future[object] = self._loop.create_future()
        await asyncio.wait([ended], timeout=self._start_close(keeps_jobs, ended.set_result))
        self._stopped = True
        self.core.abandon()
        if self._timer is not None:
            self._timer.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
        if self._transport is not None:
            self._transport.abort()
        return ended.result() if ended.done() else None

    # -- calls --------------------------------------------------------------------------------

    async def _call(self, call: Call[T]) -> T:
        """Send a request and return its result."""
        if self._stopped:
            raise Unreachable("the client is closed")
        future: asyncio.Future[Any] = self._bind_loop().create_future()

        def done(reply: Any) -> None:
            if not future.done():
                future.set_result(reply)
            else:
                self.core.discard_result(reply)  # the caller was cancelled

        self._start_call(call, done)
        try:
            reply = await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self.core.discard_result(future.result())
            self.core.cancel_call(done, self._now_s)
            self._flush()
            raise
        return call.parse(reply)

    def _subscribe(self, tubes: list[str], prefetch: int, concurrency: int) -> AsyncSubscription:
        self._bind_loop()
        subscription = AsyncSubscription(tubes, prefetch, concurrency)
        self.core.subscribe(subscription, self._now_s)
        self._flush()
        return subscription

    async def _next(self, subscription: AsyncSubscription) -> Reservation | None:
        """Wait for the next job. Return None if the subscription has ended."""
        while not subscription.is_closed:
            if (reservation := self._take(subscription)) is not None:
                return reservation
            subscription.changed.clear()
            await subscription.changed.wait()
        return None

    # -- the event loop -----------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        assert self._loop is not None
        return self._loop.time()

    def _fileno(self) -> int:
        used = self._transport.get_extra_info("socket") if self._transport is not None else None
        return int(used.fileno()) if used is not None else -1

    def _bind_loop(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            self._tick()
        elif self._loop is not loop:
            raise RuntimeError("this AsyncClient is bound to a different event loop")
        return loop

    def _tick(self) -> None:
        if self._stopped or self._loop is None:
            return
        if not self.core.tick(self._now_s):
            self._drop("")
        if self.core.wants_connection(self._now_s) and self._connecting is None:
            self._connecting = self._loop.create_task(self._connect())
        self._flush()
        self._timer = self._loop.call_at(self._next_tick_s, self._tick)

    def _schedule_earlier(self) -> None:
        """Move the timer if the next tick is now due earlier, for example after a disconnect."""
        if self._timer is None or self._loop is None or self._loop.is_closed() or self._stopped:
            return
        if self._next_tick_s < self._timer.when():
            self._timer.cancel()
            self._timer = self._loop.call_at(self._next_tick_s, self._tick)

    async def _connect(self) -> None:
        assert self._loop is not None
        host, port = self.core.address
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                context = self._tls.context() if self._tls is not None else None
                await self._loop.create_connection(
                    lambda: _Connection(self), host, port, ssl=context
                )
        except (OSError, TimeoutError, ValueError) as error:
            self.core.lost(self._now_s, f"{format_address(host, port)}: {_reason(error)}")
        finally:
            self._connecting = None
            self._schedule_earlier()

    def _connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self.core.connected(self._now_s, self._credentials.read())
        self._flush()

    def _received(self, data: bytes) -> None:
        if not self.core.received(data, self._now_s):
            self._drop("")
        self._flush()

    def _lost(self, transport: asyncio.Transport, reason: str) -> None:
        if transport is self._transport:
            self._transport = None
            self.core.lost(self._now_s, reason)
            self._schedule_earlier()

    def _drop(self, reason: str) -> None:
        """Close the connection. `reason` is "" if the core has detected the problem."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
        self.core.lost(self._now_s, reason)

    def _flush(self) -> None:
        data = self.core.output()
        if data and self._transport is not None:
            self._transport.write(data)
        self._schedule_earlier()


def _reason(error: Exception) -> str:
    """Describe a connection failure, without the address that asyncio adds."""
    is_plain = isinstance(error, OSError) and error.errno and type(error).__module__ != "ssl"
    return os.strerror(error.errno) if is_plain else why(error) or "timed out"  # type: ignore[attr-defined]


class _Connection(asyncio.Protocol):
    def __init__(self, driver: AsyncDriver) -> None:
        self._driver = driver
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._driver._connection_made(self._transport)

    def data_received(self, data: bytes) -> None:
        if self._driver._transport is self._transport:
            self._driver._received(data)

    def connection_lost(self, error: Exception | None) -> None:
        reason = str(error) if error is not None else "the node closed the connection"
        self._driver._lost(self._transport, reason)
