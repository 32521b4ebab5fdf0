"""The supervisor of `raftd work` replaces frozen and worn-out processes."""

import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec

import pytest

from raftd.common.errors import LocalError
from raftd.testing.local_cluster import free_ports, wait_for
from tests.packages.work.harness import are_deleted, count_workers, has_exited, list_children
from tests.support.paths import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.slow]

HANDLERS = """
import asyncio, ctypes, os, signal
import tasks

leak = []
signal.signal(signal.SIGUSR1, lambda *_: tasks.note("signalled"))

def work(job):
    tasks.note(f"pid {os.getpid()}")
    if job.text.startswith("freeze"):
        ctypes.PyDLL(None).sleep(int(job.text.split()[1]))  # holds the GIL without using the CPU
    if job.text == "leak":
        leak.append(b"x" * (200 << 20))
    tasks.work(job)

async def work_async(job):
    await asyncio.to_thread(work, job)
"""


@pytest.fixture
def handlers(workers):
    (workers.directory / "handlers.py").write_text(HANDLERS)


@pytest.fixture(params=["work", "work_async"])
def function(request, handlers):
    return f"handlers:{request.param}"


def list_pids(workers):
    """Return the process id of each attempt."""
    return [int(line[4:]) for line in workers.notes().splitlines() if line.startswith("pid ")]


@pytest.mark.load
def test_process_that_is_frozen_after_a_time_limit_is_replaced(function, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    poison = queue.put(workers.tube, "freeze 600", time_limit=0.5)
    queue.put(workers.tube, "healthy")
    process = workers.start(function, "--stop-timeout", "0")
    workers.wait_for("done healthy")
    status, log = workers.stop(process)
    assert status == 0, log
    assert f"and job {poison} has exceeded its time limit; killing it" in log
    assert 'handlers.py", line 11 in work' in log
    assert has_exited(list_pids(workers)[0])


@pytest.mark.load
def test_frozen_process_is_killed_after_the_grace_period(handlers, queue, workers):
    job = queue.put(workers.tube, "freeze 600")
    process = workers.start("handlers:work", "--grace", "1")
    (pid,) = wait_for(lambda: list_pids(workers), 20, "the job runs")
    status, log = workers.stop(process)
    assert status == 1, log
    assert f"while running job {job}, and the grace period has ended; killing it" in log
    assert has_exited(pid)


@pytest.mark.load
def test_frozen_process_is_killed_only_if_its_job_has_no_time_left(handlers, queue, workers):
    """The limit of an earlier job does not apply, and a job's own limit replaces the default."""
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, "first", time_limit=0.5)
    queue.put(workers.tube, "freeze 4", time_limit=600)
    unlimited = queue.put(workers.tube, "freeze 600")
    code = (
        "from raftd.cli.main import main; from raftd.work import heartbeat; "
        "heartbeat._MAX_FROZEN_S = 0; main()"
    )
    options = "--tube", workers.tube, "--url", workers.url, "--stop-timeout", "0", "--burst"
    log = subprocess.run(
        [sys.executable, "-c", code, "work", "handlers:work", *options],
        cwd=workers.directory,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    ).stderr
    assert "done freeze 4" in workers.notes()
    assert f"while running job {unlimited}; killing it" in log


@pytest.mark.parametrize("options", [("--prefetch", "8"), ("--burst",)])
def test_process_is_replaced_after_max_jobs(options, function, queue, workers):
    ids = queue.put_many(workers.tube, ["a"] * 7)
    workers.start(function, "--max-jobs", "3", "--concurrency", "2", *options)
    wait_for(lambda: are_deleted(queue, *ids), 20, "all jobs are deleted")
    assert list(Counter(list_pids(workers)).values()) == [3, 3, 1]


def test_grace_period_does_not_limit_the_last_job_of_a_process(function, queue, workers):
    job = queue.put(workers.tube, "wait a")
    process = workers.start(function, "--max-jobs", "1", "--grace", "0")
    process.read_until("reached --max-jobs 1")
    other = queue.put(workers.tube, "b", delay=0.3)
    wait_for(lambda: queue.peek(other).state == "ready", 20, "a job that no process reserves")
    queue.delete(other)
    workers.note("go a")
    process.read_until("exited with status 0; replacing it")
    assert are_deleted(queue, job)
    assert len(list_pids(workers)) == 1


def test_replacement_uses_the_idle_threads_of_a_retiring_process(function, queue, workers):
    ids = queue.put_many(workers.tube, ["wait long", "a", "b", "wait c", "wait d", "wait e"])
    process = workers.start(function, "--max-jobs", "3", "--concurrency", "2")
    workers.wait_for("begun wait c")
    wait_for(lambda: are_deleted(queue, *ids[1:3]), 20, "the short jobs are deleted")
    assert queue.stats(workers.tube).reserved == 2
    workers.note("go long")
    workers.wait_for("begun wait d")
    assert queue.stats(workers.tube).reserved == 2
    assert list(Counter(list_pids(workers)).values()) == [3, 2]
    workers.note("go c\ngo d\ngo e")  # the last job can start before the signal arrives
    assert workers.stop(process)[0] == 0


