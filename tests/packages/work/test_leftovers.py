"""The threads and variables that an attempt leaves behind must not disable later jobs."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.testing import make_job
from raftd.work.control import CHECK_INTERVAL_S
from raftd.work.outcome import Attempt
from raftd.work.runners.executor import PoolCalls

pytestmark = [pytest.mark.extended, pytest.mark.slow]

HANDLERS = """
import asyncio, fcntl, logging, time
from concurrent.futures import ThreadPoolExecutor
from asgiref.sync import sync_to_async
from raftd.work import Retry, Snooze
from tasks import note, work

async def query(job):
    note("awaiting " + job.text)
    await sync_to_async(work)(job)

async def give_up(job):
    if job.text == "healthy":
        return await query(job)
    call = asyncio.create_task(sync_to_async(time.sleep)(600))
    await asyncio.wait([call], timeout=0.2)
    if job.text == "raise":
        raise ValueError
    call.cancel()
    if job.text == "query":
        await query(job)

pool = ThreadPoolExecutor(2)

async def use_pool(job):
    await asyncio.get_running_loop().run_in_executor(pool, work, job)

def lock(job):
    file = open("lock", "w")
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    note("locked")
    if job.text == "return":
        return file
    if job.text == "snooze":
        raise Snooze(600)
    try:
        1 / 0
    except ZeroDivisionError as error:
        if job.text == "retry":
            raise Retry(600, error)
        raise

async def lock_async(job):
    return lock(job)

def read_locals(record):
    if record.exc_info:
        note(f"locals {'job' in record.exc_info[2].tb_frame.f_locals}")
    return True

logging.getLogger("raftd.work").addFilter(read_locals)
"""


@pytest.fixture(autouse=True)
def handlers(queue, workers):
    (workers.directory / "handlers.py").write_text(HANDLERS)
    queue.set_policy(workers.tube, {"max_attempts": 1, "retain_s": 600})


def test_process_is_replaced_if_the_only_thread_of_asgiref_is_stuck(queue, workers):
    stuck, healthy = queue.put_many(workers.tube, ["hang", "healthy"])
    process = workers.start("handlers:query", "-j", "2", "--stop-timeout", "0", "--grace", "600")
    workers.wait_for("begun hang")
    workers.wait_for("awaiting healthy")
    queue.cancel(stuck)
    assert queue.wait(healthy, 10).outcome == "done"
    log = workers.stop(process)[1]
    assert f"job {stuck} in tube {workers.tube}: stuck, " in log
    assert f"job {healthy} in tube {workers.tube}: released " in log
    assert "a function cannot be stopped; exiting with status 75" in log


@pytest.mark.parametrize(
    ("body", "is_done"), [("raise", False), ("return", True), ("query", False)]
)
def test_process_is_replaced_if_an_unwanted_call_blocks_a_job(body, is_done, queue, workers):
    stuck, healthy = queue.put_many(workers.tube, [body, "healthy"])
    process = workers.start("handlers:give_up", "--stop-timeout", "0", "--grace", "600")
    assert queue.wait(healthy, 10).outcome == "done"
    assert (queue.wait(stuck, 10).outcome == "done") == is_done
    log = workers.stop(process)[1]
    assert log.count(f"job {stuck} in tube {workers.tube}: abandoned a call that blocks") == 1
    assert "all threads of an executor are stuck; exiting with status 75" in log


def test_background_call_is_abandoned_only_after_it_has_blocked_jobs_for_a_minute():
    pool, begun, may_end = ThreadPoolExecutor(1), threading.Event(), threading.Event()
    loop = asyncio.new_event_loop()
    calls, first, second = PoolCalls(loop, 1), make_job(), make_job()

    def start_call(job):
        loop.run_in_executor(pool, lambda: (begun.set(), may_end.wait()))

    def is_stuck_after(duration_s, *jobs):
        for _ in range(round(duration_s / CHECK_INTERVAL_S)):
            calls.abandon_leftovers(set(jobs), timeout_s=1)
        return pool in calls.find_stuck_pools()

    try:
        Attempt(first).call(start_call)
        Attempt(second).call(start_call)
        assert begun.wait(10)
        assert not is_stuck_after(100, first, second)
        assert not is_stuck_after(100, make_job())
        assert not is_stuck_after(59, second)
        assert is_stuck_after(2, second)
    finally:
        may_end.set()
        pool.shutdown()
        loop.close()


def test_process_continues_after_a_call_in_a_pool_was_interrupted(queue, workers):
    stuck = queue.put(workers.tube, "wait forever")
    process = workers.start("handlers:use_pool", "--stop-timeout", "0")
    workers.wait_for("begun wait forever")
    queue.cancel(stuck)
    log = process.read_until(": cancelled, ")
    assert queue.wait(queue.put(workers.tube, "healthy"), 20).outcome == "done"
    assert "status 75" not in log + workers.stop(process)[1]


@pytest.mark.parametrize("flags", [(), ("--traceback",)])
@pytest.mark.parametrize("name", ["lock", "lock_async"])
def test_variables_of_a_function_are_freed_before_the_next_job(name, flags, queue, workers):
    bodies = ["raise", "retry", "snooze", "return", "raise"]
    queue.put_many(workers.tube, bodies)
    process = workers.start(f"handlers:{name}", "--prefetch", "5", *flags)
    log = process.read_until(f"job {queue.put(workers.tube, 'raise')} in tube")
    assert workers.notes().count("locked") == len(bodies) + 1, log
    assert workers.notes().count("locals True") == (4 if flags else 0)
