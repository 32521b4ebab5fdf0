"""Time limits and cancellations in `raftd work`."""

import asyncio
import time
from unittest.mock import Mock

import pytest

from raftd.testing import make_async_job
from raftd.testing.local_cluster import wait_for
from raftd.work.commands import runner
from raftd.work.outcome import Attempt
from raftd.work.stuck_calls import STUCK_STATUS
from tests.packages.work.harness import has_exited, list_children

pytestmark = pytest.mark.slow

#: A command that starts a child process and waits for it. The body is its trap for SIGTERM.
SHELL = """sh -c 'trap "$(cat)" TERM; sleep 600 & echo $! >pid; echo begun >>notes; wait'"""


@pytest.mark.extended
def test_cancelled_job_is_done_only_if_its_function_succeeds(function, queue, workers):
    finished, aborted = queue.put_many(workers.tube, ["finish", "abort"])
    process = workers.start(function, "--concurrency", "2", "--stop-timeout", "600")
    workers.wait_for("begun finish")
    workers.wait_for("begun abort")
    queue.cancel_many([finished, aborted])
    assert [queue.wait(id, 20).outcome for id in (finished, aborted)] == ["done", "cancelled"]
    status, log = workers.stop(process)
    assert status == 0, log
    assert f"job {aborted} in tube {workers.tube}: cancelled, " in log


def test_cancelled_job_keeps_its_slot_while_its_thread_runs(queue, workers):
    queue.set_policy(workers.tube, {"concurrency": 1})
    first, second = queue.put_many(workers.tube, ["wait a", "second"])
    workers.start("tasks:work", "--concurrency", "2", "--stop-timeout", "600")
    workers.wait_for("begun wait a")
    queue.cancel(first)
    assert (queue.peek(first).state, queue.peek(second).state) == ("reserved", "ready")
    workers.note("go a")
    assert [queue.wait(id, 20).outcome for id in (first, second)] == ["done", "done"]


EXCLUSIVE = """
import asyncio, fcntl, time
from tasks import note

def work(job):
    with open("lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return note("overlap")
        note("begun")
        try:
            while True:
                time.sleep(float(job.text))
        except BaseException as error:
            note(type(error).__name__)
            if "swallow" not in job.headers:
                raise

async def in_thread(job):
    await asyncio.to_thread(work, job)
"""


def start_exclusive(workers, function, timeout):
    (workers.directory / "exclusive.py").write_text(EXCLUSIVE)
    return workers.start(f"exclusive:{function}", "-j", "2", "--stop-timeout", timeout)


@pytest.mark.parametrize(
    "function", ["work", pytest.param("in_thread", marks=pytest.mark.extended)]
)
def test_function_is_interrupted_before_its_retry_starts(function, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 2, "backoff": [0]})
    id = queue.put(workers.tube, "0.01", time_limit=0.2)
    process = start_exclusive(workers, function, "0.1")
    log = process.read_until("dead after attempt 2")
    assert workers.notes() == "begun\nJobInterrupted\n" * 2
    errors = [attempt.error for attempt in queue.peek(id).failed_attempts]
    assert errors == ["the time limit of 0.2 s was exceeded"] * 2
    assert "exclusive.py" in queue.peek(id).traceback
    assert "stuck" not in log


@pytest.mark.extended
@pytest.mark.parametrize("headers", [{}, {"swallow": ""}])
def test_interrupted_job_is_cancelled_after_its_function_has_ended(headers, queue, workers):
    id = queue.put(workers.tube, "0.3", headers=headers)
    start_exclusive(workers, "work", "0")
    workers.wait_for("begun")
    queue.cancel(id)
    assert queue.wait(id, 20).outcome == "cancelled"
    assert workers.notes() == "begun\nJobInterrupted\n"


