"""Races, repeated names, step options, cancellations and single children, on a real node."""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest

from raftd.client import TimedOut
from raftd.tasks import (
    Cancelled,
    DeadLetter,
    Signal,
    Snooze,
    StepFailed,
    current_job,
    sleep,
    sleep_sync,
    step,
    step_sync,
)
from raftd.tasks.workflows import turns
from tests.packages.tasks.effects import run

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
payment = Signal("payment", int)

# -- races --------------------------------------------------------------------------------------


@pytest.mark.parametrize("cancels", [True, False])
@pytest.mark.parametrize(("first", "winner"), [("payment", "ship"), ("timer", "refund")])
def test_race_keeps_its_winner_after_the_loser_has_ended(
    app, queue, effects, cancels, first, winner
):
    @app.task
    async def order() -> None:
        paid, timer = map(asyncio.create_task, (payment.wait(), sleep("timer", DAY)))
        done, [loser] = await asyncio.wait([paid, timer], return_when=asyncio.FIRST_COMPLETED)
        if cancels:
            loser.cancel()
        await effects.step("ship" if paid in done else "refund")
        await sleep("nap", DAY)

    job = order.put_sync()
    for name in first, *({"payment", "timer"} - {first}), "nap":
        assert run(app) in ([], ["suspended"])
        queue.send_signal(job.id, name, json=1)
    assert (run(app), effects) == (["done"], [winner])


def test_steps_complete_in_the_same_order_in_each_attempt(app, effects):
    orders = []

    @app.task
    async def fan() -> None:
        delays_s = {"a": 0.2, "b": 0, "c": 0.1}
        calls = [step(name, effects.run_slowly, name, s) for name, s in delays_s.items()]
        orders.append([await each for each in asyncio.as_completed(calls)])
        await sleep("nap", DAY)

    fan.put_sync()
    run(app, skip_waits=True)
    assert orders == [[name.upper() for name in effects]] * 2


def test_branch_that_awaits_a_semaphore_is_parked(app, effects):
    async def send(limit, name):
        async with limit:
            await effects.step(name)
            await sleep(f"pause-{name}", DAY)

    @app.task
    async def fan() -> None:
        limit = asyncio.Semaphore(2)
        await asyncio.gather(*(send(limit, name) for name in "abc"))

    fan.put_sync()
    assert (run(app), sorted(effects)) == (["suspended"], ["a", "b"])
    assert (run(app, skip_waits=True), sorted(effects)) == (["done"], ["a", "b", "c"])


@pytest.mark.parametrize("is_awaited", [True, False])
def test_endless_await_fails_the_attempt_unless_it_is_in_the_background(
    app, monkeypatch, is_awaited
):
    async def listen():
        await asyncio.sleep(600)

    @app.task
    async def order() -> None:
        task = asyncio.create_task(listen())
        await asyncio.gather(payment.wait(), *[task] * is_awaited)

    for name in "BRANCH_PATIENCE_S", "BACKGROUND_PATIENCE_S":
        monkeypatch.setattr(turns, name, 0.05)
    job = order.put_sync()
    assert run(app) == ["failed" if is_awaited else "suspended"]
    assert ("listen() in " in job.status_sync().error) == is_awaited


# -- names and options --------------------------------------------------------------------------


def test_name_repeats_in_a_loop_and_in_one_gather(app, queue, effects):
    @app.task
    async def fan() -> str:
        names = [await step("get", effects.run, name) for name in "ab"]
        names += await asyncio.gather(
            step("get", effects.run_slowly, "c", 0.05), step("get", effects.run_slowly, "d", 0)
        )
        await sleep("nap", DAY)
        return "".join(names)

    job = fan.put_sync()
    run(app)
    names = {each.name: each.json for each in queue.checkpoints(job.id)}
    assert (names["step:get"], names["step#3:get"]) == ("A", "C")
    run(app, skip_waits=True)
    assert (job.result_sync(0), len(effects)) == ("ABCD", 4)


@pytest.mark.parametrize(
    ("options", "runs"),
    [({"max_attempts": 1}, 1), ({"max_attempts": 4}, 4), ({"retry_on": KeyError}, 1)],
)
def test_options_of_a_step_replace_those_of_its_task(app, effects, options, runs):
    @app.task(max_attempts=2)
    def pay() -> str:
        try:
            return step_sync.using(**options)("charge", effects.run, "charge")
        except StepFailed as failure:
            return f"{failure.kind} {failure.__cause__}"

    job, effects.failures["charge"] = pay.put_sync(), 9
    run(app, 4)
    assert (job.result_sync(0), len(effects)) == ("ConnectionError None", runs)


