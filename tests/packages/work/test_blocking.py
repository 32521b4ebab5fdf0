"""A worker keeps its jobs while functions block its event loop, its client or the GIL."""

import signal
from math import inf
from unittest.mock import Mock

import pytest

from raftd.client.calls import workers as calls
from raftd.protocol.schema.worker_ids import NO_WORKER
from raftd.testing.local_cluster import wait_for
from raftd.work.heartbeat import FreezeDetector
from tests.packages.work.harness import Worker, are_deleted

pytestmark = [pytest.mark.extended, pytest.mark.slow]

HANDLERS = """
import asyncio, ctypes, time
from tasks import note

async def block(seconds):
    time.sleep(seconds)  # the blocking call

async def work(job):
    verb, seconds = job.text.split()
    note(f"begun {verb}")
    if verb == "wait":
        await asyncio.sleep(float(seconds))
    if verb == "block":
        await block(float(seconds))
    if verb == "delete":
        await job.delete()
        await block(float(seconds))
        note("ended delete")
    if verb == "nest":
        await asyncio.create_task(block(float(seconds)))

def freeze(job):
    note("begun freeze")
    ctypes.PyDLL(None).sleep(int(job.text))  # holds the GIL without using the CPU

def block_client(job):
    job.on_cancelled(lambda: note("in the callback") or time.sleep(600))
    note("begun")
    time.sleep(600)
"""
#: A node ends the session of such a client after 5 to 10 seconds of silence, instead of 15 to 30.
SHORT_DEFAULT_SILENCE = """
from raftd.client.drivers import base
convert = base._to_silence_ms
base._to_silence_ms = lambda limit: convert(limit or 5)
"""


@pytest.fixture(autouse=True)
def handlers(workers):
    (path := workers.directory / "handlers.py").write_text(HANDLERS)
    return path


def test_jobs_are_touched_while_the_loop_is_blocked(queue, workers):
    ids = queue.put_many(workers.tube, ["block 0.4"] * 5, ttr=1)
    process = workers.start("handlers:work", "--concurrency", "5")
    wait_for(lambda: are_deleted(queue, *ids) or workers.notes().count("begun") > 5, 20)
    status, log = workers.stop(process)
    assert (status, workers.notes().count("begun"), log.count(": done, 0.")) == (0, 5, 5), log


@pytest.mark.load
def test_jobs_run_once_although_the_loop_or_the_gil_is_blocked_for_long(handlers, queue, workers):
    """Both workers are busy for longer than the default silence limit."""
    handlers.write_text(HANDLERS + SHORT_DEFAULT_SILENCE)
    frozen = f"{workers.tube}.frozen"
    ids = queue.put_many(workers.tube, ["block 0.4"] * 30, ttr=3600)
    ids.append(queue.put(frozen, "12", time_limit=600))
    process = workers.start("handlers:work", "--concurrency", "30")
    arguments = f"{frozen}=handlers:freeze", "--url", workers.url
    workers.processes.append(Worker(*arguments, cwd=workers.directory))

    def count_runs():
        return [workers.notes().count(f"begun {verb}") for verb in ("block", "freeze")]

    def have_all_ended():
        blocked, frozen = count_runs()
        return are_deleted(queue, *ids) or (blocked > 30 and frozen > 1)

    wait_for(have_all_ended, 60, "all jobs are done", interval_s=0.2)
    assert count_runs() == [30, 1]
    log = workers.stop(process)[1]
    assert log.count("the event loop has been blocked for 5 s") == 1
    assert log.count("# the blocking call") == 1


