"""Steps, sleeps, signals and children, on a real node."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Self
from uuid import UUID, uuid4

import pytest

from raftd.client import NotFound, internal
from raftd.tasks import (
    App,
    DeadLetter,
    Signal,
    Snooze,
    StepFailed,
    TaskFailed,
    current_failure,
    current_job,
    sleep,
    sleep_sync,
    step,
    step_sync,
)
from raftd.testing.local_cluster import wait_for
from tests.packages.tasks.effects import run

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)


@dataclass
class Approval:
    by: str


@dataclass
class Receipt:
    id: UUID
    at: datetime


approval = Signal("approval", Approval)


def declare_order(app, effects, is_async):
    """Declare the same workflow as an `async def` task or as an ordinary function."""

    @app.task(max_attempts=2)
    def pack(item: str) -> str:
        return effects.run(item)

    async def order_async(items: list[str]) -> list[str]:
        await effects.step("charge")
        await sleep("pause", DAY)
        try:
            if await approval.wait(timeout=DAY) is None:
                return [await effects.step("refund")]
            children = [await pack.spawn(f"pack-{item}", item) for item in items]
            return [await child.result() for child in children] + [await effects.step("ship")]
        except (StepFailed, TaskFailed) as failure:
            await effects.step("refund")
            return [failure.error, await effects.step("apologize")]

    def order_sync(items: list[str]) -> list[str]:
        def do(name):
            return step_sync(name, effects.run, name)

        do("charge")
        sleep_sync("pause", DAY)
        try:
            if approval.wait_sync(timeout=DAY) is None:
                return [do("refund")]
            children = [pack.spawn_sync(f"pack-{item}", item) for item in items]
            return [child.result_sync() for child in children] + [do("ship")]
        except (StepFailed, TaskFailed) as failure:
            do("refund")
            return [failure.error, do("apologize")]

    return app.task(name="order", max_attempts=2)(order_async if is_async else order_sync)


@pytest.fixture(params=[True, False], ids=["async", "sync"])
def order(request, app, effects):
    return declare_order(app, effects, request.param)


@pytest.fixture
def approved(order):
    job = order.put_sync(["a", "b"])
    assert approval.send_sync(job, Approval("Ann"))
    return job


# -- the course of a workflow -------------------------------------------------------------------


def test_job_waits_without_a_worker_and_continues_where_it_stopped(app, queue, order, effects):
    job = order.using(unique="order-7").put_sync(["a", "b"])
    assert run(app) == ["suspended"]
    status = job.status_sync()
    assert (status.state, status.awaits, status.checkpoints) == ("waiting", "deadline:pause", 2)
    assert (queue.stats(order.tube).reserved, queue.stats(order.tube).ready) == (0, 0)
    assert queue.send_signal(job.id, "pause")
    run(app)
    assert job.status_sync().awaits == "signal:approval"
    assert asyncio.run(approval.send(order.find_sync("order-7"), Approval("Ann")))
    assert not approval.send_sync(job, Approval("Bob"))
    run(app)
    assert job.result_sync(0) == ["A", "B", "SHIP"]
    assert effects == ["charge", "a", "b", "ship"]


def test_whole_workflow_runs_without_waiting_for_its_timeouts(app, order, effects):
    job = order.put_sync(["a"])
    assert run(app, skip_waits=True) == ["done"]
    assert (job.result_sync(0), effects) == (["REFUND"], ["charge", "refund"])
    assert not approval.send_sync(job, Approval("Ann"))


def test_timeout_counts_from_the_first_attempt_and_stays_final(app, queue, effects):
    @app.task
    async def remind() -> bool:
        value = await approval.wait(timeout=1)
        await effects.step("mail")
        return value is None

    job, effects.failures["mail"] = remind.put_sync(), 1
    run(app)
    began_s, left_s = time.monotonic(), queue.peek(job.id).left
    time.sleep(0.3)
    queue.kick(remind.tube)
    run(app)
    assert queue.peek(job.id).left <= left_s - 0.3
    while not effects and time.monotonic() < began_s + 30:
        run(app)
    assert not approval.send_sync(job, Approval("Ann"))
    run(app)
    assert job.result_sync(0) is True


def test_signal_that_arrives_just_before_the_wait_is_not_missed(app):
    @app.task
    def wait() -> str:
        approval.send_sync(wait.job(current_job().id), Approval("Ann"))
        return approval.wait_sync().by

    job = wait.put_sync()
    assert (run(app), job.result_sync(0)) == (["done"], "Ann")


def test_signal_with_the_name_of_a_child_does_not_end_the_wait_for_it(app, queue):
    pack = app.task(name="pack")(lambda: None).using(delay=DAY)
    job = app.task(name="ship")(lambda: pack.spawn_sync("pack").result_sync()).put_sync()
    queue.send_signal(job.id, "pack")
    assert (run(app), job.status_sync().awaits) == (["suspended"], "result:pack")


def test_signal_is_checked_and_reaches_only_a_job_of_its_task(app, queue, order):
    job = order.put_sync([])
    with pytest.raises(ValueError, match="invalid value for signal 'approval'"):
        approval.send_sync(job, "yes")
    with pytest.raises(NotFound):
        approval.send_sync(order.job(queue.put(f"{app.name}.other", "")), Approval("Ann"))
    queue.send_signal(job.id, "approval", json={"name": "Ann"})
    run(app, skip_waits=True)
    assert "the value of signal 'approval' is invalid" in job.status_sync().error


def test_middleware_sees_a_wait_as_a_normal_end_and_successors_are_put_once(app, effects):
    @contextmanager
    def transaction(job):
        yield
        effects.append("commit")

    app = App(app.name, url=app.url, middleware=[transaction])
    notify = app.task(name="notify")(lambda: effects.run("notify"))

    @app.task
    def nap() -> None:
        notify.put_on_success()
        sleep_sync("nap", DAY)

    nap.put_sync()
    run(app, skip_waits=True)
    assert effects == ["commit", "commit", "notify", "commit"]


def test_child_continues_the_trace_and_a_wait_is_no_error(app, spans):
    pack = app.task(name="pack")(lambda: 1)
    app.task(name="ship")(lambda: pack.spawn_sync("pack").result_sync()).put_sync()
    assert run(app) == ["done", "done"]
    attempts = [span for span in spans() if span.name.startswith("process")]
    assert (len(attempts), len({span.context.trace_id for span in attempts[:2]})) == (3, 1)
    assert all(span.status.is_ok for span in attempts)


@pytest.mark.parametrize("has_outer_batch", [False, True])
def test_batch_inside_a_step_puts_its_jobs_before_the_step_ends(app, effects, has_outer_batch):
    notify = app.task(name="notify")(lambda: effects.run("notify"))

    def save() -> None:
        with app.batch():
            notify.put_on_success()

    @app.task
    def store() -> None:
        with app.batch() if has_outer_batch else nullcontext():
            step_sync("save", save)
            sleep_sync("nap", DAY)

    store.put_sync()
    run(app)
    assert effects == ["notify"]


def test_step_cannot_add_a_job_to_a_batch_around_it(app):
    notify = app.task(name="notify")(lambda: None)

    @app.task
    def store() -> None:
        with app.batch():
            step_sync("save", notify.put_on_success)

    job = store.put_sync()
    assert run(app) == ["dead-lettered"]
    assert "open app.batch() in the step" in job.status_sync().error


# -- values -------------------------------------------------------------------------------------


def charge(amount: Decimal) -> Receipt:
    return Receipt(uuid4(), datetime.now(UTC))


def test_result_has_the_same_type_in_each_attempt_and_arguments_are_not_stored(app, queue):
    seen = []

    @app.task
    async def pay() -> None:
        seen.append(await step("charge", partial(charge, object())))
        seen.append(await step("pair", lambda: (1, 2)))
        await sleep("nap", DAY)

    job = pay.put_sync()
    run(app)
    assert [each.name for each in queue.checkpoints(job.id)] == [
        "step:charge",
        "step:pair",
        "deadline:nap",
    ]
    run(app, skip_waits=True)
    assert (type(seen[0].id), seen[1], seen[2:]) == (UUID, [1, 2], seen[:2])


def test_direct_call_runs_steps_and_skips_waits(order):
    result = order(["a"])
    assert (asyncio.run(result) if asyncio.iscoroutine(result) else result) == ["REFUND"]
    with pytest.raises(RuntimeError, match=r"use raftd\.testing\.run_tasks"):
        approval.wait_sync()


def test_unannotated_result_must_be_plain_json():
    with pytest.raises(RuntimeError, match=r"as str instead of UUID.*with a return annotation"):
        step_sync("id", lambda: uuid4())


@dataclass
class Declined:
    reason: str

    @classmethod
    def expired(cls) -> Self:
        return cls("expired")

    def again(self) -> Receipt | Declined:
        return self


@pytest.mark.parametrize("function", [Declined.expired, Declined("expired").again])
def test_step_can_return_its_own_class_or_one_of_two(function):
    assert step_sync("charge", function) == Declined("expired")


def test_step_inside_a_step_is_a_plain_call(app, queue, effects):
    @app.task
    async def nest() -> None:
        await step("outer", effects.step, "inner")
        await approval.wait()

    job = nest.put_sync()
    run(app)
    assert [(each.name, each.json) for each in queue.checkpoints(job.id)] == [
        ("step:outer", "INNER")
    ]


# -- failures -----------------------------------------------------------------------------------


def test_each_step_has_its_own_attempts(app, approved, effects):
    effects.failures = {"charge": 1, "ship": 1}
    run(app)
    assert approved.status_sync().error == 'step "charge": ConnectionError: charge is down'
    run(app, 2, skip_waits=True)
    assert approved.result_sync(0) == ["A", "B", "SHIP"]


def test_last_attempt_is_recomputed_after_a_checkpoint(app, effects):
    seen = []

    @app.task(max_attempts=2)
    async def two() -> None:
        seen.append((current_job().attempts, current_job().is_last_attempt))
        await effects.step("a")
        seen.append((current_job().attempts, current_job().is_last_attempt))
        await effects.step("b")

    effects.failures = {"a": 1, "b": 1}
    two.put_sync()
    assert run(app, 3) == ["failed", "failed", "done"]
    assert seen == [(0, False), (1, True), (0, False), (1, True), (1, True)]


@pytest.mark.parametrize("failing", ["ship", "b"])
def test_handled_failure_stays_final_in_later_attempts_and_replays(
    app, queue, approved, effects, failing
):
    effects.failures = {failing: 2, "apologize": 2}
    run(app, 4, skip_waits=True)
    assert (approved.status_sync().state, effects.count(failing)) == ("dead", 2)
    for tube in app.tasks.values():
        queue.kick(tube.tube, 10)
    run(app)
    assert approved.result_sync(0) == [f"ConnectionError: {failing} is down", "APOLOGIZE"]
    assert (effects.count("refund"), effects.count("ship")) == (1, 2 * (failing == "ship"))


def test_dead_job_continues_at_its_failed_step(app, queue, effects):
    @app.task(max_attempts=1)
    async def two() -> str:
        return await effects.step("a") + await effects.step("b")

    job, effects.failures["b"] = two.put_sync(), 1
    assert run(app) == ["dead-lettered"]
    assert job.status_sync().error == 'step "b": ConnectionError: b is down'
    assert "raise ConnectionError" in queue.peek(job.id).traceback
    queue.kick(two.tube)
    run(app)
    assert (job.result_sync(0), effects) == ("AB", ["a", "b", "b"])


@pytest.mark.parametrize(
    ("error", "text"), [(DeadLetter("declined"), "declined"), (KeyError(7), "KeyError: 7")]
)
@pytest.mark.parametrize("is_handled", [True, False])
def test_failure_without_a_retry_is_final_at_once(app, error, text, is_handled):
    def fail() -> None:
        raise error

    @app.task(retry_on=ConnectionError)
    def pay() -> str:
        try:
            step_sync("charge", fail)
        except StepFailed as failure:
            if not is_handled:
                raise
            return f"{failure.step}: {failure.error}"

    job = pay.put_sync()
    run(app)
    status = job.status_sync()
    expected = ("done", f"charge: {text}") if is_handled else ("dead", f'step "charge": {text}')
    assert (status.state, status.result or status.error) == expected


def test_final_failure_runs_a_finally_block_but_a_wait_does_not(app, effects):
    @app.task(max_attempts=1)
    async def pay() -> None:
        try:
            await sleep("nap", DAY)
            await effects.step("charge")
        finally:
            await effects.step("unlock")

    job, effects.failures["charge"] = pay.put_sync(), 1
    assert (run(app), effects) == (["suspended"], [])
    assert (run(app, skip_waits=True), effects) == (["dead-lettered"], ["charge", "unlock"])
    assert job.status_sync().error == 'step "charge": ConnectionError: charge is down'


@pytest.mark.parametrize("has_steps", [True, False])
def test_handler_of_a_dead_job_has_steps_and_keeps_its_cause(app, effects, has_steps, caplog):
    errors = []

    @app.task
    async def undo() -> None:
        errors.append(current_failure().error)
        await effects.step("refund")
        await sleep("nap", DAY)

    @app.task(dead_letter=undo)
    async def pay() -> None:
        if has_steps:
            await effects.step("charge")
        raise DeadLetter("sold out")

    effects.failures["refund"] = 1
    pay.put_sync()
    assert run(app, 3, skip_waits=True)[-1] == "done"
    assert (errors, effects.count("refund")) == (["sold out"] * 3, 2)
    assert "did not reach it" not in caplog.text


def test_snooze_in_the_last_attempt_of_a_step_is_no_failure(app):
    def later() -> None:
        raise Snooze(60)

    app.task(name="poll", max_attempts=1)(lambda: step_sync("poll", later)).put_sync()
    assert run(app) == ["snoozed"]


def test_time_limit_of_the_last_attempt_is_a_failure_of_its_step(app, effects):
    @app.task(max_attempts=1, time_limit_s=0.5)
    async def hang() -> str:
        try:
            await step("hang", asyncio.sleep, 60)
        except StepFailed as failure:
            return failure.kind + await effects.step("refund")

    job = hang.put_sync()
    assert (run(app, 2), job.result_sync(0)) == (["failed", "done"], "TimeoutErrorREFUND")


@pytest.mark.parametrize("cause", ["cancellation", "time limit"])
@pytest.mark.parametrize("fails", [True, False])
def test_no_step_starts_after_the_end_of_the_attempt(app, queue, effects, cause, fails):
    def charge() -> None:
        job = current_job()
        if cause == "cancellation":
            queue.cancel(job.id)
        else:  # a short limit could expire before the step begins
            internal.expire_attempt(job, 0.05)
        wait_for(lambda: job.cancelled or job.lost)
        effects.run("charge")

    @app.task(max_attempts=1, time_limit_s=60)
    def pay() -> None:
        with suppress(Exception):
            step_sync("charge", charge)
        step_sync("next", effects.run, "next")

    job, effects.failures["charge"] = pay.put_sync(), fails
    run(app)
    state = "cancelled" if cause == "cancellation" else "waiting"  # for the step's failure
    assert (job.status_sync().state, effects) == (state, ["charge"])


def test_uncaught_failure_of_a_child_is_not_final_and_its_replay_is_awaited(app, queue, effects):
    pack = app.task(name="pack", max_attempts=1)(lambda: effects.run("pack"))

    @app.task(max_attempts=1)
    async def ship() -> str:
        return await (await pack.spawn("pack")).result()

    job, effects.failures["pack"] = ship.put_sync(), 1
    run(app)
    assert job.status_sync().state == "dead"
    queue.pause(pack.tube)
    for task in pack, ship:
        queue.kick(task.tube)
    run(app)
    assert (job.status_sync().awaits, queue.peek(job.id).left <= 5) == ("result:pack", True)
    queue.resume(pack.tube)
    run(app)
    queue.kick(ship.tube)
    run(app)
    assert job.result_sync(0) == "PACK"


def test_lost_result_of_a_child_buries_the_job(app, effects):
    pack = app.task(name="pack", retain_s=0)(lambda: effects.run("pack"))
    job = app.task(name="ship")(lambda: pack.spawn_sync("pack").result_sync()).put_sync()
    assert (sorted(run(app)), effects) == (["buried", "done"], ["pack"])
    assert "is done, but the result was not retained" in job.status_sync().error


def test_spawn_into_a_full_tube_suspends_the_job(app, queue, caplog):
    pack = app.task(name="pack", max_jobs=1)(lambda: None)
    job = app.task(name="ship")(lambda: pack.spawn_sync("pack").id).put_sync()
    pack.using(delay=DAY).put_sync()
    assert run(app) == ["suspended"]
    assert (job.status_sync().awaits, queue.peek(job.id).left <= 5) == ("child:pack", True)
    assert "waiting for room for the child 'pack'" in caplog.text


# -- concurrency --------------------------------------------------------------------------------


async def in_group(*calls):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(call) for call in calls]
    return [task.result() for task in tasks]


async def gathered(*calls):
    return await asyncio.gather(*calls)


concurrently = pytest.mark.parametrize("together", [in_group, gathered])


@concurrently
def test_wait_lets_concurrent_steps_finish_and_names_identify_them(app, effects, together):
    async def branch(name, seconds):
        first = await step(f"{name}1", effects.run_slowly, f"{name}1", seconds)
        return first + "".join(await together(effects.step(f"{name}2")))

    @app.task
    async def fan() -> list[str]:
        value, *results = await together(approval.wait(), branch("a", 0.1), branch("b", 0))
        return [value.by, *results]

    job = fan.put_sync()
    assert (run(app), sorted(effects)) == (["suspended"], ["a1", "a2", "b1", "b2"])
    approval.send_sync(job, Approval("Ann"))
    run(app)
    assert (job.result_sync(0), len(effects)) == (["Ann", "A1A2", "B1B2"], 4)


@concurrently
def test_step_that_will_be_retried_blocks_only_its_branch(app, effects, together):
    async def branch():
        await step("slow", effects.run_slowly, "slow")
        await effects.step("next")

    @app.task
    async def fan() -> None:
        await together(branch(), step("bad", effects.run_slowly, "bad", 0))

    job, effects.failures["bad"] = fan.put_sync(), 1
    assert (run(app), effects) == (["failed"], ["bad", "slow", "next"])
    assert job.status_sync().error == 'step "bad": ConnectionError: bad is down'
    assert (run(app), effects[3:]) == (["done"], ["bad"])


@concurrently
def test_final_failure_is_handled_beside_a_running_step_and_a_wait(app, effects, together):
    @app.task(max_attempts=1)
    async def fan() -> None:
        try:
            slow = step("slow", effects.run_slowly, "slow")
            await together(approval.wait(), effects.step("bad"), slow)
        except* StepFailed:
            await effects.step("refund")
        await sleep("nap", DAY)

    effects.failures["bad"] = 1
    fan.put_sync()
    assert run(app, skip_waits=True) == ["done"]
    assert effects == ["bad", "slow", "refund"]


@pytest.mark.parametrize("is_nested", [True, False])
def test_branch_that_a_failure_has_cancelled_does_not_run_in_later_attempts(
    app, effects, is_nested
):
    async def ship_if_approved():
        await approval.wait()
        await effects.step("ship")

    @app.task(max_attempts=1)
    async def fan() -> None:
        check = in_group(gathered(effects.step("check"))) if is_nested else effects.step("check")
        try:
            await in_group(ship_if_approved(), check)
        except* StepFailed:
            await effects.step("refund")
        await sleep("nap", DAY)

    job, effects.failures["check"] = fan.put_sync(), 1
    run(app)
    approval.send_sync(job, Approval("Ann"))
    assert (run(app, skip_waits=True), effects) == (["done"], ["check", "refund"])


@concurrently
def test_concurrent_final_failures_do_not_run_again_once_handled(app, effects, together):
    @app.task(max_attempts=1)
    async def fan() -> None:
        calls = [step(name, effects.run_slowly, name, n / 100) for n, name in enumerate("abc")]
        try:
            await together(calls[0], gathered(gathered(calls[1])), calls[2])
        except* StepFailed:
            await effects.step("refund")
        await sleep("nap", DAY)

    effects.failures = dict.fromkeys("abc", 1)
    fan.put_sync()
    assert (run(app, skip_waits=True), sorted(effects)) == (["done"], [*"abc", "refund"])


def test_step_starts_beside_a_stored_failure_whose_handler_waits(app, queue, effects):
    async def check():
        with suppress(StepFailed):
            await effects.step("check")
        await approval.wait()

    async def remind():
        await sleep("nap", DAY)
        await effects.step("remind")

    @app.task(max_attempts=1)
    async def fan() -> None:
        await in_group(remind(), check())

    effects.failures["check"] = 1
    fan.put_sync()
    assert (run(app, skip_waits=True), effects) == (["suspended"], ["check", "remind"])


@concurrently
def test_final_failure_is_still_handled_after_a_concurrent_step_is_retried(app, effects, together):
    async def decline() -> None:
        await asyncio.sleep(0.05)
        raise DeadLetter("declined")

    @app.task
    async def fan() -> None:
        try:
            await together(step("flaky", effects.run_slowly, "flaky", 0), step("charge", decline))
        except* StepFailed:
            await effects.step("apologize")

    job, effects.failures["flaky"] = fan.put_sync(), 1
    assert run(app) == ["failed"]
    assert job.status_sync().error == 'step "flaky": ConnectionError: flaky is down'
    assert (run(app), effects) == (["done"], ["flaky", "flaky", "apologize"])


def test_results_of_children_can_be_gathered_with_their_exceptions(app, effects):
    pack = app.task(name="pack", max_attempts=1)(lambda item: effects.run(item))

    @app.task
    async def ship() -> list[str]:
        children = await asyncio.gather(*(pack.spawn(item, item) for item in "abc"))
        ends = await asyncio.gather(*(child.result() for child in children), return_exceptions=True)
        labels = [end.outcome if isinstance(end, TaskFailed) else end.lower() for end in ends]
        return labels + await asyncio.gather(effects.step("x"), effects.step("y"))

    job, effects.failures["b"] = ship.put_sync(), 1
    run(app)
    assert job.result_sync(0) == ["a", "dead", "c", "X", "Y"]


def test_thread_with_the_context_of_the_task_stores_its_steps(app, effects):
    list_names = app.task(name="list")(lambda: "abc")

    @app.task
    def fan() -> None:
        names = list_names.spawn_sync("list").result_sync()
        with ThreadPoolExecutor() as pool:
            for name in names:
                pool.submit(copy_context().run, step_sync, name, effects.run, name)
        sleep_sync("nap", DAY)

    fan.put_sync()
    assert (run(app, skip_waits=True), sorted(effects)) == (["done"] * 2, [*"abc"])


# -- mistakes -----------------------------------------------------------------------------------


@pytest.mark.parametrize("goes_on", [True, False])
def test_exception_that_is_not_final_cannot_be_caught(app, effects, goes_on):
    @app.task
    async def careless() -> None:
        with suppress(Exception):
            await effects.step("charge")
        if goes_on:
            await effects.step("ship")

    effects.failures["charge"] = 1
    careless.put_sync()
    assert (run(app), effects) == (["failed"], ["charge"])


@pytest.mark.parametrize("is_async", [True, False])
def test_exception_after_which_a_step_has_cleaned_up_is_not_retried(app, effects, is_async, caplog):
    async def deploy_async() -> None:
        try:
            effects.run("check")
            await effects.step("use")
        finally:
            await effects.step("delete")

    def deploy_sync() -> None:
        try:
            effects.run("check")
            step_sync("use", effects.run, "use")
        finally:
            step_sync("delete", effects.run, "delete")

    effects.failures["check"] = 1
    job = app.task(deploy_async if is_async else deploy_sync).put_sync()
    assert (run(app, 2), effects) == (["dead-lettered"], ["check", "delete"])
    assert job.status_sync().error == "ConnectionError: check is down"
    assert "final, because a step has run for it" in caplog.text


def test_step_in_finally_runs_neither_at_a_wait_nor_before_a_retry(app, effects):
    @app.task
    async def deploy() -> None:
        try:
            await sleep("pause", DAY)
            await effects.step("use")
        finally:
            await effects.step("delete")

    effects.failures["use"] = 1
    deploy.put_sync()
    assert run(app, 2, skip_waits=True) == ["failed", "done"]
    assert effects == ["use", "use", "delete"]


def test_new_exception_in_an_except_block_is_retried(app, effects):
    @app.task
    async def order() -> None:
        try:
            {}["customer"]
        except KeyError:
            await effects.step("register")
            effects.run("check")

    effects.failures["check"] = 1
    order.put_sync()
    assert (run(app, 2), effects) == (["failed", "done"], ["register", "check", "check"])


def test_step_that_snoozes_polls_without_storing_anything(app, effects):
    def check() -> str:
        effects.run("poll")
        if effects.count("poll") < 4:
            raise Snooze(0)
        return "merged"

    @app.task(max_attempts=1)
    async def review() -> str:
        await effects.step("open")
        return await step("merged", check)

    job = review.put_sync()
    assert run(app, 3) == ["snoozed"] * 3
    assert job.status_sync().checkpoints == 1
    assert (run(app), job.result_sync(), effects.count("open")) == (["done"], "merged", 1)


@pytest.mark.parametrize("delays_s", [(0, 0.05), (0.05, 0)])
@pytest.mark.parametrize(("error", "outcome"), [(DeadLetter, "dead-lettered"), (OSError, "failed")])
def test_step_that_snoozes_does_not_hide_the_error_of_another(app, delays_s, error, outcome):
    async def end(delay_s, exception):
        await asyncio.sleep(delay_s)
        raise exception

    @app.task
    async def order() -> None:
        await asyncio.gather(
            step("poll", end, delays_s[0], Snooze(60)),
            step("charge", end, delays_s[1], error("declined")),
        )

    job = order.put_sync()
    assert run(app) == [outcome]
    assert job.status_sync().error.startswith('step "charge": ')


def poll(seconds):
    raise Snooze(seconds)


def test_failure_that_is_handled_beside_a_poll_is_stored(app, effects):
    def decline():
        effects.run("charge")
        raise DeadLetter("declined")

    async def charge() -> None:
        with suppress(StepFailed):
            await step("charge", decline)

    @app.task
    async def order() -> None:
        await asyncio.gather(step("poll", poll, 0), charge())

    order.put_sync()
    assert (run(app, 3), effects) == (["snoozed"] * 3, ["charge"])


def test_first_of_the_polls_and_waits_wakes_the_job(app, queue):
    @app.task
    async def order(polls: list[int], timeout: int) -> None:
        waits = [approval.wait(timeout=timeout)] if timeout else []
        await asyncio.gather(*(step(f"poll-{each}", poll, each) for each in polls), *waits)

    jobs = [order.put_sync(*each) for each in (([900, 60], 0), ([900], 60), ([60], 900))]
    run(app)
    assert all(0 < queue.peek(job.id).left <= 60 for job in jobs)
    approval.send_sync(jobs[2], Approval("Ann"))
    wait_for(lambda: queue.peek(jobs[2].id).state == "ready")


def test_wait_does_not_cut_off_a_branch_with_an_ordinary_await(app, effects):
    async def ask() -> None:
        await asyncio.sleep(0.05)
        await effects.step("ask")

    @app.task
    async def order() -> None:
        await asyncio.gather(approval.wait(), ask())

    order.put_sync()
    assert (run(app), effects) == (["suspended"], ["ask"])


def test_caught_wait_still_suspends_the_job(app, effects):
    @app.task
    def careless() -> None:
        for call in approval.wait_sync, partial(step_sync, "ship", effects.run, "ship"):
            with suppress(BaseException):
                call()

    careless.put_sync()
    assert (run(app), effects) == (["suspended"], [])


def test_random_name_is_reported_and_does_not_retry_forever(app, effects, caplog):
    numbers = count()

    @app.task(max_attempts=3)
    async def random() -> None:
        await effects.step(f"a{next(numbers)}")
        raise ConnectionError

    job = random.put_sync()
    run(app, 4)
    assert (job.status_sync().state, len(effects)) == ("dead", 3)
    assert "has stored 'a0', but this attempt did not reach it; names must be" in caplog.text


async def share_name(task):
    async def ask():
        await step("ask", str)

    await asyncio.gather(ask(), ask())


async def wait_twice(task):
    for _ in range(2):
        await approval.wait(timeout=0)


async def limit_wait(task):
    async with asyncio.timeout(3600):
        await approval.wait()


async def put_and_wait(task):
    await task.using(delay=DAY, key="once").put()
    await sleep("nap", DAY)


async def send_and_wait(task):
    await Signal("inbox", int, repeats=True).send(task.job(current_job().id), 1)
    await sleep("nap", DAY)


async def put_in_step(task):
    await step("outer", task.put_on_success)


def unknown_type() -> Decimal: ...


MISTAKES = {
    "the name 'ask' is used in two concurrent branches": share_name,
    "the job has already waited for the signal 'approval'": wait_twice,
    "an asyncio timeout limits the wait for 'approval'": limit_wait,
    "an asyncio timeout limits the wait for 'nap'": lambda _: asyncio.wait_for(sleep("nap", 9), 5),
    "an asyncio timeout has cancelled 'slow'": lambda _: asyncio.wait_for(
        step("slow", asyncio.sleep, 60), 0.01
    ),
    "wrong is outside of steps, so it would be repeated after the wait": put_and_wait,
    "the send to the mailbox 'inbox' is outside of steps": send_and_wait,
    "step \"outer\": wait('approval') is inside a step": lambda _: step("outer", approval.wait),
    "sleep('nap') is inside a step": lambda _: step("outer", sleep, "nap", 1),
    "spawn('child') is inside a step": lambda task: step("outer", task.spawn, "child"),
    "put_on_success() is inside a step": put_in_step,
    'step "big": the value of 2,000,002 bytes is too large': lambda _: step(
        "big", lambda: "x" * 2_000_000
    ),
    'step "odd": the step has run, but its result cannot be stored': lambda _: step(
        "odd", lambda: object()
    ),
    "must be a name of 1 to 200 characters, not 5": lambda _: sleep(5, 5),
    "the time of 'nap' must be seconds or a timedelta": lambda _: sleep("nap", "1h"),
    "step('a') needs a function and its arguments": lambda _: step("a", asyncio.sleep(0)),
    "in an `async def` task, use `await step()` for 'a'": lambda _: step_sync("a", str),
    "name 'Decimal' is not defined; a task needs": lambda _: step("a", unknown_type),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_mistake_makes_the_job_dead_with_its_cause_and_cannot_be_handled(app, effects, message):
    @app.task
    async def wrong() -> None:
        with suppress(Exception):
            await MISTAKES[message](wrong)
        await effects.step("refund")

    job = wrong.put_sync()
    assert (run(app), effects) == (["dead-lettered"], [])
    assert message in job.status_sync().error


def test_step_in_a_thread_without_the_context_is_a_mistake(app, effects):
    @app.task
    def fan() -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(step_sync, "charge", effects.run, "charge").result()

    job = fan.put_sync()
    assert (run(app), effects) == (["dead-lettered"], [])
    assert "is in a thread without the context of its task" in job.status_sync().error


def test_dead_letter_task_cannot_use_a_name_of_the_dead_job(app, effects):
    undo = app.task(name="undo")(lambda: step_sync("mail", effects.run, "apology"))

    @app.task(dead_letter=undo)
    def pay() -> None:
        step_sync("mail", effects.run, "receipt")
        raise DeadLetter("sold out")

    job = pay.put_sync()
    run(app, 2)
    assert effects == ["receipt"]
    assert "'mail' was used by the task that has died" in undo.job(job.id).status_sync().error


def test_missing_await_fails_the_attempt(app):
    @app.task
    async def nap() -> None:
        sleep("nap", 1)

    job = nap.put_sync()
    assert run(app) == ["failed"]
    assert "sleep() was called without `await`" in job.status_sync().error


def test_endless_loop_ends_a_test_that_skips_waits(app, monkeypatch):
    @app.task
    def poll() -> None:
        for number in count():
            sleep_sync(f"nap-{number}", DAY)

    monkeypatch.setattr("raftd.testing.job_runs._MAX_RUNS", 3)
    poll.put_sync()
    with pytest.raises(RuntimeError, match="has not ended after 3 waits"):
        run(app, skip_waits=True)