def test_backoff_of_a_step_needs_no_worker(app, queue, effects):
    @app.task(backoff=[1])
    async def pay() -> None:
        await step.using(backoff=[600])("charge", effects.run, "charge")

    job, effects.failures["charge"] = pay.put_sync(), 1
    assert run(app, skip_backoff=False) == ["failed"]
    assert 300 < queue.peek(job.id).left <= 900
    queue.kick(pay.tube)
    assert run(app) == ["done"]


@pytest.mark.parametrize("is_async", [True, False])
def test_step_that_exceeds_its_time_limit_can_be_undone(app, is_async):
    options = {"time_limit_s": 0.05, "max_attempts": 2}

    def spin() -> None:
        while True:
            time.sleep(0.01)

    async def pay_async() -> str:
        try:
            await step.using(**options)("charge", asyncio.sleep, 60)
        except StepFailed as failure:
            return failure.error

    def pay_sync() -> str:
        try:
            step_sync.using(**options)("charge", spin)
        except StepFailed as failure:
            return failure.error

    job = app.task(pay_async if is_async else pay_sync).put_sync()
    assert run(app, 2) == ["failed", "done"]
    assert job.result_sync(0) == "TimeoutError: the time limit of 0.05 s was exceeded"


@pytest.mark.parametrize(
    ("options", "error"),
    [({"max_attempts": 0}, ValueError), ({"retries": 1}, TypeError), ({"retry_on": 1}, TypeError)],
)
def test_invalid_option_of_a_step_is_rejected_at_once(options, error):
    with pytest.raises(error):
        step.using(**options)


def test_poll_resets_the_failures_of_its_step(app, queue):
    ends = [OSError(), Snooze(0), OSError(), Snooze(0), Snooze(0), Snooze(0), None]

    def check() -> None:
        if (end := ends.pop(0)) is not None:
            raise end

    poll = step_sync.using(max_attempts=2)
    job = app.task(name="poll")(lambda: poll("check", check)).put_sync()
    run(app, 4)
    count = job.status_sync().checkpoints
    assert (run(app, 2), job.status_sync().checkpoints) == (["snoozed"] * 2, count)
    assert run(app) == ["done"]


@pytest.mark.parametrize(("polls", "result"), [(3, "merged"), (999, "late")])
def test_skipped_waits_include_polls_but_not_endless_ones(app, effects, polls, result):
    def check() -> str:
        if len(effects) < polls:
            effects.run("poll")
            raise Snooze(30)
        return "merged"

    @app.task
    async def review() -> str:
        poll, timer = map(asyncio.create_task, (step("check", check), sleep("deadline", DAY)))
        await asyncio.wait([poll, timer], return_when=asyncio.FIRST_COMPLETED)
        return poll.result() if poll.done() else "late"

    job = review.put_sync()
    assert (run(app, skip_waits=True), job.result_sync(0)) == (["done"], result)


def test_poll_sees_a_job_whose_sleep_was_skipped(app):
    @app.task
    async def build() -> str:
        await sleep("compile", DAY)
        return "image"

    async def find_image(id: int) -> str:
        try:
            return await build.job(id).result(timeout=0)
        except TimedOut:
            raise Snooze(10) from None

    @app.task
    async def deploy(id: int) -> str:
        return await step("image", find_image, id)

    job = deploy.put_sync(build.put_sync().id)
    assert (run(app, skip_waits=True), job.result_sync(0)) == (["done", "done"], "image")


def test_endless_poll_is_ready_for_the_next_run_that_skips_waits(app, effects):
    def check() -> None:
        if not effects:
            raise Snooze(30)

    app.task(name="review")(lambda: step_sync("check", check)).put_sync()
    assert run(app, skip_waits=True) == ["snoozed"]
    effects.run("merge")
    assert run(app) == ["done"]


def test_retry_of_a_neighbor_does_not_repeat_a_final_failure(app, effects):
    @app.task
    async def fan() -> None:
        once = step.using(max_attempts=1)("charge", effects.run, "charge")
        await asyncio.gather(once, effects.step("mail"), return_exceptions=True)

    effects.failures = {"charge": 1, "mail": 2}
    fan.put_sync()
    assert (run(app, 3)[-1], sorted(effects)) == ("done", ["charge", "mail", "mail", "mail"])


