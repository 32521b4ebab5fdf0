"""Running the ready jobs of a tube in the thread of a test."""

import asyncio
import threading
from contextlib import nullcontext

import pytest
from pydantic import BaseModel, Field

import raftd.client
from raftd.client import Client, Refused, ResultGone, Successor
from raftd.testing import run_async_jobs, run_jobs
from raftd.testing.local_cluster import wait_for
from raftd.work import Bury, Retry, Snooze

pytestmark = pytest.mark.slow


@pytest.fixture
def queue(node):
    node.reset()
    with Client(node.url) as queue:
        yield queue


def handle(job):
    if job.text == "snooze":
        raise Snooze(0)
    if job.text == "bury":
        raise Bury("invalid")
    return {"thread": threading.get_ident(), "inverse": 1 / int(job.text)}


async def handle_async(job):
    await job.touch()
    return handle(job)


@pytest.mark.parametrize("handler", [handle, handle_async])
def test_each_ready_job_runs_once_per_call(handler, node, queue):
    queue.set_policy("mail", {"max_attempts": 2, "retain_s": 600})
    failed, snoozed, _, done = ids = queue.put_many("mail", ["0", "snooze", "bury", "2"])
    runs = run_jobs(node.url, "mail", handler, raise_errors=False)
    assert [run.id for run in runs] == ids
    assert [run.outcome for run in runs] == ["failed", "snoozed", "buried", "done"]
    assert isinstance(runs[0].error, ZeroDivisionError)
    result = {"thread": threading.get_ident(), "inverse": 0.5}
    assert runs[3].result == queue.result(done).json == result
    assert [queue.peek(id).attempts for id in (failed, snoozed)] == [1, 0]
    with pytest.raises(ZeroDivisionError):
        run_jobs(node.url, "mail", handler)
    assert queue.peek(failed).dead_reason == "attempts"


def test_job_is_buried_if_a_result_that_it_needs_is_gone(node, queue):
    def join(job):
        raise ResultGone("the results of the children are gone")

    id = queue.put("mail", "a")
    (run,) = run_jobs(node.url, "mail", join, raise_errors=False)
    assert (run.outcome, queue.peek(id).state) == ("buried", "buried")
    assert "the results of the children are gone" in queue.peek(id).error


def test_outcome_of_a_job_that_its_handler_has_finished(node, queue):
    queue.put("mail", "a")
    (run,) = run_jobs(node.url, "mail", lambda job: job.dead_letter("invalid"))
    assert run.outcome == "dead-lettered"


def test_jobs_run_in_the_event_loop_of_the_test(node, queue):
    async def cancel_itself(job):
        queue.cancel(job.id)
        await asyncio.sleep(20)

    async def test():
        with pytest.raises(RuntimeError, match="run_async_jobs"):
            run_jobs(node.url, "mail", cancel_itself)
        return await run_async_jobs(node.url, "mail", cancel_itself)

    job = queue.put("mail", "a")
    assert [run.outcome for run in asyncio.run(test())] == ["cancelled"]
    assert queue.wait(job, 20).outcome == "cancelled"


def test_error_names_the_time_limit(node, queue):
    def wait_for_limit(job):
        wait_for(lambda: job.timed_out, 20, "the time limit")

    def run():
        # If the limit expires during the delivery, the handler is not called.
        return run_jobs(node.url, "mail", wait_for_limit)

    queue.put("mail", "a", time_limit=0.1)
    (failed,) = wait_for(run, 20, "a call of the handler")
    assert failed.outcome == "failed"
    assert repr(failed.error) == "TimeoutError('the time limit of 0.1 s was exceeded')"


def test_calls_share_an_event_loop(node, queue):
    async def find_loop(job):
        loops.append(asyncio.get_running_loop())

    loops = []
    for _ in range(2):
        queue.put("mail", "a")
        run_jobs(node.url, "mail", find_loop)
    assert loops[0] is loops[1]


def test_skipped_backoff_still_counts_the_attempts(node, queue):
    def fail(job):
        raise Retry(600) if job.attempts else KeyError

    queue.set_policy("mail", {"max_attempts": 3, "backoff": [600]})
    job = queue.put("mail", "a")
    for _ in range(3):
        assert len(run_jobs(node.url, "mail", fail, raise_errors=False, skip_backoff=True)) == 1
    assert queue.peek(job).dead_reason == "attempts"


def test_pydantic_models_are_bodies_and_results(node, queue):
    class Mail(BaseModel):
        reply_to: str = Field(alias="replyTo")

    mail, encoded = Mail(replyTo="ada"), {"replyTo": "ada"}
    queue.set_policy("mail", {"retain_s": 600})
    queue.set_schedule("daily", {"tube": "mail", "json": mail, "every_s": 600})
    jobs = queue.put("mail", json=mail), queue.run_schedule("daily")
    run_jobs(node.url, "mail", lambda job: [Mail(**job.json)])
    assert [queue.result(job).json for job in jobs] == [[encoded]] * 2
    with pytest.raises(Refused, match="cannot encode"):
        queue.put("mail", json=Mail)


