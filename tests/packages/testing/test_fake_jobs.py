"""Jobs for calling a worker function directly."""

import asyncio
from datetime import UTC, datetime

import pytest

from raftd.client import AsyncJob, Job, LostReservation, Refused, ResultGone, Successor
from raftd.testing import make_async_job, make_job
from raftd.work import Bury, DeadLetter, Retry, Snooze

pytestmark = pytest.mark.slow


def test_job_has_the_given_attributes():
    job = make_job(json={"to": "ada"}, headers={"tenant": "17"}, attempts=2, tube="mail")
    assert isinstance(job, Job)
    assert (job.json, job.headers, job.attempts) == ({"to": "ada"}, {"tenant": "17"}, 2)
    assert (job.tube, job.outcome, job.is_held) == ("mail", None, True)
    assert (make_job("é").text, make_job().body) == ("é", b"")


def test_job_can_be_old_and_in_its_last_attempt():
    time = datetime(2020, 1, 2, tzinfo=UTC)
    job, new = make_async_job(created_at=time, is_last_attempt=True), make_job()
    assert (job.created_at, job.is_last_attempt, new.is_last_attempt) == (time, True, False)
    assert new.created_at > time


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Snooze(5), ("snoozed", "", 5)),
        (Retry(7, "busy"), ("failed", "busy", 7)),
        (Bury("invalid"), ("buried", "invalid", 0)),
        (DeadLetter("invalid"), ("dead-lettered", "invalid", 0)),
    ],
)
def test_job_records_how_it_was_finished(error, expected):
    with make_job() as job:
        raise error
    assert (job.outcome, job.error, job.delay) == expected
    with pytest.raises(Refused, match="already finished"):
        job.delete()


def test_async_job_records_progress_and_result():
    async def handle(job):
        job.report_progress(0.5, "half")
        await job.touch()
        await job.delete(json=[1])

    job = make_async_job("a")
    asyncio.run(handle(job))
    assert isinstance(job, AsyncJob)
    assert (job.outcome, job.result, job.progress) == ("done", b"[1]", (0.5, "half"))


def test_job_can_be_cancelled_and_time_out():
    job, calls = make_job(time_limit=2), []
    job.on_lost(lambda: calls.append("lost"))
    job.cancel()
    job.on_cancelled(lambda: calls.append("cancelled"))
    job.time_out()
    assert (job.cancelled, job.timed_out, calls) == (True, True, ["cancelled", "lost"])
    with pytest.raises(LostReservation, match="time limit of 2 s"):
        job.delete()


def test_job_records_siblings_and_successors():
    job = make_job(group="g", parent=7)
    job.put_sibling("resize", json=[1], delay=5)
    job.delete(put=[Successor("mail", "hello", group=job.group)])
    (sibling,), (successor,) = job.siblings, job.successors
    assert (sibling.tube, sibling.json, sibling.delay, sibling.parent) == ("resize", [1], 5, 7)
    assert (job.outcome, successor.text, successor.group) == ("done", "hello", "g")
    orphan = make_job()
    orphan.put_sibling("resize", "a")
    assert [sibling.parent for sibling in orphan.siblings] == [0]


def test_parent_has_counts_and_results():
    job = make_async_job(children={"dead": 1}, child_results=["a", "b"])
    assert (job.children.total, job.children.done, job.children.dead) == (3, 2, 1)
    assert [result.text for result in asyncio.run(job.child_results(partial=True))] == ["a", "b"]
    with pytest.raises(ResultGone):
        asyncio.run(job.child_results())
