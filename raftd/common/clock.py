"""The interfaces of real and simulated clocks, of their timers, and of the reactor."""

from collections.abc import Callable
from typing import Any, Protocol


class DelayedCall(Protocol):
    """A timer. It is active until it has fired or was cancelled."""

    def active(self) -> bool: ...

    def cancel(self) -> None: ...


def cancel_if_active(call: DelayedCall | None) -> None:
    """Cancel a timer in any state. Twisted raises an exception for a timer that is not active."""
    if call is not None and call.active():
        call.cancel()


class Clock(Protocol):
    """The part of Twisted's IReactorTime that raftd uses."""

    def seconds(self) -> float: ...

    def callLater(
        self, delay: float, call: Callable[..., object], /, *args: object
    ) -> DelayedCall: ...


class Reactor(Clock, Protocol):
    """The part of a Twisted reactor that raftd uses."""

    def callFromThread(self, callable: Callable[..., object], *args: object) -> None: ...

    def getThreadPool(self) -> Any: ...

    def addSystemEventTrigger(
        self, phase: str, event: str, call: Callable[[], object]
    ) -> object: ...

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float = 30) -> object: ...

    def listenTCP(self, port: int, factory: Any, *, interface: str) -> Any: ...

    def stop(self) -> None: ...
