"""Periodic calls as Twisted services."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.application.internet import TimerService


def repeat(
    clock: Any, interval_s: float, call: Callable[..., object], *args: object
) -> TimerService:
    """Return a service that calls a function when it starts, and then periodically."""
    timer = TimerService(interval_s, call, *args)
    timer.clock = clock
    return timer
