"""The surroundings of an `async def` function, with and without ordinary functions beside it."""

import pytest

from raftd.testing.local_cluster import wait_for
from tests.packages.work.harness import are_deleted

pytestmark = pytest.mark.slow

HANDLERS = """
import asyncio, contextvars, signal
from raftd.client import AsyncJob
from tasks import note, work as ordinary

origin = contextvars.ContextVar("origin")
origin.set("import")

async def work(job):
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, print)
    for number in range(2):
        job.on_cancelled(lambda number=number: note(f"callback {number} {job.cancelled}"))
    await job.touch()
    note(f"begun {isinstance(job, AsyncJob)} {origin.get()}")
    origin.set("job")
    try:
        await asyncio.sleep(600)
    finally:
        note("finally")
        await asyncio.sleep(0.01)
        note("cleaned up")
"""


@pytest.mark.parametrize("is_mixed", [False, True])
def test_main_thread_context_callbacks_and_cleanup(is_mixed, queue, workers):
    (workers.directory / "handlers.py").write_text(HANDLERS)
    cancelled, interrupted = queue.put_many(workers.tube, ["a", "b"])
    ordinary = [f"{workers.tube}.other=handlers:ordinary"] * is_mixed
    process = workers.start("handlers:work", *ordinary, "--grace", "0")
    workers.wait_for("begun True import")
    queue.cancel(cancelled)
    workers.wait_for("begun True import", times=2)
    status, log = workers.stop(process)
    begun, *cleanup = "begun True import", "finally", "cleaned up"
    callbacks = "callback 0 True", "callback 1 True"
    assert workers.notes().splitlines() == [begun, *callbacks, *cleanup, begun, *cleanup]
    assert (status, queue.peek(interrupted).attempts) == (1, 0), log


def test_both_kinds_of_functions_share_the_slots(queue, workers):
    other = f"{workers.tube}.other"
    queue.put_many(workers.tube, ["wait a", "wait b"])
    process = workers.start("tasks:work_async", f"{other}=tasks:work", "-j", "2", "--prefetch", "3")
    workers.wait_for("begun wait b")
    ordinary = queue.put(other, "ordinary")
    wait_for(lambda: queue.peek(ordinary).state == "reserved", 20, "the job is prefetched")
    workers.note("go a")
    workers.wait_for("done ordinary")
    assert workers.notes().index("done wait a") < workers.notes().index("begun ordinary")
    workers.note("go b")
    assert workers.stop(process)[0] == 0


TRACE_SWITCHES = """
import threading
from raftd.work.runners.tasks import TaskRunner
from tasks import note

def start(self, attempt, start=TaskRunner.start):
    note("kept" if threading.current_thread() is threading.main_thread() else "switched")
    start(self, attempt)

TaskRunner.start = start"""


@pytest.mark.extended
def test_a_mixed_worker_starts_prefetched_async_jobs_without_a_thread_switch(queue, workers):
    other = f"{workers.tube}-ordinary"
    ids = queue.put_many(workers.tube, ["0"] * 40) + queue.put_many(other, ["0"] * 5)
    functions = "tasks:evaluate_async", f"{other}=tasks:evaluate", "--prefetch", "50"
    worker = workers.start_after(TRACE_SWITCHES, *functions)
    wait_for(lambda: are_deleted(queue, *ids))
    assert workers.stop(worker)[0] == 0
    assert workers.notes().count("switched") < 20 < workers.notes().count("kept")
