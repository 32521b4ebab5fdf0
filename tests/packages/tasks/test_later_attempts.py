"""Attempts that meet other code, items or signals than the earlier ones, on a real node."""

import asyncio
import traceback
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from raftd.tasks import Cancelled, DeadLetter, Retry, Signal, StepFailed, sleep, step, step_sync
from raftd.tasks.workflows.checksums import compute_checksum
from tests.packages.tasks.effects import run

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
payment = Signal("payment", int)

# -- cleanups for ordinary exceptions -----------------------------------------------------------


@pytest.mark.parametrize("has_next_step", [True, False])
def test_replay_does_not_skip_the_cleanup_of_an_exception(app, queue, effects, has_next_step):
    @app.task
    async def order() -> None:
        await effects.step("charge")
        try:
            effects.run("check")
            if has_next_step:
                await effects.step("ship")
        except Exception:  # like many applications, it also catches its own bugs
            await effects.step("refund")
            raise

    job, effects.failures["check"] = order.put_sync(), 1
    assert run(app) == ["dead-lettered"]
    queue.kick(order.tube)
    assert (run(app), effects) == (["dead-lettered"], ["charge", "check", "refund", "check"])
    assert "has run 'refund'" in (error := job.status_sync().error)
    assert error.endswith("ConnectionError: check is down")


@pytest.mark.parametrize(("verdict", "state"), [(DeadLetter("no"), "dead"), (Retry(0), "done")])
def test_step_before_a_verdict_is_a_cleanup_if_the_job_dies(app, queue, effects, verdict, state):
    @app.task
    def order() -> None:
        try:
            effects.run("check")
        except ConnectionError as error:
            step_sync("report", effects.run, "report")
            raise verdict from error

    job, effects.failures["check"] = order.put_sync(), 1
    run(app)
    queue.kick(order.tube)
    run(app)
    assert job.status_sync().state == state


def test_step_for_a_handled_exception_is_no_cleanup(app, effects):
    @app.task
    async def sign_up() -> None:
        for name in "account", "mailbox":
            try:
                effects.index(name)
            except ValueError:
                await effects.step(name)
            await sleep("pause", DAY)
        await effects.step("welcome")

    job = sign_up.put_sync()
    run(app, skip_waits=True)
    assert (job.status_sync().state, effects) == ("done", ["account", "mailbox", "welcome"])


@pytest.mark.parametrize("error", [KeyError("title"), DeadLetter("invalid"), None])
@pytest.mark.parametrize("has_cleanup", [True, False])
def test_cancelled_job_that_fails_again_ends_as_cancelled(app, effects, error, has_cleanup):
    @app.task(max_attempts=1)
    async def index() -> None:
        await effects.step("fetch")
        try:
            if error is not None:
                raise error
            await effects.step("parse")
        finally:
            if has_cleanup:
                await effects.step("unlock")

    job, effects.failures["parse"] = index.put_sync(), 1
    run(app)
    assert job.status_sync().state == "dead"
    job.cancel_sync()
    run(app)
    assert (job.status_sync().state, effects.count("unlock")) == ("cancelled", has_cleanup)


def test_cancelled_job_is_retried_until_it_has_cleaned_up(app, effects):
    @app.task
    async def order() -> None:
        effects.run("before")
        try:
            await sleep("nap", DAY)
        except Cancelled:
            effects.run("within")
            await effects.step("refund")

    job = order.put_sync()
    run(app)
    job.cancel_sync()
    effects.failures = {"before": 2, "within": 1}
    run(app, 3)
    assert (job.status_sync().state, effects[-1]) == ("cancelled", "refund")


def test_replay_continues_if_the_cleanup_is_on_the_normal_path(app, queue, effects):
    @app.task
    def lease() -> None:
        try:
            effects.run("check")
        finally:
            step_sync("unlock", effects.run, "unlock")
        step_sync("mail", effects.run, "mail")

    effects.failures["check"] = 1
    lease.put_sync()
    assert run(app) == ["dead-lettered"]
    queue.kick(lease.tube)
    assert (run(app), effects) == (["done"], ["check", "unlock", "check", "mail"])


