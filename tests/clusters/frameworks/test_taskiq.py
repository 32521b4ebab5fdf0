"""Test the broker for Taskiq with its receiver."""

import asyncio
import gc
import sys
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, nullcontext
from uuid import uuid4

import pytest

pytest.importorskip("taskiq", reason="requires Taskiq: pip install '.[taskiq]'")

from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends, TaskiqMiddleware, TaskiqResult
from taskiq.api import run_receiver_task
from taskiq.depends.progress_tracker import ProgressTracker
from taskiq.exceptions import NoResultError, ResultGetError, SendTaskError
from taskiq.receiver import Receiver

from raftd.taskiq import RaftdBroker, RaftdResultBackend
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks.harness import suspend_expiry, use_up_allowance
from tests.packages.client.harness import SHORT_TIME_LIMIT, url, wait_for_states

pytestmark = pytest.mark.slow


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


def test_time_limit_of_the_tube_starts_with_the_task(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-limited")
    raftd.set_policy("taskiq-limited", SHORT_TIME_LIMIT)
    raftd.put_many("taskiq-limited", ["a", "b"])

    async def run():
        await broker.startup()
        messages = broker.listen()
        first, second = await anext(messages), await anext(messages)
        assert second.data == b"b"  # reading a message does not start it
        first.attempt.start()
        await asyncio.to_thread(wait_for_states, raftd, "taskiq-limited", "buried", "reserved")
        await broker.shutdown()

    asyncio.run(run())


@pytest.mark.extended
def test_acknowledgement_waits_longer_than_the_timeout_of_the_client(tmp_path):
    async def run(cluster):
        broker = RaftdBroker(url(cluster))
        async with broker:
            client = await broker._clients.get()
            id = await client.put("taskiq", "task")
            messages = broker.listen()
            message = await anext(messages)
            cluster.kill(1)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(client, "_timeout_s", 0.01)
                await message.ack()
                await asyncio.sleep(0.2)
            cluster.start(1)
            await client.flush()
            assert await client.peek(id) is None

    with LocalCluster(tmp_path, 1, session_timeout_ms=60_000) as cluster:
        asyncio.run(run(cluster))


def test_labels_apply_to_the_job(node_url, raftd):
    async def run():
        broker = RaftdBroker(node_url, tube="taskiq-priority")

        @broker.task(priority=7, time_limit=90.5, timeout=1)
        async def work():
            pass

        async with broker:
            await work.kicker().with_labels(header_tenant=17, group=4).kiq()

    asyncio.run(run())
    job = raftd.reserve("taskiq-priority", timeout=5)
    assert (job.priority, job.time_limit) == (7, 90.5)
    assert (job.group, job.headers) == ("4", {"tenant": "17"})
    job.delete()


def test_task_with_a_negative_delay_is_ready(node_url, raftd):
    @RaftdBroker(node_url, tube="taskiq-overdue").task(delay=-5)
    async def work():
        pass

    asyncio.run(work.kiq())
    assert raftd.stats("taskiq-overdue").ready == 1


def test_label_selects_the_tube(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-own")

    @broker.task(queue_name="taskiq-mail")
    async def work():
        pass

    async def run():
        async with broker:
            await work.kiq()
            await work.kicker().with_labels(queue_name="taskiq-bulk").kiq()

    asyncio.run(run())
    assert raftd.stats("taskiq-own") is None
    assert raftd.stats("taskiq-mail").ready == raftd.stats("taskiq-bulk").ready == 1


def test_tasks_can_be_sent_without_startup_from_any_event_loop(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-unstarted")

    @broker.task
    async def work():
        pass

    async def send():
        await work.kiq()
        await broker.shutdown()
        await work.kiq()
        return await broker._clients.get()

    clients = [asyncio.run(send()) for _ in range(2)]
    assert raftd.stats("taskiq-unstarted").ready == 4
    assert all(client.core.is_closed for client in clients)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_client_of_a_closed_event_loop_is_not_kept(node_url):
    broker = RaftdBroker(node_url, tube="taskiq-closed-loops")

    @broker.task
    async def work():
        pass

    async def send():
        await work.kiq()
        return weakref.ref(await broker._clients.get())

    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(send())
    loop.close()
    del loop
    asyncio.run(send())
    gc.collect()
    assert client() is None


def run_worker(broker, tasks, condition):
    """Send `tasks`, and run a worker until `condition` returns a true value. Return that value."""

    async def run():
        async with broker:
            for task in tasks:
                await task.kiq()
            receiver = asyncio.create_task(run_receiver_task(broker))
            try:
                return await asyncio.to_thread(wait_for, condition, 10)
            finally:
                receiver.cancel()
                await asyncio.gather(receiver, return_exceptions=True)

    return asyncio.run(run())


def is_empty(raftd, tube):
    stats = raftd.stats(tube)
    return not stats.ready + stats.reserved + stats.delayed + stats.buried


@pytest.mark.parametrize("request_by", ["retry", "requeue"])
def test_unacknowledged_task_is_replaced_by_its_retry(node_url, raftd, request_by):
    tube, calls = f"taskiq-replaced-{request_by}", []
    broker = RaftdBroker(node_url, tube=tube).with_middlewares(SimpleRetryMiddleware())

    @broker.task(ack_type="manual", retry_on_error=True)
    async def work(context: Context = TaskiqDepends()):
        calls.append(None)
        if len(calls) > 1:
            await context.ack()
        elif request_by == "requeue":
            await context.requeue()
        else:
            raise ValueError("again")

    run_worker(broker, [work], lambda: is_empty(raftd, tube))
    assert len(calls) == 2


@pytest.mark.parametrize("failing", ["pre_execute", "on_error", "post_execute", "manual"])
def test_unacknowledged_tasks_fail_and_do_not_stall_the_worker(node_url, raftd, failing):
    def fail(*arguments):
        raise ValueError("broken")

    tube = f"taskiq-{failing}"
    middleware = type("Broken", (TaskiqMiddleware,), {failing: fail})()
    broker = RaftdBroker(node_url, tube=tube, prefetch=2).with_middlewares(middleware)

    @broker.task(ack_type="manual" if failing == "manual" else "when_saved")
    async def work():
        fail()

    raftd.set_policy(tube, {"max_attempts": 1})
    run_worker(broker, [work] * 5, lambda: raftd.stats(tube).buried == 5)
    assert raftd.peek_next(tube, "buried").error == "ValueError: broken"


def test_task_fails_if_its_middleware_is_cancelled(node_url, raftd):
    class Cancelled(TaskiqMiddleware):
        def pre_execute(self, message):
            raise asyncio.CancelledError

    tube = "taskiq-cancelled-middleware"
    broker = RaftdBroker(node_url, tube=tube).with_middlewares(Cancelled())

    @broker.task
    async def work():
        pass

    raftd.set_policy(tube, {"max_attempts": 1})
    job = run_worker(broker, [work], lambda: raftd.peek_next(tube, "buried"))
    assert job.error == "CancelledError"


def test_task_that_cancels_itself_is_acknowledged(node_url, raftd):
    tube, calls = "taskiq-aborted", []
    broker = RaftdBroker(node_url, tube=tube)

    @broker.task
    async def work():
        calls.append(None)
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    run_worker(broker, [work], lambda: is_empty(raftd, tube))
    assert len(calls) == 1


def test_task_is_kept_if_its_event_loop_ends(node_url, raftd):
    tube, started = "taskiq-interrupted", asyncio.Event()
    broker = RaftdBroker(node_url, tube=tube).with_result_backend(RaftdResultBackend(node_url))

    @broker.task
    async def work():
        started.set()
        await asyncio.Event().wait()

    async def run():
        task, receiver = await work.kiq(), asyncio.create_task(run_receiver_task(broker))
        await started.wait()
        return task, receiver

    task, _ = asyncio.run(run())
    assert not asyncio.run(task.is_ready())
    wait_for_states(raftd, tube, "ready")


def test_cancelled_task_is_released_if_the_event_loop_outlasts_its_worker(node_url, raftd):
    tube, started = "taskiq-outlasted", asyncio.Event()
    broker = RaftdBroker(node_url, tube=tube)

    @broker.task
    async def work():
        started.set()
        await asyncio.Event().wait()

    async def run():
        async with broker:
            await work.kiq()
            messages = broker.listen()
            callback = asyncio.create_task(Receiver(broker).callback(await anext(messages)))
            await started.wait()
            await messages.aclose()
            callback.cancel()
            await asyncio.to_thread(wait_for_states, raftd, tube, "ready")

    asyncio.run(run())
    assert raftd.peek_next(tube).attempts == 0


@pytest.mark.parametrize("ending", ["cancel", "shutdown", "cancel-and-shutdown"])
def test_task_that_stops_the_event_loop_has_a_failed_attempt(node_url, raftd, ending):
    """`asyncio.run` cancels all tasks, whereas `taskiq worker` only shuts the broker down."""
    tube = f"taskiq-exit-{ending}"
    broker = RaftdBroker(node_url, tube=tube)

    @broker.task
    async def work():
        asyncio.get_running_loop().call_soon(sys.exit, 3)
        await asyncio.Event().wait()

    async def run():
        async with broker if ending == "cancel-and-shutdown" else nullcontext():
            await work.kiq()
            await run_receiver_task(broker)

    def main(runner):
        try:
            runner.run(run())
        finally:
            if ending == "shutdown":
                runner.run(broker.shutdown())

    raftd.set_policy(tube, {"max_attempts": 1})
    with pytest.raises(SystemExit), asyncio.Runner() as runner:
        main(runner)
    wait_for_states(raftd, tube, "buried")
    assert raftd.peek_next(tube, "buried").error == "SystemExit: 3"


def test_task_that_shuts_its_broker_down_runs_once(node_url, raftd):
    """A task can call a function that was written for a script."""
    tube, calls = "taskiq-shutdown", []
    broker = RaftdBroker(node_url, tube=tube).with_result_backend(RaftdResultBackend(node_url))

    @broker.task
    async def work():
        calls.append(None)
        async with broker:
            pass

    run_worker(broker, [work], lambda: is_empty(raftd, tube))
    assert len(calls) == 1


def test_task_is_not_repeated_beside_its_retry(node_url, raftd, monkeypatch):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)

    class Alerting(TaskiqMiddleware):
        async def post_execute(self, message, result):
            if result.is_err:
                await work.kicker().with_labels(queue_name="taskiq-alerts").kiq()

    tube, calls = "taskiq-alerting", []
    broker = RaftdBroker(node_url, tube=tube).with_middlewares(Alerting(), SimpleRetryMiddleware())

    @broker.task(retry_on_error=True)
    async def work():
        calls.append(None)
        if len(calls) == 1:
            raise ValueError("again")

    def is_idle():
        stats = raftd.stats(tube)
        return not stats.ready + stats.reserved + stats.delayed

    raftd.set_policy("taskiq-alerts", {"max_jobs": 1})
    raftd.put("taskiq-alerts", "first")
    use_up_allowance(raftd, "taskiq-alerts")
    run_worker(broker, [work], is_idle)
    assert len(calls) == 2
    assert "TubeFull" in raftd.peek_next(tube, "buried").error


def test_task_is_buried_if_middleware_cannot_publish(node_url, raftd):
    """Taskiq only logs an exception from `post_save`."""

    class Pipeline(TaskiqMiddleware):
        async def post_save(self, message, result):
            await work.kiq("x" * 1_100_000)

    broker = RaftdBroker(node_url, tube="taskiq-pipeline").with_middlewares(Pipeline())

    @broker.task
    async def work(text=""):
        pass

    job = run_worker(broker, [work], lambda: raftd.peek_next("taskiq-pipeline", "buried"))
    assert job.error.startswith("could not publish a message: TooLarge")


def test_task_with_an_oversized_result_is_buried_with_that_cause(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-large")
    broker.with_result_backend(RaftdResultBackend(node_url))

    @broker.task
    async def work():
        return "x" * 1_100_000

    job = run_worker(broker, [work], lambda: raftd.peek_next("taskiq-large", "buried"))
    assert job.error.startswith("could not store the result: TooLarge")


@pytest.mark.parametrize("handler", ["task", "retry"])
def test_handled_publish_error_does_not_keep_the_task(node_url, raftd, handler):
    tube, calls = f"taskiq-handled-{handler}", []
    broker = RaftdBroker(node_url, tube=tube).with_middlewares(SimpleRetryMiddleware())

    @broker.task(retry_on_error=True)
    async def work(text=""):
        calls.append(text)
        with pytest.raises(SendTaskError) if handler == "task" else nullcontext():
            if len(calls) == 1:
                await work.kiq("x" * 1_100_000)

    run_worker(broker, [work], lambda: is_empty(raftd, tube))
    assert len(calls) == (1 if handler == "task" else 2)


def test_task_without_a_result_can_handle_a_publish_error(node_url, raftd):
    tube = "taskiq-handled-without-result"
    broker = RaftdBroker(node_url, tube=tube)

    @broker.task
    async def work(text=""):
        with pytest.raises(SendTaskError):
            await work.kiq("x" * 1_100_000)
        raise NoResultError

    run_worker(broker, [work], lambda: is_empty(raftd, tube))


def test_results_errors_and_progress_are_stored(node_url):
    broker = RaftdBroker(node_url, tube="taskiq-results")
    broker.with_result_backend(RaftdResultBackend(node_url))

    @broker.task
    async def invert(number, progress: ProgressTracker = TaskiqDepends()):
        await progress.set_progress("STARTED", {"number": number})
        return 1 / number

    async def run():
        async with broker:
            tasks = [await invert.kiq(number) for number in (4, 0)]
            assert (await tasks[0].is_ready(), await tasks[0].get_progress()) == (False, None)
            receiver = asyncio.create_task(run_receiver_task(broker))
            try:
                results = [await task.wait_result(0.01, timeout=60) for task in tasks]
                return *results, await tasks[0].get_progress()
            finally:
                receiver.cancel()
                await asyncio.gather(receiver, return_exceptions=True)

    success, failure, progress = asyncio.run(run())
    assert (success.is_err, success.return_value) == (False, 0.25)
    assert (failure.is_err, type(failure.error)) == (True, ZeroDivisionError)
    assert (progress.state, progress.meta) == ("STARTED", {"number": 4})


def test_result_expires(node_url):
    backend = RaftdResultBackend(node_url, result_ttl=0.001)

    async def run():
        await backend.set_result("id", TaskiqResult(is_err=False, return_value=1, execution_time=0))
        async with asyncio.timeout(60):
            while await backend.is_result_ready("id"):
                continue
        await backend.get_result("id")

    with pytest.raises(ResultGetError):
        asyncio.run(run())


def test_task_is_buried_if_its_result_is_too_large(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-large")
    broker.with_result_backend(RaftdResultBackend(node_url))

    @broker.task
    async def work():
        return "x" * 1_100_000

    job = run_worker(broker, [work], lambda: raftd.peek_next("taskiq-large", "buried"))
    assert "TooLarge" in job.error


async def run_next_task(broker):
    messages = broker.listen()
    await asyncio.create_task(Receiver(broker, max_async_tasks=1).callback(await anext(messages)))


@pytest.mark.parametrize("error", ["unknown task 'new'", "not a Taskiq message"])
def test_skipped_message_is_buried(node_url, raftd, error):
    tube = f"q{uuid4()}"
    broker, sender = (RaftdBroker(node_url, tube=tube) for _ in range(2))

    async def run():
        async with broker, sender:
            if "unknown" in error:
                await sender.task("new")(lambda: None).kiq()
            else:
                raftd.put(tube, "not a task")
            id = raftd.peek_next(tube).id
            await run_next_task(broker)
            await asyncio.to_thread(raftd.wait, id, 10)

    asyncio.run(run())
    assert [job.error for job in raftd.find(tube, state="buried")] == [error]


def test_receiver_with_its_own_callback_starts_the_attempt(node_url, raftd):
    class OwnReceiver(Receiver):
        async def callback(self, message, raise_err=False):
            await message.ack()

    async def run():
        async with (broker := RaftdBroker(node_url, tube="taskiq-own-receiver")):
            messages = broker.listen()
            await asyncio.create_task(OwnReceiver(broker).callback(message=await anext(messages)))

    raftd.put("taskiq-own-receiver", "not a task")
    asyncio.run(run())
    assert raftd.peek_next("taskiq-own-receiver", "buried").error == "not a Taskiq message"


def test_only_tasks_that_have_started_are_in_progress(node_url, raftd):
    """If the worker crashes, the cluster counts a failed attempt for the jobs in progress."""
    broker = RaftdBroker(node_url, tube="taskiq-started")
    raftd.put_many("taskiq-started", ["a", "b", "c"])

    async def run():
        async with broker:
            messages = broker.listen()
            first, second, third = [await anext(messages) for _ in range(3)]
            assert third.data == b"c"
            first.attempt.start()
            second.attempt.start()
            await (await broker._clients.get()).flush()
            return [job.running_for is not None for job in raftd.find("taskiq-started")]

    assert asyncio.run(run()) == [True, True, False]


@pytest.mark.parametrize("ack_type", ["when_received", "when_saved"])
def test_worker_warns_if_an_early_acknowledgement_defeats_a_limit(
    node_url, raftd, caplog, ack_type
):
    broker = RaftdBroker(node_url, tube=ack_type)
    raftd.set_policy(ack_type, {"concurrency": 1})

    @broker.task(ack_type=ack_type)
    async def work():
        await asyncio.sleep(0.02)

    async def run():
        async with broker:
            await work.kiq()
            await run_next_task(broker)
            await (await broker._clients.get()).policy(ack_type)  # follows the worker's read

    asyncio.run(run())
    assert ("(concurrency) does not apply" in caplog.text) == (ack_type == "when_received")


def test_tube_with_max_attempts_does_not_discard_a_retry(node_url, raftd):
    broker = RaftdBroker(node_url, tube="taskiq-retried").with_middlewares(SimpleRetryMiddleware())
    raftd.set_policy("taskiq-retried", {"ttl_s": 600, "max_attempts": 3})

    @broker.task(retry_on_error=True)
    async def fail():
        raise ValueError

    async def run():
        messages, receiver = broker.listen(), Receiver(broker, max_async_tasks=1)
        await fail.kiq()
        first = await anext(messages)
        await asyncio.create_task(receiver.callback(first))
        retry = await anext(messages)
        await broker.shutdown()
        return [message.attempt._job._reservation.job.ttl_left_ms for message in (first, retry)]

    assert [left_ms is None for left_ms in asyncio.run(run())] == [False, True]


def test_prefetched_task_does_not_start_after_its_time_to_live(node_url, raftd):
    broker, started = RaftdBroker(node_url, tube="taskiq-perishable"), []

    @broker.task
    async def work(name):
        started.append(name)

    async def run():
        messages, receiver = broker.listen(), Receiver(broker, max_async_tasks=1)
        await work.kiq("first")  # with a subscription, the next job cannot expire in its tube
        await asyncio.create_task(receiver.callback(await anext(messages)))
        raftd.set_policy("taskiq-perishable", {"ttl_s": 0.5})
        with suspend_expiry():
            await work.kiq("late")
            late = await anext(messages)
        raftd.set_policy("taskiq-perishable", {"ttl_s": 600})  # for the next job
        id = late.attempt._job.id
        await asyncio.sleep(0.5)  # the time to live
        await asyncio.wait([asyncio.create_task(receiver.callback(late))])
        await work.kiq("next")
        await asyncio.create_task(receiver.callback(await anext(messages)))
        await broker.shutdown()
        return id

    assert (raftd.wait(asyncio.run(run()), 10).outcome, started) == ("expired", ["first", "next"])


def test_prefetched_task_does_not_start_after_its_cancellation(node_url, raftd):
    broker, started = RaftdBroker(node_url, tube="taskiq-cancelled"), []

    @broker.task
    async def work():
        started.append(True)

    async def run():
        messages, receiver = broker.listen(), Receiver(broker, max_async_tasks=1)
        await work.kiq()
        message = await anext(messages)
        job = message.attempt._job
        raftd.cancel(job.id)
        await asyncio.to_thread(wait_for, lambda: job.cancelled)
        await asyncio.wait([asyncio.create_task(receiver.callback(message))])
        ending = await asyncio.to_thread(raftd.wait, job.id, 10)
        await broker.shutdown()
        return ending.outcome

    assert (asyncio.run(run()), started) == ("cancelled", [])


@pytest.mark.parametrize(
    ("prefetch", "limits", "reserved"),
    [
        ({}, {"max_async_tasks": 1}, 1),
        ({}, {"max_async_tasks": 2, "max_prefetch": 3}, 5),
        ({}, {"max_async_tasks": 500}, 100),
        ({}, {}, 100),
        ({}, {"max_async_tasks": 100, "executor": ThreadPoolExecutor(3)}, 6),
        ({"prefetch": 30}, {"max_async_tasks": 1}, 30),
    ],
)
def test_worker_reserves_as_many_tasks_as_it_can_take(node_url, raftd, prefetch, limits, reserved):
    tube = f"taskiq-{uuid4().hex}"
    broker = RaftdBroker(node_url, tube=tube, **prefetch)
    broker.task("work")(lambda: None)
    raftd.put_many(tube, ["task"] * 101)

    async def run():
        Receiver(broker, **limits)
        async with aclosing(broker.listen()) as messages:
            await anext(messages)
            return await asyncio.to_thread(raftd.stats, tube)

    assert asyncio.run(run()).reserved == reserved