@pytest.mark.load
def test_function_may_block_the_loop_within_its_own_time_limit(queue, workers):
    """Only the job that needs the loop in the meantime fails."""
    queue.set_policy(workers.tube, {"max_attempts": 1})
    returned, waiting = queue.put_many(workers.tube, ["block 0", "wait 600"], time_limit=0.5)
    blocking = queue.put(workers.tube, "nest 2.5", time_limit=600)
    process = workers.start("handlers:work", "--concurrency", "3", "--stop-timeout", "0")
    outcomes = [queue.wait(id, 20).outcome for id in (returned, waiting, blocking)]
    status, log = workers.stop(process)
    assert (status, outcomes) == (0, ["done", "dead", "done"]), log
    assert "abandoned" not in log
    assert "restart" not in log


@pytest.mark.load
def test_hung_loop_fails_only_the_job_that_blocks_it(handlers, queue, workers):
    handlers.write_text(
        f"{HANDLERS}from raftd.work.runners import watchdog as w; w._MAX_STEP_S = 0"
    )
    queue.set_policy(workers.tube, {"max_attempts": 1})
    innocent, hung = queue.put_many(workers.tube, ["wait 600", "nest 600"], ttr=1)
    process = workers.start("handlers:work", "--concurrency", "2", "--grace", "600")
    log = process.read_until("exited with status 75; restarting it")
    assert "# the blocking call" in log
    assert "blocked the event loop" in queue.peek(hung).error
    assert (queue.peek(hung).state, queue.peek(innocent).attempts) == ("buried", 0)


@pytest.mark.load
def test_restart_waits_for_a_function_that_has_deleted_its_job(handlers, queue, workers):
    handlers.write_text(
        f"{HANDLERS}from raftd.work.runners import watchdog as w; w._MAX_STEP_S = 0"
    )
    _, waiting = queue.put_many(workers.tube, ["delete 8", "wait 600"], ttr=1)
    process = workers.start("handlers:work", "--grace", "0")
    process.read_until("the event loop is still blocked")
    wait_for(lambda: queue.peek(waiting).state == "ready", 20)
    assert "ended delete" not in workers.notes()
    queue.delete(waiting)
    process.read_until("exited with status 75; restarting it")
    assert "ended delete" in workers.notes()


@pytest.mark.load
def test_sigterm_releases_the_jobs_of_a_blocked_loop(queue, workers):
    ids = queue.put_many(workers.tube, ["block 600"] * 2)
    process = workers.start("handlers:work", "--concurrency", "2", "--grace", "0")
    workers.wait_for("begun block")
    status, log = workers.stop(process)
    assert status == 1, log
    assert [(job.state, job.attempts) for job in map(queue.peek, ids)] == [("ready", 0)] * 2


@pytest.mark.load
def test_callback_that_blocks_the_client_does_not_block_the_exit(queue, workers):
    job = queue.put(workers.tube, "")
    process = workers.start("handlers:block_client", "--grace", "0")
    workers.wait_for("begun")
    queue.cancel(job)
    workers.wait_for("in the callback")
    status, log = workers.stop(process, signal.SIGTERM)
    assert status == 1
    assert "and the grace period has ended; killing it" in log
    assert "in <lambda>" in log


@pytest.mark.parametrize(
    ("limits_s", "frozen_s", "is_killed"),
    [([1, 600], 40, False), ([1, 600], 60, True), ([1, inf], 10, True), ([600, inf], 100, False)],
)
def test_frozen_process_with_several_time_limits(limits_s, frozen_s, is_killed):
    calls = dict(enumerate(limits_s, 1))
    detector = FreezeDetector(Mock(take_beat=lambda: False, read_calls=lambda: calls), 5)
    detector.poll(frozen_s)
    assert bool(detector.find_problem(frozen_s, inf)) == is_killed


