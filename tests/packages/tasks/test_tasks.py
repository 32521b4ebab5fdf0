"""Putting tasks, running them with `run_tasks`, and following their jobs."""

import asyncio
import multiprocessing
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext
from contextvars import copy_context
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from raftd.client import NotFound, ResultGone, TimedOut
from raftd.tasks import App, TaskBody, TaskFailed, TaskStatus, clients, current_failure, current_job
from raftd.testing import run_async_tasks, run_tasks
from raftd.testing.local_cluster import wait_for

pytestmark = pytest.mark.slow


def list_outcomes(app, **options):
    return [run.outcome for run in run_tasks(app.url, app, raise_errors=False, **options)]


def test_any_caller_can_put_any_task(app, queue):
    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.task(name="noop")
    async def do_nothing() -> None: ...

    async def call():
        jobs = await double.put(2), await do_nothing.put()
        await run_async_tasks(app.url, app)
        return [await job.result(20) for job in jobs], await jobs[0].status()

    for _ in range(2):  # each event loop has its own client, and closes it
        assert asyncio.run(call()) == ([4, None], TaskStatus("done", 0, "", result=4))
        assert not any(loop.is_closed() for loop, *_ in clients._open)
    job, other = double.put_sync(number=3), queue.put(f"{app.name}.noop", "{}")
    with pytest.raises(TimedOut):
        job.result_sync(0.01)
    assert list_outcomes(app) == ["done", "done"]
    assert (job.result_sync(20), do_nothing.job(other).result_sync(20)) == (6, None)


@pytest.mark.parametrize("dead_letter", [None, "dead"])
def test_status_follows_a_job_until_it_is_dead(app, queue, dead_letter):
    seen = []

    @app.task(max_attempts=2, backoff=[600], dead_letter=dead_letter)
    def fail() -> int:
        seen.append(job.status_sync().state)
        raise KeyError(current_job().attempts)

    job = fail.put_sync()
    assert job.status_sync() == TaskStatus("waiting", 0, "")
    assert list_outcomes(app, skip_backoff=True) == ["failed"]
    assert job.status_sync() == TaskStatus("waiting", 1, "KeyError: 0")
    assert list_outcomes(app) == ["failed"]
    assert (job.status_sync(), seen) == (TaskStatus("dead", 2, "KeyError: 1"), ["running"] * 2)
    with pytest.raises(TaskFailed, match="has ended as dead: KeyError: 1") as raised:
        job.result_sync(20)
    assert pickle.loads(pickle.dumps(raised.value)).outcome == "dead"


def test_job_of_another_task_is_not_found(app):
    mine, other = (app.task(name=name)(lambda: 1) for name in ("mine", "other"))
    done = other.put_sync()
    run_tasks(app.url, app)
    waiting = other.using(open_for=600).put_sync()
    calls = [(waiting.id, name) for name in ("status", "cancel", "close")]
    for id, name in [
        *calls,
        (done.id, "result"),
        (done.id, "status"),
        *((id, "status") for id in (10**9, 10**30, -1)),
    ]:
        with pytest.raises(NotFound):
            getattr(mine.job(id), f"{name}_sync")()
        with pytest.raises(NotFound):
            asyncio.run(getattr(mine.job(id), name)())
    assert waiting.status_sync().state == "open"
    asyncio.run(waiting.cancel())
    assert waiting.status_sync().state == "cancelled"


def test_result_that_was_not_kept(app):
    job = app.task(name="one", retain_s=0)(lambda: 1).put_sync()
    run_tasks(app.url, app)
    with pytest.raises(ResultGone, match="not retained"):
        job.result_sync(20)


def test_options_apply_only_to_their_put(app, queue):
    @app.task
    def wait(delay: int) -> None: ...

    later = wait.using(delay=600, priority=3)
    job = queue.peek(later.using(headers={"a": "b"}).put_sync(delay=1).id)
    assert (job.state, job.priority, job.headers) == ("delayed", 3, {"a": "b"})
    assert queue.peek(wait.put_sync(delay=600).id).state == "ready"
    for once in wait.using(key=app.name), wait.using(unique="a"):
        assert once.put_sync(1).id == asyncio.run(once.put(1)).id


def test_debounced_task_runs_once_with_the_last_arguments(app, queue):
    indexed = []
    index = app.task(name="index")(lambda version: indexed.append(version))
    debounced = index.using(replace=True, delay=600, max_delay=3600).using(unique="page-7")

    first = debounced.put_sync(1)
    assert asyncio.run(debounced.put(2)).id == first.id
    assert list_outcomes(app) == []
    assert 300 < queue.peek(first.id).left <= 600

    assert debounced.using(max_delay=0.001).put_sync(3).id == first.id
    wait_for(lambda: queue.peek(first.id).state == "ready", 20)
    assert (list_outcomes(app), indexed) == (["done"], [3])


