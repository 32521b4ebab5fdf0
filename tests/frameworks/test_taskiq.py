"""Test the broker for Taskiq with its receiver."""

from __future__ import annotations

import asyncio
import time

import pytest

pytest.importorskip("taskiq", reason="requires Taskiq: pip install 'raftd[taskiq]'")

from taskiq.api import run_receiver_task

from raftd.bench.local import LocalCluster
from raftd.taskiq import RaftdBroker
from tests.client.test_clients import url


def test_tasks_run_after_their_delay_and_are_acknowledged(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-test")
    times = {}
    done = asyncio.Event()

    @broker.task
    async def record(text):
        times[text] = time.monotonic()
        if len(times) == 2:
            done.set()

    async def run():
        await broker.startup()
        await record.kicker().with_labels(delay=1).kiq("late")
        await record.kiq("now")
        receiver = asyncio.create_task(run_receiver_task(broker))
        await asyncio.wait_for(done.wait(), 10)
        await asyncio.sleep(0.1)
        receiver.cancel()
        await asyncio.gather(receiver, return_exceptions=True)
        await broker.shutdown()

    asyncio.run(run())
    assert times["late"] - times["now"] > 0.5
    assert raftd.stats("taskiq-test") is None


def test_acknowledgement_waits_longer_than_the_timeout_of_the_client(tmp_path):
    async def run(cluster):
        broker = RaftdBroker(url(cluster))
        async with broker:
            id = await broker._client.put("taskiq", "task")
            messages = broker.listen()
            message = await anext(messages)
            cluster.kill(1)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(broker._client, "_timeout_s", 0.01)
                await message.ack()
                await asyncio.sleep(0.2)
            cluster.start(1)
            await broker._client.flush()
            assert await broker._client.peek(id) is None

    with LocalCluster(tmp_path, 1, session_timeout_ms=60_000) as cluster:
        asyncio.run(run(cluster))


def test_priorities(node_url, raftd):
    async def run():
        broker = RaftdBroker(node_url, tube="taskiq-priority")

        @broker.task(priority=7)
        async def work():
            pass

        async with broker:
            await work.kiq()

    asyncio.run(run())
    job = raftd.reserve("taskiq-priority", timeout=5)
    assert job.priority == 7
    job.delete()