@pytest.mark.load
@pytest.mark.parametrize("function", ["work", "in_thread"])
def test_job_of_a_stuck_function_ends_only_with_its_process(function, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    id = queue.put(workers.tube, "600", time_limit=0.2)
    process = start_exclusive(workers, function, "0")
    workers.wait_for("begun")
    (child,) = list_children(process.pid)
    assert queue.wait(id, 20).outcome == "dead"
    assert has_exited(child)
    assert queue.peek(id).error == "the time limit of 0.2 s was exceeded"
    log = process.read_until("dead after attempt 1 (max_attempts is 1): the time limit")
    assert "the function has not ended after the time limit\nStack" in log
    assert "time.sleep(float(job.text))" in log
    assert "threading.py" not in log


@pytest.mark.load
@pytest.mark.parametrize("grace", ["600", "0"])
def test_other_jobs_of_a_stuck_process_finish_or_are_handed_back(grace, queue, workers):
    stuck, other = queue.put_many(workers.tube, ["hang", "wait a"])
    process = workers.start("tasks:work", "-j", "2", "--stop-timeout", "0", "--grace", grace)
    workers.wait_for("begun hang")
    workers.wait_for("begun wait a")
    queue.cancel(stuck)
    process.read_until("a function cannot be stopped; exiting with status 75")
    assert queue.peek(stuck).state == "reserved"
    workers.wait_for("begun wait a", runs := 2 if grace == "0" else 1)
    workers.note("go a")
    assert (queue.wait(other, 20).outcome, queue.wait(other).attempts) == ("done", 0)
    assert queue.wait(stuck, 20).outcome == "cancelled"
    assert workers.notes().count("begun wait a") == runs


def test_time_limit_cancels_a_task(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1, "time_limit_s": 0.05})
    job = queue.put(workers.tube, "wait forever")
    process = workers.start("tasks:work_async", "--stop-timeout", "600")
    assert queue.wait(job, 20).outcome == "dead"
    log = process.read_until("dead after attempt 1")
    assert f"job {job} in tube {workers.tube}: failed, " in log
    assert "the time limit of 0.05 s was exceeded" in log


def test_time_limit_does_not_run_while_a_job_is_prefetched(queue, workers):
    queue.put(workers.tube, "wait a")
    job = queue.put(workers.tube, "prefetched", time_limit=0.05)
    workers.start("tasks:work_async", "--prefetch", "2")
    workers.wait_for("begun wait a")
    wait_for(lambda: queue.peek(job).state == "reserved", 20, "the job is prefetched")
    age = queue.peek(job).age
    wait_for(lambda: queue.peek(job).age > age + 0.15, 20, "the time limit would have passed")
    assert queue.peek(job).attempts == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("trap", "timeout", "outcome"),
    [("-", "600", "cancelled"), ("", "0.05", "cancelled"), ("exit 0", "600", "done")],
)
def test_cancellation_ends_the_process_group_of_a_command(trap, timeout, outcome, queue, workers):
    job = queue.put(workers.tube, trap)
    workers.start("--exec", SHELL, "--stop-timeout", timeout)
    workers.wait_for("begun")
    queue.cancel(job)
    assert queue.wait(job, 20).outcome == outcome
    child = int((workers.directory / "pid").read_text())
    wait_for(lambda: has_exited(child), 20, "the child process exits")


def put_stuck_job(queue, workers, body):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, body, time_limit=0.2)


@pytest.mark.load
def test_process_with_a_blocked_event_loop_is_replaced(queue, workers):
    put_stuck_job(queue, workers, "block")
    process = workers.start("tasks:work_async", "--processes", "2", "--stop-timeout", "0")
    log = process.read_until("restarting it")
    assert "the event loop is still blocked" in log
    assert "time.sleep(0.5)" in log


@pytest.mark.load
def test_process_with_a_task_that_ignores_its_cancellation_is_replaced(queue, workers):
    put_stuck_job(queue, workers, "stubborn")
    queue.put(workers.tube, "last")
    process = workers.start("tasks:work_async", "--stop-timeout", "0")
    process.read_until("await asyncio.sleep(600)")
    workers.wait_for("done last")
    assert workers.stop(process)[0] == 0


