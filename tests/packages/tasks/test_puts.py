"""Batches, successors, `is_new`, tasks by name, and the timeout of an application."""

import asyncio
import time
from contextlib import nullcontext, suppress
from contextvars import copy_context
from unittest.mock import patch

import pytest

from raftd.client import AsyncClient, Client, RaftdError, TubeFull, Unreachable, internal
from raftd.client.core.pending_requests import Requests
from raftd.protocol.schema.operations import DeleteAndPut, Put
from raftd.tasks import App, step_sync
from raftd.tasks.attempt import RunningTask
from raftd.testing import run_tasks
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url

pytestmark = pytest.mark.slow


@pytest.fixture
def index(app):
    @app.task
    def index(id: int) -> None: ...

    return index


@pytest.fixture(params=["with", "async with"])
def in_batch(app, request):
    """A function that calls its argument in a batch."""

    async def call_async(function):
        async with app.batch():
            await asyncio.to_thread(function)

    def call(function):
        with app.batch():
            function()

    return call if request.param == "with" else lambda function: asyncio.run(call_async(function))


def list_ids(queue, task):
    return [job.json["id"] for job in queue.find(task.tube)]


def test_code_that_outlives_its_batch_is_told_so(app, index):
    with app.batch():
        background = copy_context()
    with pytest.raises(RuntimeError, match="has not ended"):
        background.run(index.put_on_success, 1)


def test_is_new_shows_whether_a_put_was_dropped(queue, index):
    unique, keyed = index.using(unique="doc-1"), index.using(key=index.tube)
    first = unique.put_sync(1)
    with queue.reserve(index.tube):
        dropped, follower = unique.put_sync(2), asyncio.run(unique.using(replace=True).put(3))
        replaced = unique.using(replace=True).put_sync(4)
    assert (first.is_new, dropped.is_new, dropped.id) == (True, False, first.id)
    assert (follower.is_new, replaced.is_new, replaced.id) == (True, False, follower.id)
    assert [keyed.put_sync(5).is_new, keyed.put_sync(5).is_new] == [True, False]
    assert (index.put_sync(6).is_new, index.job(first.id).is_new) == (True, False)
    assert list_ids(queue, index) == [4, 5, 6]


def test_batch_puts_its_jobs_in_order_when_it_ends(queue, index, in_batch):
    def handle_request():
        for id in range(1_500):
            index.put_on_success(id)
        for id in (-1, -2):
            index.using(unique="doc", replace=True, delay=60).put_on_success(id)
        assert not list_ids(queue, index)

    in_batch(handle_request)
    assert list_ids(queue, index) == [*range(1_500), -2]
    with pytest.raises(RuntimeError, match=r"app.batch\(\)"):
        index.put_on_success(1)


def test_batch_that_fails_puts_nothing(queue, index, in_batch):
    with pytest.raises(ZeroDivisionError):
        in_batch(lambda: (index.put_on_success(1), 1 / 0))
    assert not list_ids(queue, index)


def test_rejected_put_does_not_stop_the_others_of_a_batch(app, queue, index, in_batch):
    other = app.task(name="other")(lambda id: None)
    queue.set_policy(index.tube, {"max_jobs": 1})
    with pytest.raises(TubeFull) as raised:
        in_batch(lambda: [task.put_on_success(1) for task in (index, index, other)])
    assert raised.value.__notes__ == ["2 of the 3 jobs of the batch have been put."]
    assert list_ids(queue, other) == [1]


@pytest.fixture
def sent(monkeypatch):
    """The operations that clients have sent."""
    operations, write = [], Requests._write

    def record(core, pending, now_s):
        operations.append(pending.operation)
        write(core, pending, now_s)

    monkeypatch.setattr(Requests, "_write", record)
    return operations


def count_jobs(operations):
    return [len(each.jobs) for each in operations if type(each) is Put]


def test_consecutive_jobs_of_a_batch_share_a_put(queue, index, in_batch, sent):
    tagged = index.using(headers={"tenant": "one"})
    tasks = [index] * 1_100 + [tagged] * 2 + [index.using(key=index.tube)] + [index] * 3
    in_batch(lambda: [task.put_on_success(id) for id, task in enumerate(tasks)])
    assert count_jobs(sent) == [1_000, 100, 1, 1, 1, 3]
    assert list_ids(queue, index) == list(range(len(tasks)))


def test_large_jobs_of_a_batch_are_divided_among_puts(app, in_batch, sent):
    store = app.task(name="store")(lambda text: None)
    in_batch(lambda: [store.put_on_success("x" * 4_000) for _ in range(300)])
    assert count_jobs(sent) == [65, 65, 65, 65, 40]


def test_jobs_of_a_rejected_put_are_repeated_before_later_jobs(app, queue, index, in_batch):
    other = app.task(name="other")(lambda id: None)
    queue.set_policy(index.tube, {"max_jobs": 70})
    with pytest.raises(TubeFull) as raised:
        in_batch(lambda: [*map(index.put_on_success, range(80)), other.put_on_success(1)])
    assert raised.value.__notes__ == ["71 of the 81 jobs of the batch have been put."]
    assert list_ids(queue, index) == list(range(70))
    assert max(job.id for job in queue.find(index.tube)) < next(queue.find(other.tube)).id


def test_batch_waits_for_one_timeout_in_an_outage(index, monkeypatch):
    rounds = []

    def fail(calls):
        rounds.append(calls)
        return [Unreachable("no node")] * len(calls)

    monkeypatch.setattr(internal, "call_all", fail)
    with pytest.raises(Unreachable), index.app.batch():
        list(map(index.put_on_success, range(3_000)))
    assert len(rounds) == 1