def test_exception_before_a_stored_step_starts_no_cleanup(app, effects, caplog):
    @app.task
    async def order() -> None:
        try:
            effects.run("check")
            await effects.step("ship")
        except Exception:  # like many applications, it also catches its own bugs
            await effects.step("refund")
            raise
        await payment.wait()

    job = order.put_sync()
    run(app)
    effects.failures["check"] = 9
    payment.send_sync(job, 1)
    assert (run(app), job.status_sync().error) == (["failed"], "ConnectionError: check is down")
    assert "'refund' does not run for this error" in caplog.text
    effects.failures.clear()
    assert (run(app), effects) == (["done"], ["check", "ship", "check", "check"])


def test_invalid_signal_with_a_cleanup_is_reported_as_final(app, queue, effects):
    @app.task
    async def order() -> int:
        try:
            return await payment.wait()
        finally:
            await effects.step("log")

    job = order.put_sync()
    queue.send_signal(job.id, "payment", json="seven")
    assert run(app) == ["dead-lettered"]
    assert "this is final" in (error := job.status_sync().error)
    assert "--replace" not in error


def test_successor_in_the_cleanup_of_a_cancelled_job_is_a_mistake(app, effects):
    apologize = app.task(name="apologize")(lambda: None)

    @app.task
    async def order() -> None:
        try:
            await sleep("nap", DAY)
        except Cancelled:
            apologize.put_on_success()
            await effects.step("refund")

    job = order.put_sync()
    run(app)
    job.cancel_sync()
    assert (run(app), effects) == (["dead-lettered"], ["refund"])
    assert "call put() in a step" in job.status_sync().error


# -- repeated names -----------------------------------------------------------------------------


@pytest.mark.parametrize("is_child", [True, False])
@pytest.mark.parametrize("done", [1, 2])
def test_loop_in_another_order_is_dead_until_it_is_restored(app, queue, effects, is_child, done):
    items, pay = list("abc"), app.task(name="pay")(lambda item: effects.run(item))

    @app.task
    def pay_all() -> None:
        for number, item in enumerate(items):
            if number == done:
                payment.wait_sync()
            if is_child:
                pay.spawn_sync("pay", item)
            else:
                step_sync("pay", effects.run, item)

    job = pay_all.put_sync()
    run(app)
    items.reverse()
    payment.send_sync(job, 1)
    assert ("dead-lettered" in run(app), effects) == (True, ["a", "b"])
    assert "use 3 of the name 'pay' has the arguments that use 1 had" in job.status_sync().error
    items.reverse()
    queue.kick(pay_all.tube)
    run(app)
    assert (job.status_sync().state, sorted(effects)) == ("done", items)


@pytest.mark.parametrize("rows", ["ab", "abcd"])
def test_loop_over_the_remaining_rows_skips_none_silently(app, effects, rows):
    @app.task
    def pay_open() -> None:
        for row in rows[bool(effects) :]:
            step_sync("pay", effects.run, row)

    effects.failures["b"] = 1
    pay_open.put_sync()
    assert run(app, 2) == ["failed", "dead-lettered"]


def test_stored_failure_is_not_raised_for_another_item(app, effects):
    items = ["a", "b"]

    @app.task(max_attempts=1)
    def pay_all() -> None:
        for item in items:
            with suppress(StepFailed):
                step_sync("pay", effects.run, item)
        payment.wait_sync()

    job, effects.failures["a"] = pay_all.put_sync(), 1
    run(app)
    items[:] = "c", "a"
    payment.send_sync(job, 1)
    assert run(app) == ["dead-lettered"]


@pytest.mark.parametrize("items", ["abc", "aaa"])
@pytest.mark.parametrize("tokens", ["wxyz", "xyyx"])
def test_loop_can_have_an_argument_that_changes(app, effects, items, tokens):
    logins = iter(tokens)

    @app.task
    async def upload() -> None:
        token = next(logins)
        for item in items:
            await step("upload", lambda item, _: effects.run(item), item, token)
            await sleep("pause", DAY)

    job = upload.put_sync()
    run(app, skip_waits=True)
    assert (job.status_sync().state, effects) == ("done", list(items))


def test_cancelled_job_cleans_up_although_its_items_have_moved(app, effects):
    items = ["a", "b"]

    @app.task
    async def pay_all() -> None:
        try:
            for item in items:
                await step("pay", effects.run, item)
            await payment.wait()
        finally:
            await effects.step("refund")

    job = pay_all.put_sync()
    run(app)
    items.reverse()
    job.cancel_sync()
    run(app)
    assert (job.status_sync().state, effects) == ("cancelled", ["a", "b", "refund"])


@dataclass
class Line:
    order: int
    article: str


class Row(SimpleNamespace):
    def pay(self): ...


