"""The entries, round trips and fsyncs of the frameworks' tasks, as in `docs/start/performance.md`.

A run begins when the worker has the message, and ends when the acknowledgement is confirmed.
"""

import asyncio
from functools import partial

import pytest

from raftd.client import Client
from raftd.client.brokers import batches, result_store
from raftd.client.core import waits
from tests.lab.round_trips.harness import SimAsyncClient, SimClient, SimLoop


@pytest.fixture(autouse=True)
def simulated_time(world, monkeypatch):
    for module in (batches, result_store):
        monkeypatch.setattr(module, "monotonic", world.scheduler.seconds)


@pytest.fixture
def client(world, monkeypatch):
    shared = SimClient(world)
    monkeypatch.setattr(Client, "shared", lambda *arguments, **options: shared)
    return shared


def echo(value):
    return value


def test_celery(world, client):
    celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
    from celery.app.trace import trace_task

    def run(operation):
        message = connection.default_channel.basic_get("celery")
        arguments, options, embedded = message.payload
        request = {**message.headers, **embedded, "delivery_info": message.delivery_info}
        with world.expect(operation):
            trace_task(task, request["id"], arguments, options, request, app=app)
            message.ack()
            client.settle()

    app = celery.Celery(broker=world.url, backend=world.url, set_as_current=False)
    task = app.task(echo, name="echo", shared=False)
    with app, app.connection() as connection:
        task.delay(0)  # declares the queue
        run("run a task and store its result")
        with world.expect("send a task"):
            result = task.delay(1)
        run("run a task and store its result")
        with world.expect("fetch a stored result"):
            assert result.get() == 1

        result = (task.s(2) | task.s()).delay()
        run("run a task of a Celery chain or Dramatiq pipeline")
        run("run a task and store its result")
        assert result.get() == 2

        with world.expect("send a Celery chord of 2 to 65 tasks"):
            result = celery.chord([task.s(number) for number in range(3)], task.s(), app=app)()
        for _ in range(2):
            run("run a member of a Celery chord")
        run("run the last member of a Celery chord")
        run("run a task and store its result")
        assert result.get() == [0, 1, 2]


def test_dramatiq(world, client):
    dramatiq = pytest.importorskip(
        "dramatiq", reason="requires Dramatiq: pip install '.[dramatiq]'"
    )
    from dramatiq.middleware import Pipelines
    from dramatiq.results import Results

    from raftd.dramatiq import RaftdBroker, RaftdResultBackend

    def run(operation):
        message = next(consumer)
        with world.expect(operation):
            broker.emit_before("process_message", message)
            broker.emit_after("process_message", message, result=actor(*message.args))
            consumer.ack(message)
            broker.emit_after("ack", message)
            client.settle()

    backend = RaftdResultBackend(world.url)
    broker = RaftdBroker(world.url, middleware=[Pipelines(), Results(backend=backend)])
    actor = dramatiq.actor(echo, broker=broker, store_results=True)
    consumer = broker.consume("default")
    with world.expect("send a task"):
        message = actor.send(1)
    run("run a task and store its result")
    with world.expect("fetch a stored result"):
        assert backend.get_result(message, block=True) == 1

    dramatiq.pipeline([actor.message(2), actor.message()], broker=broker).run()
    run("run a task of a Celery chain or Dramatiq pipeline")
    run("run a task and store its result")
    consumer.close()


@pytest.fixture
def taskiq(world, monkeypatch):
    """Raftd's module for Taskiq, with simulated clients."""
    pytest.importorskip("taskiq", reason="requires Taskiq: pip install '.[taskiq]'")
    from raftd import taskiq

    monkeypatch.setattr(taskiq, "AsyncClient", partial(SimAsyncClient, world))
    monkeypatch.setattr(taskiq, "monotonic", world.scheduler.seconds)
    monkeypatch.setattr("taskiq.task.time", world.scheduler.seconds)
    return taskiq


def run_async(world, main):
    with asyncio.Runner(loop_factory=partial(SimLoop, world)) as runner:
        runner.run(main())


def test_taskiq(world, taskiq):
    from taskiq.exceptions import TaskiqResultTimeoutError
    from taskiq.receiver import Receiver

    backend = taskiq.RaftdResultBackend(world.url)
    broker = taskiq.RaftdBroker(world.url).with_result_backend(backend)

    @broker.task(task_name="echo")
    async def task(value):
        return value

    async def main():
        messages, receiver = broker.listen(), Receiver(broker, max_async_tasks=1)
        unsent = taskiq.AsyncTaskiqTask("unsent", backend)
        with pytest.raises(TaskiqResultTimeoutError):
            await unsent.wait_result(0.01, 1e-9)
        began_s = world.scheduler.seconds()
        assert not await unsent.is_ready()
        assert world.scheduler.seconds() - began_s < 0.01  # only `wait_result` waits

        worker = await broker._clients.get()
        await task.kiq(0)  # connects
        await asyncio.create_task(receiver.callback(await anext(messages)))
        with world.expect("send a task"):
            sent = await task.kiq(1)
        result = asyncio.create_task(sent.wait_result(check_interval=60))
        message = await anext(messages)
        await asyncio.sleep(0.1)
        with world.expect("run a task and store its result"):
            await asyncio.create_task(receiver.callback(message))
            world.run_until(lambda: not worker.core.expects_reply)
        assert (await asyncio.wait_for(result, 0.005)).return_value == 1

    run_async(world, main)


def test_checks_of_taskiq_do_not_use_up_the_waits_of_the_connection(world, taskiq, monkeypatch):
    monkeypatch.setattr(waits, "_MAX_HELD", 2)
    backend = taskiq.RaftdResultBackend(world.url)

    async def main():
        result = asyncio.create_task(taskiq.AsyncTaskiqTask("id", backend).wait_result(0.2))
        await asyncio.sleep(0.75)
        stored = taskiq.TaskiqResult(is_err=False, return_value=1, execution_time=0)
        await backend.set_result("id", stored)
        assert (await asyncio.wait_for(result, 0.005)).return_value == 1

    run_async(world, main)


def test_taskiq_checks_a_task_again_before_it_times_out(world, taskiq, client):
    backend = taskiq.RaftdResultBackend(world.url)
    broker = taskiq.RaftdBroker(world.url).with_result_backend(backend)

    async def main():
        sent = await broker.register_task(echo, "echo").kiq(1)
        result = asyncio.create_task(sent.wait_result(check_interval=0.5, timeout=0.4))
        await asyncio.sleep(0.1)
        client.cancel(client.peek_next("taskiq").id)
        assert "was cancelled" in str((await result).error)

    run_async(world, main)
