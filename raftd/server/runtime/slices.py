"""Long computations that are divided across reactor iterations."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.defer import Deferred

from raftd.common.clock import Clock


def run_in_slices(clock: Clock, slices: Iterator[None]) -> Deferred[Any]:
    """Advance a generator now, and then once in each reactor iteration.

    Return a Deferred that fires with the generator's return value or its exception.
    """
    done: Deferred[Any] = Deferred()
    _run_next(clock, slices, done)
    return done


def _run_next(clock: Clock, slices: Iterator[None], done: Deferred[Any]) -> None:
    try:
        next(slices)
    except StopIteration as end:
        done.callback(end.value)
    except Exception:  # the caller handles it
        done.errback()
    else:
        clock.callLater(0, _run_next, clock, slices, done)
