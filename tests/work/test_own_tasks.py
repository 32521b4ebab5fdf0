"""Test that the functions that share a worker's event loop cannot reach the worker's tasks."""

from __future__ import annotations

import asyncio

from raftd.work.loop.own_tasks import run_loop, start_own_task


def test_task_factory_of_a_function_does_not_create_own_tasks():
    """An eager factory would list the task in `all_tasks()` while it runs its first step."""

    def create_cancelled(loop, coroutine, **options):
        task = asyncio.Task(coroutine, loop=loop, **options)
        task.cancel()
        return task

    async def main():
        loop.set_task_factory(create_cancelled)
        task = start_own_task(loop, asyncio.sleep(0, "done"))
        assert task not in asyncio.all_tasks()
        return await task

    loop = asyncio.new_event_loop()
    try:
        assert run_loop(loop, main()) == "done"
    finally:
        loop.close()