@pytest.mark.load
def test_mixed_worker_with_a_blocked_event_loop_finishes_ordinary_jobs_and_restarts(queue, workers):
    other = f"{workers.tube}.other"
    queue.set_policy(workers.tube, {"max_attempts": 1})
    ordinary = queue.put(other, "wait a")
    options = "--concurrency", "2", "--stop-timeout", "0"
    process = workers.start("tasks:work_async", f"{other}=tasks:work", *options)
    workers.wait_for("begun wait a")
    queue.put(workers.tube, "block", time_limit=1)
    process.read_until("the event loop is still blocked")
    workers.note("go a")
    log = process.read_until(f"exited with status {STUCK_STATUS}; restarting it")
    assert f"job {ordinary} in tube {other}: done, " in log


def test_mixed_worker_cancels_a_stuck_task_again(queue, workers):
    id = queue.put(workers.tube, "stubborn")
    workers.start("tasks:work_async", f"{workers.tube}.other=tasks:work", "--stop-timeout", "0.1")
    workers.wait_for("begun stubborn")
    queue.cancel(id)
    workers.wait_for("not cancelled", 2)


@pytest.mark.extended
@pytest.mark.parametrize("flags", [(), ("--burst",)])
def test_time_limit_does_not_run_while_a_job_waits_for_a_blocked_event_loop(flags, queue, workers):
    queue.put(workers.tube, "block")
    workers.start(
        "tasks:work_async", f"{workers.tube}.other=tasks:work", "--concurrency", "2", *flags
    )
    workers.wait_for("begun block")
    job = queue.put(workers.tube, "next", time_limit=0.05)
    wait_for(lambda: queue.peek(job).age > 0.5, 20, "the time limit would have passed")
    assert queue.peek(job).attempts == 0


def test_time_limit_cancels_a_task_that_has_deleted_its_job(queue, workers):
    (workers.directory / "early.py").write_text(
        "import tasks\n"
        "async def work(job):\n"
        "    await job.delete()\n"
        "    await tasks.work_async(job)\n"
    )
    queue.put(workers.tube, "wait forever", time_limit=0.5)
    queue.put(workers.tube, "next")
    workers.start("early:work", "--stop-timeout", "600")
    workers.wait_for("done next")


def test_command_starts_although_the_policy_cannot_be_read(monkeypatch):
    async def run(self, job, tree, has_output):
        raise InterruptedError(f"started with output: {has_output}")

    monkeypatch.setattr(runner, "request_policy", Mock())
    monkeypatch.setattr(runner, "_POLICY_TIMEOUT_S", 0, raising=False)
    monkeypatch.setattr(runner.CommandRunner, "_run", run)
    monkeypatch.setattr(runner.Guard, "command_started", Mock())
    with pytest.raises(InterruptedError, match="started with output: True"):
        asyncio.run(asyncio.wait_for(runner.CommandRunner(["true"])(Mock()), 5))


def test_deleted_job_is_not_logged_as_dead_if_its_function_then_fails(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, "(job.delete(), 1 / 0)")
    log = workers.run_burst("tasks:evaluate")
    assert "ZeroDivisionError" in log
    assert "dead after" not in log


def test_time_limit_starts_in_the_same_step_as_its_function():
    events = []

    async def work(job):
        events.append(f"begun {job.text}")

    async def run(text):
        job = make_async_job(text, time_limit=1)
        job.start = lambda: events.append(f"started {text}")
        await Attempt(job).call_async(work, job, Mock())

    async def run_both():
        await asyncio.gather(run("a"), run("b"))

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(run_both())
    assert events == ["started a", "begun a", "started b", "begun b"]


def test_attempt_is_not_overdue_while_it_waits_for_its_function(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(time, "monotonic", clock)
    attempt = Attempt(make_async_job(time_limit=1))
    clock.return_value = 10.0
    assert not attempt.is_overdue
    attempt.call(Mock())
    assert not attempt.is_overdue
    clock.return_value = 12.0
    assert attempt.is_overdue
