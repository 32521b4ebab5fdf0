"""Long computations that are divided across reactor iterations."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred

from raftd.common.clock import Clock

_T = TypeVar("_T")


def run_in_slices(clock: Clock, slices: Iterator[None]) -> Deferred[Any]:
    """Advance a generator now, and then once in each reactor iteration.

    Return a Deferred that fires with the generator's return value or its exception.
    """
    done: Deferred[Any] = Deferred()
    _run_next(clock, slices, done)
    return done


def run_at_once(slices: Generator[None, None, _T]) -> _T:
    """Advance a generator to its end, and return its return value."""
    try:
        while True:
            next(slices)
    except StopIteration as end:
        return cast(_T, end.value)


def _run_next(clock: Clock, slices: Iterator[None], done: Deferred[Any]) -> None:
    try:
        next(slices)
    except StopIteration as end:
        done.callback(end.value)
    except Exception:  # the caller handles it
        done.errback()
    else:
        clock.callLater(0, _run_next, clock, slices, done)