SLOW_AFTER_LEAK = """
import time, handlers

def work(job):
    handlers.work(job)
    if job.text == "leak":
        time.sleep(2)  # outlast the delay of an early replacement
        handlers.leak.clear()  # as in a slow exit
        time.sleep(2)
"""


@pytest.mark.load
def test_replacement_waits_for_the_memory_of_its_predecessor(handlers, queue, workers):
    """The container has room for one process that has leaked 200 MiB, but not for two."""
    setup = "import raftd.work.supervisor as s; s.read_cgroup_limits = lambda _: [400 << 20]"
    (workers.directory / "slow.py").write_text(SLOW_AFTER_LEAK)
    queue.put_many(workers.tube, ["leak", "short", "next"])
    process = workers.start_after(setup, "slow:work", "--max-jobs", "2", "--concurrency", "2")
    workers.wait_for("done next")
    status, log = workers.stop(process)
    assert (status, "still finishing" in log) == (0, False)
    assert len(set(list_pids(workers))) == 2


LISTENING = """
import socket
from tasks import work

server = socket.create_server(("127.0.0.1", {port}))
"""


@pytest.mark.load
def test_replacement_waits_for_the_port_of_its_predecessor(queue, workers):
    (workers.directory / "listening.py").write_text(LISTENING.format(port=free_ports(1)[0]))
    ids = queue.put_many(workers.tube, ["wait long", "a", "b"])
    process = workers.start("listening:work", "--max-jobs", "2", "--concurrency", "2")
    process.read_until("Address already in use")
    workers.note("go long")
    wait_for(lambda: are_deleted(queue, *ids), 20, "all jobs are deleted")
    status, log = workers.stop(process)
    assert (status, workers.notes().count("begun")) == (0, 3), log
    assert "Address already in use" not in log


FAILING_REPLACEMENT = """
from raftd.work.worker import JobWorker
from tasks import note, notes, work

if notes() and notes().count("failed start") < 2:
    note("failed start")
    {failure}
"""


@pytest.mark.load
@pytest.mark.parametrize("failure", ["raise ConnectionError", "JobWorker.run = lambda _: 1"])
def test_failed_replacement_is_retried_while_its_predecessor_runs(failure, queue, workers):
    (workers.directory / "failing.py").write_text(FAILING_REPLACEMENT.format(failure=failure))
    ids = queue.put_many(workers.tube, ["wait long", "a", "b"])
    setup = "from raftd.work import supervisor; supervisor._EARLY_RETRY_DELAY_S = 0"
    process = workers.start_after(setup, "failing:work", "--max-jobs", "2", "--concurrency", "2")
    workers.wait_for("done b")
    assert queue.peek(ids[0]).state == "reserved"
    workers.note("go long")
    status, log = workers.stop(process)
    assert (status, log.count("exited with status 1")) == (0, 2), log
    assert are_deleted(queue, *ids)


@pytest.mark.load
def test_burst_waits_for_the_jobs_of_a_retiring_process(function, queue, workers):
    queue.put_many(workers.tube, ["wait long", "a", "b"])
    process = workers.start(function, "--max-jobs", "2", "--concurrency", "2", "--burst")
    workers.wait_for("done b")
    with pytest.raises(LocalError):
        wait_for(lambda: has_exited(list_pids(workers)[-1]), 1, "the replacement exits")
    last = queue.put(workers.tube, "last")
    workers.note("go long")
    assert workers.wait(process)[0] == 0
    assert are_deleted(queue, last)


HANGING_REPLACEMENT = """
import time
from tasks import notes, work

if notes():
    time.sleep(600)  # the import hangs
"""


@pytest.mark.load
def test_import_that_hangs_is_logged_and_does_not_delay_a_stop(queue, workers):
    (workers.directory / "hanging.py").write_text(HANGING_REPLACEMENT)
    queue.put(workers.tube, "a")
    setup = "from raftd.work import supervisor; supervisor._SLOW_IMPORT_S = 0.4"
    process = workers.start_after(setup, "hanging:work", "--max-jobs", "1", "--grace", "600")
    assert "it is still importing its functions" in process.read_until('hanging.py", line 6')
    assert workers.stop(process)[0] == 0


@pytest.mark.parametrize("name", ["work", pytest.param("work_async", marks=pytest.mark.load)])
@pytest.mark.parametrize(
    ("module", "patch"), [("gevent.monkey", "patch_all"), ("eventlet", "monkey_patch")]
)
def test_module_can_apply_monkey_patches(module, patch, name, queue, workers):
    if find_spec(package := module.partition(".")[0]) is None:
        pytest.skip(f"requires pip install {package}")
    code = f"import {module}; {module}.{patch}(); from tasks import *"
    (workers.directory / "patched.py").write_text(code)
    job = queue.put(workers.tube, "wait a")
    process = workers.start(f"patched:{name}")
    workers.wait_for("begun wait a")
    os.kill(list_children(process.pid)[0], signal.SIGTERM)
    process.read_until("stopping: waiting")
    process.terminate()
    workers.note("go a")
    assert workers.wait(process)[0] == 0
    assert are_deleted(queue, job)