def test_unique_key_is_released_as_the_options_specify(app, queue):
    task = app.task(name="index")(lambda: None)
    until_reserved = task.using(unique="a", until="reserved", ttr=600)
    first = until_reserved.put_sync()
    with queue.reserve(task.tube, timeout=20) as running:
        assert (running.id, running.ttr) == (first.id, 600)
        assert until_reserved.put_sync().id != first.id

    brief = task.using(unique="b", unique_for=0.01)
    first = brief.put_sync()
    wait_for(lambda: brief.put_sync().id != first.id, 20)


def test_successor_has_the_options_of_its_task(app, queue):
    ship = app.task(name="ship")(lambda: None)
    app.task(name="pay")(lambda: ship.using(delay=600, ttr=30).put_on_success()).put_sync()
    assert list_outcomes(app) == ["done"]
    assert [(job.delay, job.ttr) for job in queue.find(ship.tube)] == [(600, 30)]


def test_option_of_a_unique_key_requires_the_key(app):
    task = app.task(name="index")(lambda: None).using(replace=True)
    for incomplete in task, task.using(open_for=600):
        with pytest.raises(TypeError, match="replace requires the option unique"):
            incomplete.put_sync()


def test_task_knows_its_last_attempt_and_the_time_of_its_put(app):
    @app.task(max_attempts=2)
    def check() -> None:
        seen.append((current_job().is_last_attempt, current_job().created_at.tzinfo))
        raise KeyError

    seen = []
    with pytest.raises(KeyError):
        check()
    check.put_sync()
    list_outcomes(app, skip_backoff=True)
    list_outcomes(app)
    assert seen == [(False, UTC), (False, UTC), (True, UTC)]


@pytest.mark.parametrize("is_async", [False, True])
def test_successor_is_put_once_and_only_after_success(app, is_async):
    shipped = []
    ship = app.task(name="ship")(lambda order: shipped.append(order))

    def pay(order: int) -> int:
        ship.put_on_success(order)
        return 6 // current_job().attempts

    async def pay_async(order: int) -> int:
        return pay(order)

    job = app.task(pay_async if is_async else pay).put_sync(7)
    assert list_outcomes(app, skip_backoff=True) == ["failed"]
    assert list_outcomes(app) == ["done", "done"]
    assert (shipped, job.result_sync(20)) == ([7], 6)


def test_parent_waits_until_it_is_closed_and_reads_its_children(app):
    @app.task
    def square(number: int) -> int:
        return number**2

    @app.task
    async def add() -> int:
        squares = await square.child_results()
        assert square.child_results_sync() == squares
        return sum(squares)

    parent = add.using(open_for=600).put_sync()
    for number in 2, 3:
        square.using(parent=parent.id).put_sync(number)
    app.task(name="other")(lambda: "text").using(parent=parent.id).put_sync()
    assert list_outcomes(app) == ["done"] * 3
    parent.close_sync()
    run_tasks(app.url, app)
    assert parent.result_sync(20) == 13


def test_put_without_await_fails_the_attempt(app):
    other = app.task(name="other")(lambda: None)

    @app.task
    def forget() -> None:
        other.put()

    forget.put_sync()
    with pytest.raises(RuntimeError, match=r"put\(\) was called without `await`.*put_sync"):
        run_tasks(app.url, app)


def test_run_does_not_wait_for_the_threads_of_its_lifespan(app):
    @asynccontextmanager
    async def lifespan():
        stop = threading.Event()
        listener = asyncio.create_task(asyncio.to_thread(stop.wait, 20))
        yield
        stop.set()
        assert await listener

    app = App(app.name, lifespan=lifespan, url=app.url)

    @app.task
    async def pause() -> None:
        await asyncio.sleep(0)

    pause.put_sync()
    assert list_outcomes(app) == ["done"]


def test_lifespan_surrounds_each_run(app):
    events = []

    @asynccontextmanager
    async def lifespan():
        yield asyncio.get_running_loop()
        events.append("left")

    app = App(app.name, lifespan=lifespan, url=app.url)

    @app.task
    async def check() -> None:
        events.append(app.state is asyncio.get_running_loop())

    for run in run_tasks, lambda *arguments: asyncio.run(run_async_tasks(*arguments)):
        check.put_sync()
        run(app.url, app)
    assert events == [True, "left"] * 2


def test_fake_state_replaces_the_lifespan_of_a_run(app):
    app = App(app.name, lifespan=lambda: nullcontext("real"), url=app.url)
    read = app.task(name="read")(lambda: app.state)
    for run in run_tasks, lambda *arguments: asyncio.run(run_async_tasks(*arguments)):
        job = read.put_sync()
        with app.using_state("fake"):
            run(app.url, app)
        assert job.result_sync() == "fake"
    job = read.put_sync()
    run_tasks(app.url, app)
    assert job.result_sync() == "real"


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_puts_work_after_a_fork(app, queue):
    task = app.task(name="noop")(lambda: None)

    def put():
        task.put_sync()
        asyncio.run(task.put())

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(task.put())
        put()
        (child := multiprocessing.get_context("fork").Process(target=put)).start()
        child.join(60)
        runner.run(task.put())
    assert (child.exitcode, queue.stats(task.tube).ready) == (0, 6)


