"""Running the ready jobs of a tube in the thread of a test."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raftd.client import Client, ResultGone
from raftd.testing import run_async_jobs, run_jobs
from raftd.testing.local_cluster import wait_for
from raftd.work import Bury, Snooze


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