def test_replay_gives_new_tries_to_a_step_with_options(app, queue, effects):
    once = step_sync.using(max_attempts=1)
    pay = app.task(name="pay")(lambda: once("charge", effects.run, "charge"))
    job, effects.failures["charge"] = pay.put_sync(), 1
    assert run(app, 2) == ["dead-lettered"]
    queue.kick(pay.tube)
    assert (run(app), job.result_sync(0)) == (["done"], "CHARGE")


@pytest.mark.parametrize("is_chained", [True, False])
def test_cleanup_in_gather_makes_the_failure_final(app, effects, is_chained):
    @app.task
    async def order() -> None:
        try:
            effects.run("check")
        except ConnectionError as error:
            await asyncio.gather(effects.step("refund"), effects.step("release"))
            if is_chained:
                raise RuntimeError("the order has failed") from error
            raise
        await effects.step("ship")

    effects.failures["check"] = 1
    order.put_sync()
    assert (run(app, 2), sorted(effects)) == (["dead-lettered"], ["check", "refund", "release"])


def test_invalid_signal_is_replaced_without_a_second_charge(app, queue, effects):
    @app.task
    async def order() -> int:
        await effects.step("charge")
        return await payment.wait()

    job = order.put_sync()
    queue.send_signal(job.id, "payment", json="seven")
    assert run(app) == ["dead-lettered"]
    assert f"raftd signal {job.id} payment VALUE --replace" in job.status_sync().error
    queue.replace_signal(job.id, "payment", json=7)
    queue.kick(order.tube)
    assert (run(app), job.result_sync(0), effects) == (["done"], 7, ["charge"])


# -- cancellations ------------------------------------------------------------------------------


@pytest.fixture(params=[True, False], ids=["async", "sync"])
def booking(request, app, effects):
    async def book_async() -> None:
        await effects.step("hold")
        try:
            with suppress(Exception):
                await sleep("nap", DAY)
            await effects.step("ship")
        except Cancelled:
            await effects.step("refund")
            raise
        finally:
            await effects.step("release")

    def book_sync() -> None:
        step_sync("hold", effects.run, "hold")
        try:
            with suppress(Exception):
                sleep_sync("nap", DAY)
            step_sync("ship", effects.run, "ship")
        except Cancelled:
            step_sync("refund", effects.run, "refund")
            raise
        finally:
            step_sync("release", effects.run, "release")

    return app.task(name="book", max_attempts=2)(book_async if request.param else book_sync)


@pytest.mark.parametrize(
    ("failures", "state", "steps"),
    [
        (0, "cancelled", ["refund", "release"]),
        (1, "cancelled", ["refund", "refund", "release"]),
        (2, "dead", ["refund", "refund", "release"]),
    ],
)
def test_cancelled_job_cleans_up_with_the_usual_attempts(
    app, booking, effects, failures, state, steps
):
    job, effects.failures["refund"] = booking.put_sync(), failures
    run(app)
    job.cancel_sync()
    run(app, 2)
    assert (job.status_sync().state, effects) == (state, ["hold", *steps])


def test_job_that_has_not_begun_is_cancelled_without_running(app, booking, effects):
    job = booking.put_sync()
    job.cancel_sync()
    assert (run(app), job.status_sync().state, effects) == ([], "cancelled", [])


def test_cancellation_interrupts_the_first_step_and_no_ordinary_step_follows(app, effects):
    async def hang() -> None:
        await book.job(current_job().id).cancel()
        await asyncio.sleep(60)

    @app.task
    async def book() -> None:
        try:
            await step("hang", hang)
        except Cancelled:
            await effects.step("refund")
        await effects.step("ship")

    job = book.put_sync()
    assert (run(app), effects) == (["cancelled"], ["refund"])
    assert job.status_sync().state == "cancelled"


async def race(*calls):
    tasks = [asyncio.create_task(call) for call in calls]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


async def group(*calls):
    async with asyncio.TaskGroup() as tasks:
        for call in calls:
            tasks.create_task(call)


async def group_with_a_body(*calls):
    async with asyncio.TaskGroup() as tasks:
        for call in calls:
            tasks.create_task(call)
        await sleep("first", 0)
        await sleep("body", DAY)


async def event(*calls):
    async def notify(call):
        await call
        ended.set()

    ended = asyncio.Event()
    tasks = [asyncio.create_task(notify(call)) for call in calls]
    await ended.wait()
    return tasks