@pytest.mark.parametrize(
    "call",
    [
        lambda job: job.delete(put=[Successor("next", "a")]),
        lambda job: job.put_sibling("next", "a"),
        lambda job: job.fail("error"),
        lambda job: job.release(),
        lambda job: job.snooze(1),
        lambda job: job.bury(),
        lambda job: job.dead_letter(),
    ],
)
def test_missing_await_fails_the_attempt(node, queue, call):
    async def forget(job):
        call(job)

    job = queue.put("mail", "a")
    (run,) = run_jobs(node.url, "mail", forget, raise_errors=False)
    assert run.outcome == "failed"
    assert "() was called without `await`" in queue.peek(job).error


async def await_later(call):
    await asyncio.sleep(0)
    await call


@pytest.mark.parametrize(
    "schedule",
    [
        asyncio.create_task,
        asyncio.ensure_future,
        asyncio.gather,
        lambda call: asyncio.create_task(await_later(call)),
        lambda call: asyncio.create_task(asyncio.wait_for(call, 20)),
        lambda call: asyncio.run_coroutine_threadsafe(call, asyncio.get_running_loop()),
    ],
)
def test_put_in_a_background_task_is_not_a_missing_await(node, queue, schedule):
    futures = []

    async def handler(job):
        if futures:
            await asyncio.wrap_future(futures[0])
        else:
            futures.append(schedule(job.put_sibling("next", "a")))

    queue.put_many("mail", ["put", "wait"])
    assert [run.outcome for run in run_jobs(node.url, "mail", handler)] == ["done"] * 2
    assert queue.stats("next").ready == 1


def test_put_in_a_background_task_starts_before_its_job_is_finished(node, queue):
    tasks = []

    async def handler(job):
        call = job.put_sibling("next", "a")
        for _ in range(5):
            call = await_later(call)
        tasks.append(asyncio.create_task(call))

    parent = queue.open_parent("parents", "p")
    queue.put("mail", "a", parent=parent)
    queue.close_parent(parent)
    assert [run.outcome for run in run_jobs(node.url, "mail", handler)] == ["done"]
    assert (queue.stats("next").ready, queue.stats("parents").ready) == (1, 0)


def test_put_that_is_stored_instead_of_awaited_fails_the_attempt(node, queue):
    puts = []

    async def handler(job):
        puts.append(job.put_sibling("next", "a"))

    queue.put("mail", "a")
    with pytest.raises(RuntimeError, match="without `await`"):
        run_jobs(node.url, "mail", handler)


def test_call_that_is_returned_or_would_finish_the_job_too_late_is_a_missing_await(node, queue):
    tasks = []

    async def handler(job):
        if job.text == "return":
            return [job.put_sibling("next", "a")]
        tasks.append(asyncio.create_task(job.delete(put=[Successor("next", "a")])))
        tasks[0].add_done_callback(asyncio.Task.exception)
        return None

    queue.put_many("mail", ["return", "delete"])
    runs = run_jobs(node.url, "mail", handler, raise_errors=False)
    assert ["without `await`" in str(run.error) for run in runs] == [True] * 2


@pytest.mark.parametrize("has_failed", [False, True])
def test_run_ends_after_the_threads_of_its_handlers(node, queue, has_failed):
    loops, ended = [], []

    def send(loop):
        # This needs the loop, and outlasts the rest of the run.
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.2), loop).result(20)
        ended.append(loop)

    async def handler(job):
        loops.append(loop := asyncio.get_running_loop())
        loop.run_in_executor(None, send, loop)
        assert not has_failed

    for _ in range(2):
        queue.put("mail", "a")
        with pytest.raises(AssertionError) if has_failed else nullcontext():
            run_jobs(node.url, "mail", handler)
        assert ended == loops == [loops[0]] * len(loops)


def test_run_ends_although_a_thread_waits_for_the_test(node, queue, monkeypatch, caplog):
    monkeypatch.setattr("raftd.testing.job_runs._MAX_THREAD_WAIT_S", 0.05)
    gate = threading.Event()

    async def handler(job):
        futures.append(asyncio.get_running_loop().run_in_executor(None, gate.wait, 20))

    futures = []
    queue.put("mail", "a")
    run_jobs(node.url, "mail", handler)
    assert not futures[0].done()
    gate.set()
    assert "still running in threads" in caplog.text


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_harmless_calls_without_await_do_not_fail_the_attempt(node, queue):
    async def finish(job):
        asyncio.ensure_future(job.release()).cancel()
        await asyncio.sleep(0)
        job.delete()

    queue.put("mail", "a")
    assert [run.outcome for run in run_jobs(node.url, "mail", finish)] == ["done"]


def test_error_explains_the_wrong_retry_class(node, queue):
    def retry(job):
        if job.text == "by name":
            raise raftd.client.Retry(seconds=60)
        if job.text == "by position":
            raise raftd.client.Retry(60)
        raise job.text

    queue.put_many("mail", ["by name", "by position", "other"])
    runs = run_jobs(node.url, "mail", retry, raise_errors=False)
    assert ["raise raftd.work.Retry" in str(run.error) for run in runs] == [True, True, False]
