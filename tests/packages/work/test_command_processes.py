"""No process of a command or a function outlives the attempt that is stopped."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftd.common.system import process_trees
from raftd.testing.local_cluster import wait_for
from tests.packages.work.harness import has_exited, list_children

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: Each process ignores SIGTERM, and can be found in only one way.
FAMILY = """
member='trap "" TERM; echo $$ >>pids; echo begun >>notes; exec sleep 60'
env -i setsid /bin/sh -c "$member" &                # by its parent
(setsid sh -c "$member" &)                          # by its environment
env -i /bin/bash -mc '/bin/sh -c "$0" &' "$member"  # by its session
echo $$ >>pids; echo begun >>notes; wait
"""


@pytest.fixture
def start_family(queue, workers):
    """A function that starts a worker, and returns it with its job and the command's processes."""
    pids = []

    def start(**options):
        queue.set_policy(workers.tube, {"max_attempts": 1})
        job = queue.put(workers.tube, FAMILY, **options)
        process = workers.start("--exec", "sh", "--stop-timeout", "0.05", "--grace", "0")
        workers.wait_for("begun", times=4)
        pids.extend(map(int, (workers.directory / "pids").read_text().split()))
        return process, job, pids

    yield start
    for pid in pids:
        if not has_exited(pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def wait_for_exit(pids):
    wait_for(lambda: all(map(has_exited, pids)), 20, "all processes of the command exit")


@pytest.mark.parametrize("target", ["supervisor", "process", "group"])
def test_command_ends_when_its_worker_is_killed(target, start_family):
    process, _, pids = start_family()
    (child,) = list_children(process.pid)
    targets = {"supervisor": process.pid, "process": child, "group": -process.pid}
    os.kill(targets[target], signal.SIGKILL)
    wait_for_exit(pids)


@pytest.mark.parametrize("cause", ["cancellation", "shutdown"])
def test_all_processes_end_with_their_command(cause, start_family, queue):
    process, job, pids = start_family()
    if cause == "shutdown":
        process.terminate()
    else:
        queue.cancel(job)
    wait_for_exit(pids)


@pytest.mark.load
def test_all_processes_end_at_the_time_limit(start_family):
    wait_for_exit(start_family(time_limit=3)[2])


STARTING = """
import multiprocessing, subprocess, time
import tasks

def work(job):
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    detached = subprocess.Popen(["/bin/sleep", "60"], env={}, start_new_session=True, **quiet)
    tasks.note(str(detached.pid))
    if job.text == "wait":
        forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        forked.start()
        tasks.note(f"{forked.pid}\\nbegun")
        forked.join()
"""


@pytest.mark.parametrize("cause", ["supervisor killed", "process killed", "shutdown"])
def test_subprocesses_of_a_function_end_with_their_worker(cause, queue, workers):
    (workers.directory / "starting.py").write_text(STARTING)
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, "wait")
    process = workers.start("starting:work", "--grace", "0")
    workers.wait_for("begun")
    target = list_children(process.pid)[0] if cause == "process killed" else process.pid
    os.kill(target, signal.SIGTERM if cause == "shutdown" else signal.SIGKILL)
    wait_for_exit([int(pid) for pid in workers.notes().split()[:2]])


def test_background_process_of_a_finished_function_keeps_running(queue, workers):
    (workers.directory / "starting.py").write_text(STARTING)
    queue.put(workers.tube, "return")
    workers.run_burst("starting:work")  # the guard keeps the log open until it has exited
    pid = int(workers.notes())
    assert not has_exited(pid)
    os.kill(pid, signal.SIGKILL)


WAITING = """
import os

def work(job):
    try:
        while True:
            os.wait()
    except ChildProcessError:
        pass
"""


def test_function_can_wait_for_all_its_children(queue, workers):
    (workers.directory / "waiting.py").write_text(WAITING)
    workers.start("waiting:work", "--grace", "0")
    queue.wait(queue.put(workers.tube, "x"), 20)


def test_guard_does_not_stop_itself():
    """The guard can have inherited a marker that it kills."""
    marker = f"test-{os.getpid()}"
    script = f'echo "$RAFTD_RUN 0" | {sys.executable} -I -S {process_trees.__file__}; sleep 60'
    worker = subprocess.Popen(["/bin/sh", "-c", script], env={"RAFTD_RUN": marker}, process_group=0)
    try:
        assert worker.wait(20) == -signal.SIGKILL
    finally:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)


def find_guard(worker):
    """Return the process that runs the guard's script, and reads from a pipe of `worker`."""
    files = set(map(os.readlink, Path(f"/proc/{worker}/fd").iterdir()))
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_guard = process_trees.__file__.encode() in (process / "cmdline").read_bytes()
            if is_guard and os.readlink(process / "fd/0") in files:
                return int(process.name)
    pytest.fail("the worker has no guard")


def test_killed_guard_is_replaced(queue, workers):
    process = workers.start("--exec", "sh")
    queue.wait(queue.put(workers.tube, "true"), 20)
    (child,) = list_children(process.pid)
    guard = find_guard(child)
    os.kill(guard, signal.SIGKILL)
    wait_for_exit([guard])
    queue.put(workers.tube, "echo $$ >pid; echo begun >>notes; exec sleep 60")
    workers.wait_for("begun")
    process.kill()
    wait_for_exit([int((workers.directory / "pid").read_text())])


@pytest.mark.parametrize(
    ("ending", "ttr", "event"),
    [("exit", 60, "unless another client has finished it"), ("sleep 600", 1, "cancelled because")],
)
def test_log_allows_for_a_job_that_was_finished_with_its_token(ending, ttr, event, queue, workers):
    script = "echo $RAFTD_JOB_TOKEN >> notes; echo begun >> notes; "
    script += f"until grep -q deleted notes; do sleep 0.02; done; {ending}"
    job = queue.put(workers.tube, script, ttr=ttr)
    process = workers.start("--exec", "sh")
    workers.wait_for("begun")
    queue.delete(job, int(workers.notes().split()[0]))
    workers.note("deleted")
    log = process.read_until(f"job {job} in tube")
    assert event in log
    assert "or was ended with the job's token" in log