JOINS = {
    "race": race,
    "group": group,
    "group with a body": group_with_a_body,
    "event": event,
    "gather": asyncio.gather,
    "gather of exceptions": partial(asyncio.gather, return_exceptions=True),
    "nested": lambda *calls: group_with_a_body(race(calls[0]), group(calls[1])),
    "directly": lambda *calls: next(map(asyncio.create_task, [race(*calls)])),
}


@pytest.mark.parametrize("join", JOINS)
def test_cancellation_reaches_each_branch_and_the_function_around_them(app, effects, join):
    async def hold(name):
        try:
            await sleep(name, DAY)
        except Cancelled:
            await step(f"free-{name}", effects.run_slowly, name, 0.01)
            raise

    @app.task
    async def book() -> None:
        try:
            await JOINS[join](hold("car"), hold("room"))
            effects.run("end")
        except* Cancelled:
            await asyncio.gather(effects.step("refund"))
            await effects.step("mail")

    job = book.put_sync()
    run(app)
    job.cancel_sync()
    assert (run(app), sorted(effects)) == (["cancelled"], ["car", "mail", "refund", "room"])


@pytest.mark.parametrize("is_handled", [True, False])
def test_finally_runs_its_steps_even_if_no_exception_passes_it(app, queue, effects, is_handled):
    async def release():
        await effects.step("release")

    @app.task
    async def book() -> None:
        try:
            await sleep("nap", DAY if is_handled else 0)
        except Cancelled:
            await effects.step("refund")
        finally:
            await step.using(backoff=[600])("unlock", effects.run, "unlock")
            await asyncio.gather(release())
        while await effects.step("ship"):
            pass

    job, effects.failures["unlock"] = book.put_sync(), not is_handled
    run(app, skip_backoff=False)
    job.cancel_sync()
    run(app)
    queue.kick(book.tube)
    run(app)
    assert effects == ["refund" if is_handled else "unlock", "unlock", "release"]
    assert job.status_sync().state == "cancelled"


def test_new_step_cannot_silently_hide_a_cleanup(app, queue, effects):
    new_steps = []

    @app.task
    async def order() -> None:
        for name in new_steps:
            await effects.step(name)
        await effects.step("charge")
        try:
            await sleep("nap", DAY)
        finally:
            await effects.step("refund")

    job = order.put_sync()
    run(app)
    new_steps.append("audit")
    job.cancel_sync()
    assert run(app) == ["dead-lettered"]
    assert "move new steps behind 'charge'" in job.status_sync().error
    new_steps.clear()
    queue.kick(order.tube)
    assert (run(app), effects) == (["cancelled"], ["charge", "refund"])


def test_children_of_a_cancelled_job_clean_up_too(app, booking, effects):
    job = app.task(name="trip")(lambda: booking.spawn_sync("book").result_sync()).put_sync()
    run(app)
    job.cancel_sync()
    assert (run(app), effects) == (["cancelled"] * 2, ["hold", "refund", "release"])


# -- single children ----------------------------------------------------------------------------


def test_wait_for_one_child_ignores_the_others_and_its_timeout_is_final(app, queue, effects):
    pack = app.task(name="pack")(lambda item: effects.run(item))

    @app.task
    async def ship() -> list[str]:
        slow, fast = await pack.using(delay=DAY).spawn("a", "a"), await pack.spawn("b", "b")
        labels = [await fast.wait()]
        try:
            labels.append(await slow.wait(timeout=3600))
        except TimedOut:
            labels.append("late")
        return [*labels, await slow.wait()]

    job = ship.put_sync()
    assert (run(app, skip_waits=True), effects) == (["suspended", "done"], ["b"])
    queue.kick(pack.tube)
    run(app)
    assert job.result_sync(0) == ["B", "late", "A"]


def test_results_that_exceed_the_limit_of_the_job_are_named(app):
    export = app.task(name="export")(lambda: "x" * 1_000_000)

    @app.task
    def report() -> None:
        children = [export.spawn_sync("part") for _ in range(17)]
        sizes = [len(child.result_sync()) for child in children]
        step_sync("sum", lambda: sum(sizes))

    job = report.put_sync()
    run(app)
    assert job.status_sync().error.startswith("the result of 'part' cannot be stored")


def test_wait_for_a_dead_child_raises_its_error(app):
    @app.task
    def pack() -> None:
        raise DeadLetter("sold out")

    job = app.task(name="ship", max_attempts=1)(lambda: pack.spawn_sync("a").wait_sync()).put_sync()
    run(app)
    assert "sold out" in job.status_sync().error
