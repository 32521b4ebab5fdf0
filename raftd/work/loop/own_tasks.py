"""Protect a worker's event loop and tasks from the functions that share the loop."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


def run_loop(loop: asyncio.AbstractEventLoop, main: Coroutine[Any, Any, T]) -> T:
    """Run `loop` until `main` ends, even if a function stops the loop. Return the result.

    If a task raises SystemExit or KeyboardInterrupt, asyncio also raises it from the loop. After
    the loop has resumed, the function that awaits the task receives it like any other exception.
    """
    task = start_own_task(loop, main)
    task.add_done_callback(lambda _: loop.stop())
    while not task.done():
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
    return task.result()


def call_in_loop(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a task of the worker, from another thread. Return the result."""
    ended: SimpleQueue[asyncio.Task[T]] = SimpleQueue()
    loop.call_soon_threadsafe(lambda: start_own_task(loop, coroutine).add_done_callback(ended.put))
    return ended.get().result()


def start_own_task(
    loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]
) -> asyncio.Task[T]:
    """Start a task that is not in `asyncio.all_tasks()`, so that no function can cancel it."""
    task = asyncio.Task(coroutine, loop=loop)  # a function can replace the loop's task factory
    asyncio._unregister_task(task)
    return task