CALLS = {
    "keyword": lambda item: (print, (), {"end": item}),
    "object": lambda item: (print, [Row(id=item, loaded=datetime.now())], {}),
    "dictionary": lambda item: (print, [{"id": item, "loaded": datetime.now()}], {}),
    "record": lambda item: (print, [Line(7, item)], {}),
    "model": lambda item: (print, [Patch(email=item)], {}),
    "batch": lambda item: (print, [[Row(id=item)]], {}),
    "large number": lambda item: (print, [ord(item) * 10**5000], {}),
    "partial": lambda item: (partial(print, item), [object()], {}),
    "method": lambda item: (Row(id=item).pay, (), {}),
}


@pytest.mark.parametrize("form", CALLS)
def test_checksums_depend_on_the_item_alone(form):
    first, again, other = (compute_checksum(*CALLS[form](item)) for item in "aab")
    assert first == again != other


def test_checksums_omit_what_the_function_can_change():
    seen = ["a"]
    for function in (lambda: seen, seen.append, Row(runs=1).pay):
        assert compute_checksum(function, (), {}) == ""


# -- signals that are not read ------------------------------------------------------------------


def test_signal_can_be_raced_again(app):
    @app.task
    async def remind() -> int:
        for day, length in enumerate([0, 0, DAY]):
            paid = asyncio.create_task(payment.wait())
            timer = asyncio.create_task(sleep(f"day-{day}", length))
            await asyncio.wait([paid, timer], return_when=asyncio.FIRST_COMPLETED)
            if paid.done():
                break
            paid.cancel()
        return paid.result()

    job = remind.put_sync()
    run(app)
    assert payment.send_sync(job, 7)
    assert (run(app), job.result_sync(0)) == (["done"], 7)


@pytest.mark.parametrize("has_successor", [True, False])
def test_message_after_the_last_wait_is_logged_or_passed_on(app, caplog, has_successor):
    inbox = Signal("inbox", str, repeats=True)

    @app.task
    def chat(is_first: bool) -> None:
        if not inbox.wait_sync(timeout=0):
            step_sync("summary", lambda: inbox.send_sync(job, "late"))
        if has_successor and is_first:
            chat.using(unique="ann").put_on_success(False)

    job = chat.using(unique="ann").put_sync(True)
    run(app)
    assert ("without reading 1 value(s) of the signal 'inbox'" in caplog.text) != has_successor


# -- values -------------------------------------------------------------------------------------


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


Edit = tuple[Patch, datetime]
EDIT = Patch(name="Ann"), datetime(2027, 3, 20, 9, tzinfo=ZoneInfo("Europe/Berlin"))


def load_edit(version: int = 1) -> Edit:
    return EDIT


def test_signals_and_steps_keep_their_unset_fields_and_zones(app, queue):
    seen, edit = [], Signal("edit", Edit)

    @app.task
    def apply() -> None:
        seen.append(step_sync.using(keep=True)("load", load_edit, 2))
        seen.append(edit.wait_sync())

    job = apply.put_sync()
    run(app)
    seen += job.read_sync("load", Edit)
    [body] = queue.read_step(job.id, "load")
    assert body == b'[{"name":"Ann","email":null},"2027-03-20T09:00:00+01:00"]'
    edit.send_sync(job, EDIT)
    run(app)
    seen += job.read_sync("load", Edit)
    found = [(patch.model_fields_set, at.tzinfo) for patch, at in seen]
    assert found == [({"name"}, EDIT[1].tzinfo)] * 5


class Login(BaseModel):
    user: str
    password: str


def test_errors_do_not_quote_a_signal_or_a_result(app, queue, caplog):
    login, secret = Signal("login", Login), {"password": "hunter2"}

    def load() -> Login:
        return secret

    by_signal = app.task(name="wait")(lambda: login.wait_sync()).put_sync()
    by_step = app.task(name="load")(lambda: step_sync("load", load)).put_sync()
    queue.send_signal(by_signal.id, "login", json=secret)
    with pytest.raises(ValueError, match="user: Field required") as raised:
        login.send_sync(by_signal, secret)
    assert run(app) == ["dead-lettered"] * 2
    jobs = [queue.peek(job.id) for job in (by_signal, by_step)]
    texts = [caplog.text, *traceback.format_exception(raised.value)]
    assert "hunter2" not in "".join(texts + [job.error + job.traceback for job in jobs])
    assert raised.value.__context__ is None
