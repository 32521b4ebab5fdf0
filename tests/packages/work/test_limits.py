"""Follow-ups and rejected results in `raftd work`."""

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.slow]

LIMITED = """
import asyncio
from raftd.client import OverQuota
from raftd.client.calls import puts
from raftd.client.core.core import Core
from raftd.protocol.schema.replies import OutOfMemory
from tasks import note, notes

submit = Core.submit

def reject_results(core, operation, now_s, deadline_s, done, *arguments, **options):
    result = getattr(operation, "result", b"")
    if result in (b"quota", b"memory") and "room" not in notes():
        note("rejected")
        done(OverQuota("user quota exceeded") if result == b"quota" else OutOfMemory())
    else:
        submit(core, operation, now_s, deadline_s, done, *arguments, **options)

Core.submit = reject_results

def echo(job):
    note("ran")
    return job.text

async def echo_async(job):
    return echo(job)

def describe_put(job):
    put = puts.put(job.tube, [b""], {}).operation
    return [put.is_follow_up, put.running_job]

async def describe_put_async(job):
    return await asyncio.to_thread(describe_put, job)
"""


@pytest.fixture(params=["", "_async"], ids=["threads", "asyncio"])
def suffix(request, queue, workers):
    (workers.directory / "limited.py").write_text(LIMITED)
    queue.set_policy(workers.tube, {"retain_s": 600})
    return request.param


def test_puts_of_a_handler_are_follow_ups(suffix, queue, workers):
    id = queue.put(workers.tube, "")
    workers.run_burst(f"limited:describe_put{suffix}")
    assert queue.result(id).json == [True, id]


@pytest.mark.parametrize(
    ("cause", "text"), [("quota", "quota exceeded"), ("memory", "raise max_memory_bytes")]
)
def test_rejected_result_is_stored_later(suffix, queue, workers, cause, text):
    id = queue.put(workers.tube, cause, ttr=1)
    worker = workers.start(f"limited:echo{suffix}")
    workers.wait_for("rejected", times=5)  # outlasts the time to run
    workers.note("room")
    result = queue.wait(id, 20)
    assert (result.text, result.attempts, workers.notes().count("ran")) == (cause, 0, 1)
    status, log = workers.stop(worker)
    assert (status, log.count("waiting for room for the result")) == (0, 1)
    assert text in log


def test_wait_for_room_continues_after_sigterm(suffix, queue, workers):
    id = queue.put(workers.tube, "memory")
    worker = workers.start(f"limited:echo{suffix}", "--grace", "600")
    worker.read_until("waiting for room for the result")
    worker.terminate()
    worker.read_until("stopping: waiting")
    workers.wait_for("rejected", times=workers.notes().count("rejected") + 1)
    workers.note("room")
    assert workers.wait(worker)[0] == 0
    assert (queue.result(id).text, workers.notes().count("ran")) == ("memory", 1)


def test_wait_for_room_ends_with_the_grace_period(suffix, queue, workers):
    id = queue.put(workers.tube, "memory")
    worker = workers.start(f"limited:echo{suffix}", "--grace", "0.1")
    worker.read_until("waiting for room for the result")
    status, log = workers.stop(worker)
    assert status == 1
    assert "released because the worker is stopping" in log
    assert (queue.peek(id).state, queue.peek(id).attempts) == ("ready", 0)
