"""Connection and timer handling shared by the asyncio and Twisted clients."""

from __future__ import annotations

from abc import abstractmethod
from math import inf
from typing import Protocol

from raftd.client.drivers.base import Driver

CONNECT_TIMEOUT_S = 2.0
#: Minimum time in seconds until the next tick, so that the event loop can process I/O.
_MIN_TICK_S = 0.001


class Cancellable(Protocol):
    def cancel(self) -> object: ...


class Stream(Protocol):
    """An established connection."""

    def write(self, data: bytes) -> None: ...
    def abort(self) -> None: ...
    def fileno(self) -> int: ...


class LoopDriver(Driver):
    """A driver that runs in an event loop. The first call to `_tick` starts it."""

    _stream: Stream | None = None
    _connecting: Cancellable | None = None
    _timer: Cancellable | None = None
    _timer_s = -inf  # time at which the timer fires; -inf until the driver starts

    @abstractmethod
    def _schedule_tick(self, delay_s: float) -> Cancellable | None:
        """Call `_tick` after a delay. Return None if the event loop is closed."""

    @abstractmethod
    def _connect(self, host: str, port: int, ip: str) -> Cancellable | None:
        """Start a connection attempt, which ends with `_connection_made` or `_drop`.

        `ip` is the address of the host, or "" if the driver must resolve the name.
        """

    def _tick(self) -> None:
        self._timer, self._timer_s = None, inf
        if not self.core.tick(self._now_s):
            self._drop("")
        if self._connecting is None and self.core.wants_connection(self._now_s):
            self._connecting = self._connect(*self.core.nodes.current)
        self._flush()

    def _flush(self) -> None:
        """Send the core's pending output, and reschedule the timer if a tick is due earlier."""
        data = self.core.output()
        if data and self._stream is not None:
            self._stream.write(data)
        now_s = self._now_s
        tick_s = max(self.core.next_tick(), now_s + _MIN_TICK_S)
        if tick_s < self._timer_s and not self.core.is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_s = self._schedule_tick(tick_s - now_s), tick_s

    def _fileno(self) -> int:
        return self._stream.fileno() if self._stream is not None else -1

    def _connection_made(self, stream: Stream) -> None:
        self._stream, self._connecting = stream, None
        self.core.connected(self._now_s, self._credentials.read())
        self._flush()

    def _data_received(self, stream: Stream, data: bytes) -> None:
        if stream is self._stream:
            if not self.core.received(data, self._now_s):
                self._drop("")
            self._flush()

    def _connection_lost(self, stream: Stream, reason: str) -> None:
        if stream is self._stream:
            self._stream = None
            self._drop(reason)

    def _drop(self, reason: str) -> None:
        """Disconnect or stop connecting. `reason` is "" if the core detected the problem."""
        stream, self._stream, self._connecting = self._stream, None, None
        if stream is not None:
            stream.abort()
        self.core.lost(self._now_s, reason)
        self._flush()

    def _stop(self) -> None:
        self.core.abandon()
        for pending in (self._timer, self._connecting):
            if pending is not None:
                pending.cancel()
        self._timer = None
        self._drop("the client is closed")