@pytest.mark.load
def test_exit_of_a_greenlet_fails_the_running_job(queue, workers):
    pytest.importorskip("gevent", reason="requires pip install gevent")
    (workers.directory / "patched.py").write_text(
        "import gevent.monkey, sys; gevent.monkey.patch_all()\n"
        "def work(job): gevent.spawn(sys.exit, 3); gevent.sleep(600)"
    )
    job = queue.put(workers.tube, "a")
    workers.start("patched:work").read_until("exited with status 3; restarting it")
    assert queue.peek(job).error == "SystemExit: 3"


@pytest.mark.load
def test_ignored_sighup_stays_ignored(queue, workers):
    """`nohup` starts a program in this way."""
    queue.put(workers.tube, "a")
    setup = "import signal; signal.signal(signal.SIGHUP, signal.SIG_IGN)"
    process = workers.start_after(setup, "tasks:work")
    workers.wait_for("done a")
    os.killpg(process.pid, signal.SIGHUP)
    queue.put(workers.tube, "b")
    workers.wait_for("done b")
    status, log = workers.stop(process)
    assert (status, log.count("running jobs from")) == (0, 1)


def test_process_is_replaced_above_max_memory(function, queue, workers):
    ids = queue.put_many(workers.tube, ["a", "leak", "b", "c"])
    process = workers.start(function, "--max-memory", "200", "--prefetch", "4")
    wait_for(lambda: are_deleted(queue, *ids), 20, "all jobs are deleted")
    assert list(Counter(list_pids(workers)).values()) == [2, 2]
    assert "exceeded --max-memory 200 with " in workers.stop(process)[1]


@pytest.mark.parametrize("processes", ["1", "2"])
def test_process_finishes_its_job_after_sigterm(processes, function, queue, workers):
    job = queue.put(workers.tube, "wait a")
    process = workers.start(function, "--processes", processes)
    workers.wait_for("begun wait a")
    (pid,) = list_pids(workers)
    os.kill(pid, signal.SIGTERM)
    process.read_until("stopping: waiting")
    workers.note("go a")
    process.read_until(f"worker process {pid} exited with status 0; replacing it")
    assert are_deleted(queue, job)
    wait_for(lambda: count_workers(queue, workers) == int(processes), 20, "the process is replaced")
    assert (workers.stop(process)[0], list_pids(workers)) == (0, [pid])


def test_only_process_receives_the_signals_of_its_supervisor(handlers, queue, workers):
    queue.put(workers.tube, "wait a")
    process = workers.start("handlers:work", "--grace", "600")
    workers.wait_for("begun wait a")
    process.send_signal(signal.SIGUSR1)
    workers.wait_for("signalled")
    process.kill()
    wait_for(lambda: has_exited(list_pids(workers)[0]), 20, "the process exits")


def test_error_of_the_only_process_ends_the_worker(workers):
    (workers.directory / "broken.py").write_text("print(undefined)")
    status, log = workers.wait(workers.start("broken:work"))
    assert (status, log.splitlines()[-1]) == (1, "NameError: name 'undefined' is not defined")


SIGNAL_AT_EXIT = """
import os, signal

class Sender:
    def __del__(self, kill=os.kill, pid=os.getpid(), number=int(signal.SIGTERM)):
        kill(pid, number)  # Python has restored the default handlers by now

sender = Sender()

def work(job):
    pass
"""


@pytest.mark.load
def test_stop_signal_does_not_fail_a_process_that_is_exiting(queue, workers):
    (workers.directory / "exiting.py").write_text(SIGNAL_AT_EXIT)
    queue.put(workers.tube, "a")
    status, log = workers.wait(workers.start("exiting:work", "--burst"))
    assert status == 0, log


@pytest.mark.parametrize("code", ["print(undefined)", "raise SystemExit('no settings')"])
def test_unbuffered_processes_write_whole_lines(workers, code):
    (workers.directory / "broken.py").write_text(code)
    command = ("work", "broken:work", "--tube", workers.tube, "--url", workers.url)
    log, stderr = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)  # a packet per write
    with log, stderr:
        subprocess.run(
            [sys.executable, "-u", "-m", "raftd", *command, "--processes", "2", "--burst"],
            cwd=workers.directory,
            stderr=stderr,
            timeout=60,
        )
        stderr.close()
        writes = list(iter(lambda: log.recv(1 << 16), b""))
    assert sum(data.endswith(b"exited with status 1\n") for data in writes) == 2
    assert all(data.endswith(b"\n") and data.strip() for data in writes)


def test_burst_reports_the_crash_of_a_retiring_process(queue, workers):
    queue.put_many(workers.tube, ["os._exit(3)", "note('done')"])
    process = workers.start("tasks:evaluate", "--burst", "--max-jobs", "1")
    assert workers.wait(process)[0] == 3
    assert "done" in workers.notes()