def test_lost_job_is_not_replaced_while_its_handler_runs(queue, workers):
    """Otherwise, a hung worker would take back the job that an operator has freed."""
    id = queue.put(workers.tube, "wait 1")
    process = workers.start("tasks:work")
    workers.wait_for("begun wait 1")

    def find_worker():
        listed = queue._call(calls.read_page(NO_WORKER)).workers
        return next((worker.id for worker in listed if workers.tube in worker.tubes), None)

    assert queue._call(calls.end_worker(find_worker()))
    wait_for(find_worker, 20, "the worker has subscribed again")
    assert queue.peek(id).state == "ready"
    with open(workers.directory / "notes", "a") as notes:
        notes.write("go 1\n")
    wait_for(lambda: are_deleted(queue, id), 20)
    assert workers.stop(process)[0] == 0


@pytest.mark.load
def test_loop_without_a_time_limit_is_never_hung_beside_ordinary_functions(
    handlers, queue, workers
):
    handlers.write_text(
        f"{HANDLERS}from raftd.work.runners import watchdog as w; w._MAX_STEP_S = 0"
    )
    id = queue.put(workers.tube, "block 3", ttr=1)
    tubes = f"{workers.tube}=handlers:work", f"{workers.tube}.other=handlers:freeze"
    workers.processes.append(Worker(*tubes, "--url", workers.url, cwd=workers.directory))
    assert queue.wait(id, 20).outcome == "done"
    assert workers.notes().count("begun") == 1


def test_patched_call_of_gevent_can_block_the_loop(handlers, queue, workers):
    pytest.importorskip("gevent", reason="requires pip install gevent")
    handlers.write_text(f"from gevent import monkey; monkey.patch_all(){HANDLERS}")
    id = queue.put(workers.tube, "block 1")
    process = workers.start("handlers:work")
    wait_for(lambda: are_deleted(queue, id) or workers.notes().count("begun") > 1, 20)
    status, log = workers.stop(process)
    assert (status, workers.notes().count("begun")) == (0, 1), log


SHARED_TASK = """
requests, helpers = asyncio.Queue(), []

async def serve():
    await block(await requests.get())

async def delegate(job):
    if not helpers:
        return helpers.append(asyncio.create_task(serve()))
    requests.put_nowait(600)
    await helpers[0]
"""


@pytest.mark.load
def test_loop_is_hung_in_a_task_that_a_finished_job_has_started(handlers, queue, workers):
    handlers.write_text(HANDLERS + SHARED_TASK)
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, "first")
    queue.put(workers.tube, "hung", time_limit=0.5)
    later = queue.put(workers.tube, "later")
    tubes = f"{workers.tube}=handlers:delegate", f"{workers.tube}.other=handlers:freeze"
    options = "--url", workers.url, "--stop-timeout", "0"
    workers.processes.append(Worker(*tubes, *options, cwd=workers.directory))
    assert queue.wait(later, 20).outcome == "done"


DELETING = """
import tasks
from raftd.client.core import pending_requests

pending_requests._TICK_S = 600  # the next job must not depend on the client's timer

def work(job):
    job.delete()
    tasks.work(job)
"""


def test_job_that_its_handler_has_deleted_is_replaced_when_the_handler_ends(
    handlers, queue, workers
):
    handlers.write_text(DELETING)
    _, waiting = queue.put_many(workers.tube, ["wait 1", "next"])
    workers.start("handlers:work")
    workers.wait_for("begun wait 1")
    queue.put(f"{workers.tube}.other", "")  # its commit follows that of any credit
    assert queue.peek(waiting).state == "ready"
    workers.note("go 1")
    workers.wait_for("done next")


def test_job_expires_while_it_waits_for_a_blocked_loop(queue, workers):
    queue.set_policy(workers.tube, {"retain_s": 60})
    tubes = f"{workers.tube}=handlers:work", f"{workers.tube}.other=handlers:freeze"
    options = "--url", workers.url, "--concurrency", "2"
    workers.processes.append(Worker(*tubes, *options, cwd=workers.directory))
    queue.put(workers.tube, "block 0.8")
    workers.wait_for("begun block")
    assert queue.wait(queue.put(workers.tube, "wait 0", ttl=0.2), 20).outcome == "expired"
    assert "begun wait" not in workers.notes()
