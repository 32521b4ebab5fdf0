"""The interfaces of real and simulated clocks, and of the reactor."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class Clock(Protocol):
    """The part of Twisted's IReactorTime that raftd uses."""

    def seconds(self) -> float: ...

    def callLater(self, delay: float, callable: Callable[..., object], *args: object) -> Any: ...


class Reactor(Clock, Protocol):
    """The part of a Twisted reactor that raftd uses."""

    def callFromThread(self, callable: Callable[..., object], *args: object) -> None: ...

    def getThreadPool(self) -> Any: ...

    def addSystemEventTrigger(self, phase: str, event: str, call: Callable[[], object]) -> Any: ...

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float = 30) -> Any: ...

    def listenTCP(self, port: int, factory: Any, *, interface: str) -> Any: ...

    def stop(self) -> None: ...
