"""Periodic calls as Twisted services."""

from collections.abc import Awaitable, Callable

from twisted.application.internet import TimerService
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftd.common.clock import Clock


def repeat(
    clock: Clock, interval_s: float, call: Callable[..., object], *args: object
) -> TimerService:
    """Return a service that calls a function at startup and then periodically."""
    timer = TimerService(interval_s, call, *args)
    timer.clock = clock
    return timer


class PollingService(Service):
    """A service that runs a coroutine function periodically, one call at a time.

    Unlike TimerService, it continues after an error, and stops without waiting for a call in
    progress.
    """

    _log = Logger("raftd")

    def __init__(
        self, clock: Clock, interval_s: float, poll: Callable[[], Awaitable[None]]
    ) -> None:
        self._interval_s = interval_s
        self._poll = poll
        self._loop = LoopingCall(lambda: Deferred.fromCoroutine(self._run()))
        self._loop.clock = clock

    async def _run(self) -> None:
        try:
            await self._poll()
        except Exception:  # LoopingCall would stop permanently
            self._log.failure("internal error; the process is still running")

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval_s, now=False)

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()
