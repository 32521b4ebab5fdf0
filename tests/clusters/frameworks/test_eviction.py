"""Test follow-ups and waits for evicted results in Dramatiq and Taskiq."""

import asyncio
from uuid import uuid4

import pytest

dramatiq = pytest.importorskip("dramatiq", reason="requires pip install '.[dramatiq]'")
taskiq = pytest.importorskip("taskiq", reason="requires pip install '.[taskiq]'")

import raftd.dramatiq as raftd_dramatiq  # noqa: E402
import raftd.taskiq as raftd_taskiq  # noqa: E402
from raftd.client import ResultGone  # noqa: E402
from tests.clusters.frameworks.harness import evict_values  # noqa: E402
from tests.packages.client.harness import record_puts  # noqa: E402

pytestmark = pytest.mark.slow

WAIT_S = 20


def test_only_puts_of_dramatiq_actors_are_follow_ups(node_url, monkeypatch):
    broker, tube = raftd_dramatiq.RaftdBroker(node_url), f"q{uuid4()}"

    @dramatiq.actor(broker=broker, queue_name=tube)
    def step(is_first):
        if is_first:
            step.send(False)

    puts = record_puts(monkeypatch)
    step.send(True)
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        broker.join(tube, timeout=WAIT_S * 1000)
    finally:
        worker.stop()
    assert [put.is_follow_up for put in puts] == [False, True]
    assert [put.running_job > 0 for put in puts] == [False, True]


def test_only_puts_of_taskiq_tasks_are_follow_ups(node_url, monkeypatch):
    broker = raftd_taskiq.RaftdBroker(node_url, tube=str(uuid4()))
    puts = record_puts(monkeypatch)

    @broker.task("step")
    async def step():
        await step.kiq()

    async def run():
        await step.kiq()
        messages = broker.listen()
        receiver = taskiq.receiver.Receiver(broker, max_async_tasks=1)
        await asyncio.create_task(receiver.callback(await anext(messages)))
        await step.kiq()
        await messages.aclose()

    asyncio.run(run())
    assert [put.is_follow_up for put in puts] == [False, True, False]
    assert [put.running_job > 0 for put in puts] == [False, True, False]


def test_dramatiq_wait_for_an_evicted_result_fails(node_url, monkeypatch):
    evict_values(monkeypatch)
    backend = raftd_dramatiq.RaftdResultBackend(node_url)
    with pytest.raises(ResultGone, match="evicted"):
        backend.get_result(dramatiq.Message("queue", "actor", (), {}, {}), block=True)


def test_taskiq_wait_for_an_evicted_result_fails(node_url, monkeypatch):
    evict_values(monkeypatch)
    backend = raftd_taskiq.RaftdResultBackend(node_url)
    with pytest.raises(taskiq.exceptions.ResultGetError) as raised:
        asyncio.run(taskiq.AsyncTaskiqTask("id", backend).wait_result(timeout=WAIT_S))
    assert isinstance(raised.value.__cause__.__cause__, ResultGone)
    assert asyncio.run(backend.get_progress("id")) is None