def test_consecutive_successors_share_a_put(app, queue, index, sent):
    @app.task
    def fan_out() -> None:
        for id in range(100):
            index.using(delay=60 + id // 70).put_on_success(id)

    fan_out.put_sync()
    run_tasks(app.url, app)
    (step,) = (each for each in sent if type(each) is DeleteAndPut)
    assert count_jobs(step.puts) == [70, 30]
    assert list_ids(queue, index) == list(range(100))


def test_jobs_of_an_inner_batch_wait_for_the_outer_batch(app, queue, index, in_batch):
    def handle_request():
        with app.batch():
            index.put_on_success(1)
        with suppress(KeyError), app.batch():
            index.put_on_success(2)
            raise KeyError
        assert not list_ids(queue, index)

    in_batch(handle_request)
    assert list_ids(queue, index) == [1]


def test_batch_does_not_wait_for_the_running_task(app, queue, in_batch):
    index = App(app.name, url=app.url).task(name="index")(lambda id: None)

    def save_row():
        index.put_on_success(1)
        index.using(key=index.tube).put_on_success(2)

    @app.task
    def load() -> None:
        in_batch(save_row)
        index.put_on_success(3)
        raise ConnectionError

    load.put_sync()
    for expected in [1, 2], [1, 2, 1]:
        run_tasks(app.url, app, raise_errors=False, skip_backoff=True)
        assert list_ids(queue, index) == expected


@pytest.mark.parametrize(
    ("count", "size", "problem"),
    [(1_001, 1, "at most 1,000 jobs"), (3, 500_000, "its jobs cannot be put")],
)
def test_successors_that_can_never_be_put_end_the_job_at_once(app, queue, count, size, problem):
    second = app.task(name="second")(lambda text: None)

    @app.task
    def fan_out() -> None:
        for _ in range(count):
            second.put_on_success("x" * size)

    job = fan_out.put_sync()
    assert [run.outcome for run in run_tasks(app.url, app)] == ["dead-lettered"]
    assert problem in job.status_sync().error
    assert not list(queue.find(second.tube))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["plain", "with a key", "in a batch"])
def test_a_task_continues_under_its_own_unique_key(app, queue, is_async, how):
    pages = []

    def read(page: int) -> None:
        pages.append((page, task.put_sync(9).is_new))
        if page < 3:
            key = f"{task.tube}{page}" if how == "with a key" else None
            with app.batch() if how == "in a batch" else nullcontext():
                task.using(key=key).put_on_success(page + 1)

    async def read_async(page: int) -> None:
        await asyncio.to_thread(read, page)

    task = app.task(read_async if is_async else read).using(unique="import")
    task.put_sync(1)
    assert [run.outcome for run in run_tasks(app.url, app)] == ["done"] * 3
    assert pages == [(1, False), (2, False), (3, False)]
    assert task.put_sync(3).is_new


def test_a_step_cannot_continue_under_the_key_of_its_job(app):
    def turn_page() -> None:
        with app.batch():
            read.put_on_success()

    read = app.task(name="read")(lambda: step_sync("next", turn_page)).using(unique="import")
    job = read.put_sync()
    run_tasks(app.url, app, raise_errors=False)
    assert "own unique key is inside a step" in job.status_sync().error


def test_a_task_is_done_if_a_replacement_has_just_taken_its_key(app, queue, monkeypatch):
    pages, duplicate_found = [], RunningTask.duplicate_found

    @app.task
    def read(page: int) -> None:
        pages.append(page)
        if page == 1:
            read.using(unique="import").put_on_success(2)

    def replace_first(*arguments):
        read.using(unique="import", replace=True).put_sync(7)
        return duplicate_found(*arguments)

    monkeypatch.setattr(RunningTask, "duplicate_found", replace_first)
    read.using(unique="import").put_sync(1)
    assert [run.outcome for run in run_tasks(app.url, app)] == ["done"] * 2
    assert pages == [1, 7]


def test_plain_put_uses_the_public_method_of_the_client(index):
    with patch.object(Client, "put", return_value=7) as put:
        assert index.using(delay=5).put_sync(1).id == 7
    put.assert_called_once_with(index.tube, index.encode(1), delay=5)
    with patch.object(AsyncClient, "put", return_value=8):
        assert asyncio.run(index.put(1)).id == 8


def test_tasks_can_be_found_by_name_or_tube(app, index):
    assert dict(app.tasks) == {"index": index}
    assert app.tasks["index"] is app.tasks[index.tube] is index
    with pytest.raises(KeyError, match="has no task 'idnex'"):
        app.tasks["idnex"]


@pytest.mark.extended
def test_timeout_limits_each_call_without_a_quorum(tmp_path):
    with LocalCluster(tmp_path, 3) as cluster:
        app = App("shop", url=url(cluster), timeout=0.5)
        send = app.task(name="send")(lambda: None)
        job = App("shop", url=url(cluster)).task(name="send")(lambda: None).put_sync()
        for node in (1, 2):
            cluster.kill(node)

        def put_batch():
            with app.batch():
                send.put_on_success()

        job, began = send.job(job.id), time.monotonic()
        calls = (
            send.put_sync,
            lambda: asyncio.run(send.put()),
            put_batch,
            job.status_sync,
            app.apply,
        )
        for call in calls:
            with pytest.raises(RaftdError):
                call()
        assert time.monotonic() - began < 25  # a single call has 30 seconds by default