def test_chain_runs_through_more_tasks_than_one_reserve_can_name(app):
    def step(number: int) -> None:
        if number:
            tasks[number - 1].put_on_success(number - 1)

    tasks = [app.task(name=f"step{number:03}")(step) for number in range(101)]
    tasks[4].put_sync(4)
    assert list_outcomes(app) == ["done"] * 5


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


def test_unset_fields_and_zones_reach_the_task_on_each_path(app, queue):
    seen, due = [], datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin"))

    @app.task(max_attempts=1)
    def update(patch: Patch, at: datetime = due) -> None:
        seen.append((patch.model_dump(exclude_unset=True), at.tzinfo))
        assert len(seen) > 1

    @app.task
    def forward() -> None:
        update.put_on_success(Patch(name="successor"), due)
        update.spawn_sync("child", Patch(name="child"), due).result_sync()

    dead = update.put_sync(Patch(name="replayed"), due)
    assert (list_outcomes(app), dead.status_sync().state) == (["failed"], "dead")
    queue.kick_job(dead.id)
    update.using(unique="a").put_sync(Patch(email="unique"), due)
    queue.put_many(update.tube, [update.encode(Patch(email="many")), update.encode(Patch())])
    body = update.encode(Patch(name="outbox"), due)
    id = queue.put(update.tube, TaskBody(bytes(body), body.traits), key=app.name)
    assert queue.put(update.tube, bytes(body), key=app.name) == id  # the same fingerprint
    assert (queue.peek(id).body, queue.peek(id).headers) == (body, {})
    forward.put_sync()
    list_outcomes(app)
    names = "replayed", "replayed", "outbox", "child", "successor"
    patches = [{"email": "unique"}, {"email": "many"}, {}, *({"name": name} for name in names)]
    assert sorted(seen, key=repr) == sorted(((each, due.tzinfo) for each in patches), key=repr)


@pytest.mark.parametrize("is_async", [False, True])
def test_task_cannot_wait_without_a_limit_for_a_job_of_its_worker(app, is_async):
    price = app.task(name="price")(lambda: 7)

    def quote(id: int) -> int:
        return (price.job(id) if id else price.put_sync()).result_sync()

    async def quote_async(id: int) -> int:
        return await (price.job(id) if id else await price.put()).result()

    task = app.task(backoff=[600])(quote_async if is_async else quote)
    ended, delayed = price.put_sync(), price.using(delay=600).put_sync()
    run_tasks(app.url, app)
    jobs = [task.put_sync(id) for id in (0, delayed.id, ended.id)]
    list_outcomes(app)
    new, early, late = (job.status_sync() for job in jobs)
    assert (new.state, new.attempts, "with spawn()" in new.error) == ("dead", 1, True)
    assert (early.state, early.attempts, "with spawn()" in early.error) == ("waiting", 1, True)
    assert late.result == 7


def test_task_can_wait_with_a_timeout_or_for_another_worker(app):
    near = app.task(name="near")(lambda: 1)
    other = App(f"{app.name}-other", url=app.url)
    far = other.task(name="far")(lambda: 2)

    @app.task
    def quote() -> int:
        with pytest.raises(TimedOut):
            near.put_sync().result_sync(0.01)
        job = far.put_sync()
        (worker := threading.Thread(target=run_tasks, args=(app.url, other))).start()
        worker.join()
        return job.result_sync()

    job = quote.put_sync()
    run_tasks(app.url, app)
    assert job.result_sync(20) == 2


def test_timeout_does_not_repeat_a_job_of_the_same_worker(app):
    charges = []
    charge = app.task(name="charge")(lambda: charges.append(1))

    @app.task(backoff=[600])
    def order(key: str | None) -> None:
        (charge.using(key=key) if key else charge).put_sync().result_sync(0.01)

    jobs = order.put_sync(None), order.put_sync(f"{app.name}-order")
    list_outcomes(app)
    plain, keyed = (job.status_sync() for job in jobs)
    assert (plain.state, plain.attempts, "with spawn()" in plain.error) == ("dead", 1, True)
    assert (keyed.state, keyed.attempts, len(charges)) == ("waiting", 1, 2)


def test_ordered_task_can_wait_for_children_in_its_own_tube(app):
    @app.task(ordered=True)
    async def descend(depth: int) -> int:
        return 1 + await (await descend.spawn("child", depth - 1)).result() if depth else 0

    jobs = descend.put_sync(2), descend.put_sync(0)
    run_tasks(app.url, app)
    assert [job.status_sync().result for job in jobs] == [2, 0]


def test_background_thread_can_call_current_job_while_a_task_runs(app):
    with ThreadPoolExecutor(1) as background:
        background.submit(int).result()

        @app.task
        def fan_out() -> list[int]:
            assert background.submit(current_failure).result() is None
            own = background.submit(copy_context().run, current_job).result()
            return [own.id, background.submit(current_job).result().id]

        job = fan_out.put_sync()
        run_tasks(app.url, app)
    assert job.result_sync(20) == [job.id, 0]
