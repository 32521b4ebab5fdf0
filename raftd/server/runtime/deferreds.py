"""Awaitable wrappers for callback-based functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred

from raftd.node.node import Node
from raftd.raft.messages import Snapshot


def wait_for(start: Callable[..., object], *args: Any) -> Deferred[Any]:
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
