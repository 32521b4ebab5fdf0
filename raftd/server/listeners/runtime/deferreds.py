"""Deferreds for work that does not use Twisted.

The node reports results through callbacks, and writes long computations as generators that yield
wherever they can pause. This module lets a coroutine await both.
"""

from collections.abc import Callable, Generator
from typing import Any, cast

from twisted.internet.defer import Deferred

from raftd.common.clock import Clock
from raftd.raft.messages import Snapshot
from raftd.server.node.node import Node


def wait_for(start: Callable[..., object], *args: object) -> Deferred[Any]:
    """Call `start` with `args` and a callback. Return a Deferred that fires with the first argument
    of the callback, or None if it has no arguments.

        is_valid = await wait_for(connection.confirm, login)
    """
    done: Deferred[Any] = Deferred()
    start(*args, lambda *results: done.callback(results[0] if results else None))
    return done


def back_up(node: Node) -> Deferred[tuple[Snapshot | None, str]]:
    """Write a snapshot of the current state of `node`. Return the snapshot and "", or None and the
    reason for the failure."""
    done: Deferred[tuple[Snapshot | None, str]] = Deferred()
    node.backup(lambda snapshot, problem: done.callback((snapshot, problem)))
    return done


def run_in_slices[T](clock: Clock, slices: Generator[None, None, T]) -> Deferred[T]:
    """Advance a generator now, and then once in each reactor iteration.

    Return a Deferred that fires with the generator's return value or its exception.
    """
    done: Deferred[T] = Deferred()
    _run_next(clock, slices, done)
    return done


def run_at_once[T](slices: Generator[None, None, T]) -> T:
    """Advance a generator to its end, and return its return value."""
    try:
        while True:
            next(slices)
    except StopIteration as end:
        return cast(T, end.value)


def _run_next[T](clock: Clock, slices: Generator[None, None, T], done: Deferred[T]) -> None:
    try:
        next(slices)
    except StopIteration as end:
        done.callback(end.value)
    except Exception:  # the caller handles it
        done.errback()
    else:
        clock.callLater(0, _run_next, clock, slices, done)
