"""Connection and timer handling shared by the asyncio and Twisted clients."""

import os
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Protocol

from raftd.client.core.connection import Dial
from raftd.client.drivers.base import Driver
from raftd.client.drivers.resolver import LOOKUP_POLL_S
from raftd.common.addresses import format_address

#: Minimum time in seconds until the next tick, so that the event loop can process I/O.
_MIN_TICK_S = 0.001
#: Seconds between the checks whether a tick is overdue.
_WATCH_S = 0.2


class Cancellable(Protocol):
    def cancel(self) -> object: ...


class Stream(Protocol):
    """An established connection."""

    def write(self, data: bytes) -> None: ...
    def abort(self) -> None: ...


class LoopDriver(Driver):
    """A driver that runs in an event loop."""

    _stream: Stream | None = None
    _connecting: Cancellable | None = None  # the attempt whose dial was answered
    _timer: Cancellable | None = None
    _timer_s = -inf  # time at which the timer fires; -inf until the driver starts
    _is_watched = False  # whether a thread runs `_watch_timer`

    @abstractmethod
    def _schedule_tick(self, delay_s: float) -> Cancellable | None:
        """Call `_tick` after a delay. Return None if the event loop is closed."""

    @abstractmethod
    def _call_from_thread(self, call: Callable[[], None]) -> None:
        """Run `call` in the event loop. Raises RuntimeError if the loop is closed."""

    @property
    @abstractmethod
    def _needs_watcher(self) -> bool:
        """Whether the event loop's timer alone can be too late."""

    @abstractmethod
    def _connect(self, dial: Dial) -> Cancellable:
        """Start an attempt, which calls `_dial_answered` and then `_connection_made`.

        It can end with `_connect_failed` instead of either call.
        """

    @property
    def _must_yield(self) -> bool:
        # While a call is pending, the timer is due every 50 ms. It is overdue only in a busy loop.
        return self._timer is not None and self._now_s > self._timer_s

    def _start(self) -> None:
        """Do not connect yet. The first `_tick` does that, when the event loop is known."""
        self._dials: dict[Cancellable, Dial] = {}

    def _tick(self) -> None:
        if os.getpid() != self._pid:
            self._adopt()
            self._is_watched = False  # the thread has not survived the fork
        self._timer, self._timer_s = None, inf
        self._end_abandoned()
        if not self.core.tick(self._now_s):
            self._drop("")
        self._update_dials()
        self._flush()

    def _update_dials(self) -> None:
        for attempt in [each for each, dial in self._dials.items() if dial not in self.core.dials]:
            del self._dials[attempt]
            attempt.cancel()
        for dial in self.core.dial(self._now_s):
            self._dials[self._connect(dial)] = dial
        if not all(dial.ip for dial in self.core.dials):
            self._tick_at(self._now_s + LOOKUP_POLL_S)

    def _dial_answered(self, attempt: Cancellable) -> bool:
        """Return whether the attempt may continue. If not, it must close its socket."""
        dial = self._dials.pop(attempt, None)
        if dial is None or not self.core.dial_answered(dial, self._now_s):
            return False
        self._connecting = attempt
        return True

    def _connect_failed(self, attempt: Cancellable, reason: str) -> None:
        if attempt is self._connecting:
            self._connecting = None
            self._drop(f"{format_address(*self.core.address)}: {reason}")
        elif (dial := self._dials.pop(attempt, None)) is not None:
            self.core.dial_failed(dial, self._now_s, reason)

    def _flush(self) -> None:
        """Send the core's pending output, and reschedule the timer if a tick is due earlier."""
        data = self.core.output()
        if data and self._stream is not None:
            self._stream.write(data)
        if (tick_s := self.core.next_tick()) < self._timer_s:
            tick_s = max(tick_s, self._now_s + _MIN_TICK_S)
            if tick_s < self._timer_s:
                self._tick_at(tick_s)
        if not self._is_watched and self._timer is not None and self._needs_watcher:
            with suppress(RuntimeError):  # too many threads; the next call tries again
                threading.Thread(target=self._watch_timer, name="raftd timer", daemon=True).start()
                self._is_watched = True

    def _watch_timer(self) -> None:
        """Post each overdue tick to the event loop, from another thread."""
        posted = None
        with suppress(RuntimeError):  # the loop is closed
            while not self.core.is_closed:
                time.sleep(_WATCH_S)  # no event reports a blocked loop or a step of the clock
                timer = self._timer
                if timer is not None and timer is not posted and self._now_s > self._timer_s:
                    self._call_from_thread(partial(self._timer_missed, posted := timer))

    def _timer_missed(self, timer: Cancellable) -> None:
        if timer is self._timer:
            timer.cancel()
            self._tick()

    def _tick_at(self, tick_s: float) -> None:
        if not self.core.is_closed:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = max(0.0, tick_s - self._now_s)
            self._timer, self._timer_s = self._schedule_tick(delay_s), tick_s

    def _connection_made(self, attempt: Cancellable, stream: Stream) -> None:
        if attempt is not self._connecting:
            return  # it has been cancelled, which closes the stream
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
        stream, attempt = self._stream, self._connecting
        self._stream = self._connecting = None
        if attempt is not None:
            attempt.cancel()
        if stream is not None:
            stream.abort()
        self.core.lost(self._now_s, reason)
        self._flush()

    def _stop(self) -> None:
        self.core.abandon()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._update_dials()
        self._drop("the client is closed")
