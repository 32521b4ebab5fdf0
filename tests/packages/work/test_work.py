"""Test `raftd work` with a real node."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import TASKS, Worker, are_deleted, count_workers

pytestmark = pytest.mark.slow


def test_outcomes_of_jobs(function, queue, workers):
    texts = ["fine", "delete", "snooze", "retry", "raise it broke", "exit", "reject", "dead"]
    jobs = dict(zip(texts, queue.put_many(workers.tube, texts), strict=True))
    process = workers.start(function, "--concurrency", "4")
    wait_for(
        lambda: are_deleted(queue, *(jobs[text] for text in texts[:4])), 20, "four jobs are deleted"
    )
    wait_for(lambda: queue.peek(jobs["dead"]).state == "buried", 20, "the job is buried")
    wait_for(lambda: queue.peek(jobs["exit"]).attempts > 1, 20, "the job fails")
    wait_for(lambda: queue.peek(jobs["raise it broke"]).attempts > 1, 20, "the job fails")
    status, log = workers.stop(process)
    assert status == 0, log
    assert queue.peek(jobs["reject"]).dead_reason == "rejected"
    assert queue.peek(jobs["dead"]).error == "no such address"
    assert queue.peek(jobs["raise it broke"]).error == "ValueError: it broke"
    assert "SystemExit" in queue.peek(jobs["exit"]).error
    assert workers.notes().count("begun snooze\n") == 2
    assert workers.notes().count("begun retry\n") == 3
    lines = [line.partition("]: ")[2] for line in log.splitlines()]
    assert any(
        line.startswith(f"job {jobs['fine']} in tube {workers.tube}: done, 0.") for line in lines
    )
    assert any(
        f"job {jobs['retry']} in tube {workers.tube}: failed" in line
        and line.endswith("attempt 2: not yet")
        for line in lines
    )
    assert len([line for line in lines if line.startswith(f"job {jobs['retry']} ")]) == 3
    assert "Traceback" not in log


def test_traceback_option(queue, workers):
    job = queue.put(workers.tube, "raise it broke")
    process = workers.start("tasks:work", "--traceback")
    wait_for(lambda: queue.peek(job).attempts > 0, 20, "the job fails")
    assert "raise ValueError(argument)\nValueError: it broke\n" in workers.stop(process)[1]


def test_traceback_has_no_control_characters_or_lines_from_the_job(queue, workers):
    job = queue.put(workers.tube, "nested a\x1b[2J\x9b\r\nforged")
    process = workers.start("tasks:work", "--traceback")
    wait_for(lambda: queue.peek(job).attempts > 0, 20, "the job fails")
    log = workers.stop(process)[1]
    assert log.replace("\n", "").isprintable()
    for kind in ("OSError", "ExceptionGroup", "ValueError", "RuntimeError"):
        assert f"{kind}: a?[2J???forged" in log
    assert log.count("forged") == log.count("?forged")


@pytest.mark.extended
def test_concurrency_limits_running_jobs(function, queue, workers):
    queue.put_many(workers.tube, [f"wait {number}" for number in range(5)])
    process = workers.start(function, "--concurrency", "3")
    for number in range(3):
        workers.wait_for(f"begun wait {number}")
    assert queue.stats(workers.tube).reserved == 3
    workers.note("go 0")
    workers.wait_for("begun wait 3")
    for number in range(1, 5):
        workers.note(f"go {number}")
    wait_for(
        lambda: queue.peek_next(workers.tube) is None and workers.notes().count("done wait") == 5,
        20,
        "all jobs are deleted",
    )
    assert workers.stop(process)[0] == 0


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stop_finishes_running_jobs_and_reserves_no_more(number, function, queue, workers):
    """Jobs are touched during the grace time, here for longer than their time to run."""
    slow = queue.put(workers.tube, "wait slow", ttr=1)
    process = workers.start(function, "--concurrency", "2")
    workers.wait_for("begun wait slow")
    process.send_signal(number)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the worker stops reserving")
    late = queue.put(workers.tube, "late")
    last_touch_s = queue.peek(slow).age
    wait_for(lambda: queue.peek(slow).age > last_touch_s + 1.3, 20, "the time to run has passed")
    assert (queue.peek(slow).state, queue.peek(slow).timeouts) == ("reserved", 0)
    workers.note("go slow")
    status, log = workers.wait(process)
    assert status == 0, log
    assert are_deleted(queue, slow)
    assert queue.peek(late).state == "ready"
    assert "stopping: waiting up to 25 s for 1 running jobs" in log


@pytest.mark.extended
def test_shutdown_does_not_count_as_failed_attempt(function, queue, workers):
    job = queue.put(workers.tube, "wait forever")
    process = workers.start(function, "--grace", "0.2")
    workers.wait_for("begun wait forever")
    status, log = workers.stop(process)
    assert (status, queue.peek(job).state, queue.peek(job).attempts) == (1, "ready", 0), log
    assert f"job {job} in tube {workers.tube}: released because the worker is stopping, " in log
    if function.endswith("async"):
        assert "cancelled wait forever" in workers.notes()


def test_second_signal_stops_immediately(function, queue, workers):
    job = queue.put(workers.tube, "wait forever")
    process = workers.start(function, "--grace", "600")
    workers.wait_for("begun wait forever")
    process.send_signal(signal.SIGINT)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the worker stops reserving")
    status, log = workers.stop(process)
    assert (status, queue.peek(job).state, queue.peek(job).attempts) == (
        128 + signal.SIGTERM,
        "ready",
        0,
    ), log


@pytest.mark.extended
@pytest.mark.parametrize(
    ("verb", "error"),
    [
        ("past", ""),
        ("past-retry", "it is past"),
        ("decimal", ""),
        ("decimal-retry", "not a float"),
        ("surrogate", "ValueError: no file \\udcff.txt"),
        ("odd", "Odd"),
        ("odd-end", "OddEnd"),
    ],
)
def test_unusual_exceptions_do_not_stop_the_worker(verb, error, function, queue, workers):
    """Such a job stayed reserved permanently, and the worker never ran the next job."""
    job = queue.put(workers.tube, verb, priority=1)
    process = workers.start(function)
    workers.wait_for(f"begun {verb}", times=2)
    last = queue.put(workers.tube, "last", priority=0)
    wait_for(lambda: are_deleted(queue, last), 20, "the job is deleted")
    assert workers.stop(process)[0] == 0
    assert (queue.peek(job).state in ("ready", "delayed"), queue.peek(job).error) == (True, error)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["wrapped", "generator"])
def test_function_that_returns_a_coroutine_or_generator_fails(name, queue, workers):
    job = queue.put(workers.tube, "a")
    process = workers.start(f"tasks:{name}")
    wait_for(lambda: queue.peek(job).attempts > 0, 20, "the job fails")
    workers.stop(process)
    assert "will never be run" in queue.peek(job).error
    assert "it ran" not in workers.notes()


def test_function_can_fork(queue, workers):
    """Child processes inherited the signal handlers of the worker and could not be terminated."""
    job = queue.put(workers.tube, "pool")
    process = workers.start("tasks:work")
    wait_for(lambda: are_deleted(queue, job), 30, "the job is deleted")
    assert workers.stop(process)[0] == 0


ENDED_AT_ONCE = """
import os, signal, time
# The signal arrives before the child process has reset its handlers.
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
from raftd.work import signals
signals.handle_stop_signals(lambda number: None)
child = os.fork()
if not child:
    time.sleep(20)  # the test fails if the signal does not interrupt this
    os._exit(0)
print(os.WTERMSIG(os.waitpid(child, 0)[1]), signal.pthread_sigmask(signal.SIG_BLOCK, []))
"""


def test_forked_process_exits_on_immediate_signal():
    """The inherited handlers of the worker discarded the signal, and the process never exited."""
    log = subprocess.run(
        [sys.executable, "-c", ENDED_AT_ONCE],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    ).stdout
    assert log == f"{int(signal.SIGTERM)} set()\n"


@pytest.mark.extended
@pytest.mark.parametrize("verb", ["thread", "convert", "finish"])
def test_task_that_hides_its_cancellation_is_released(verb, queue, workers):
    job = queue.put(workers.tube, verb)
    process = workers.start("tasks:work_async", "--grace", "0.1")
    workers.wait_for(f"begun {verb}")
    status, log = workers.stop(process)
    assert (status, queue.peek(job).state, queue.peek(job).attempts) == (1, "ready", 0), log


@pytest.mark.extended
def test_task_that_ignores_cancellation_is_abandoned(queue, workers):
    job = queue.put(workers.tube, "stubborn")
    process = workers.start("tasks:work_async", "--grace", "0.1")
    workers.wait_for("begun stubborn")
    status, log = workers.stop(process)
    assert (status, queue.peek(job).state, queue.peek(job).attempts) == (1, "ready", 0), log
    assert "not cancelled" in workers.notes()


@pytest.mark.extended
def test_second_signal_ends_a_blocked_event_loop(queue, workers):
    queue.put(workers.tube, "block")
    process = workers.start("tasks:work_async")
    workers.wait_for("begun block")
    process.send_signal(signal.SIGINT)
    # If both signals are pending at once, the kernel runs their handlers in the reverse order.
    assert workers.stop(process)[0] - 128 in (signal.SIGINT, signal.SIGTERM)


def expire_reservation(queue: Client, tube: str) -> None:
    """End the reservation of the only job in the tube, as if its time to run had ended."""
    (job,) = [
        queue.peek(id)
        for id in range(1, queue.put(f"{tube}x", "") + 1)
        if queue.peek(id) is not None and queue.peek(id).tube == tube
    ]
    queue.release(job.id, job.token, delay=60)


@pytest.mark.extended
def test_function_can_see_that_its_job_is_lost(queue, workers):
    queue.put(workers.tube, "lost", ttr=1)
    process = workers.start("tasks:work")
    workers.wait_for("begun lost")
    expire_reservation(queue, workers.tube)
    workers.wait_for("job lost")
    workers.wait_for("done lost")
    status, log = workers.stop(process)
    assert status == 0
    assert "done, but not reported to the cluster" in log
    assert queue.stats(workers.tube).delayed == 1


@pytest.mark.extended
def test_lost_job_cancels_its_task(queue, workers):
    queue.put(workers.tube, "lost", ttr=1)
    process = workers.start("tasks:work_async")
    workers.wait_for("begun lost")
    expire_reservation(queue, workers.tube)
    workers.wait_for("cancelled lost")
    status, log = workers.stop(process)
    assert status == 0
    assert "cancelled because the reservation has expired" in log


def test_cancelled_error_of_the_function_is_a_failure(queue, workers):
    job = queue.put(workers.tube, "cancel")
    process = workers.start("tasks:work_async")
    wait_for(lambda: queue.peek(job).attempts > 1, 20, "the job fails")
    assert workers.stop(process)[0] == 0
    assert queue.peek(job).error == "CancelledError"


@pytest.mark.extended
def test_failed_process_is_restarted(queue, workers):
    """A job that kills its worker does not prevent other jobs from being completed."""
    poison = queue.put(workers.tube, "kill")
    process = workers.start("tasks:work", "--processes", "2")
    others = queue.put_many(workers.tube, ["a", "b", "c"])
    wait_for(lambda: are_deleted(queue, poison, *others), 30, "all jobs are deleted")
    os.killpg(process.pid, signal.SIGINT)
    status, log = workers.wait(process)
    assert status == 0, log
    assert "was terminated by SIGKILL; restarting it" in log


@pytest.mark.extended
@pytest.mark.parametrize(
    "arguments",
    [
        ("tasks:work",),
        ("tasks:work_async",),
        ("--exec", "sh -c 'read text; echo begun $text >> notes; sleep 60'"),
    ],
)
def test_killed_worker_fails_only_running_jobs(arguments, queue, workers):
    ids = queue.put_many(workers.tube, [f"wait {number}\n" for number in range(8)])
    process = workers.start(*arguments, "--concurrency", "2", "--prefetch", "8")
    wait_for(lambda: queue.stats(workers.tube).reserved == 8, 20, "all jobs are prefetched")
    wait_for(lambda: workers.notes().count("begun") == 2, 20, "two jobs are running")
    process.kill()
    wait_for(lambda: queue.stats(workers.tube).ready == 8, 20, "all jobs are ready again")
    assert [queue.peek(id).attempts for id in ids] == [1, 1, 0, 0, 0, 0, 0, 0]


def test_signal_to_all_processes_counts_once(queue, workers):
    """systemd sends SIGTERM to the parent and to its child processes."""
    job = queue.put(workers.tube, "wait a")
    process = workers.start("tasks:work", "--processes", "2")
    workers.wait_for("begun wait a")
    for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
        os.kill(int(child), signal.SIGTERM)
    process.send_signal(signal.SIGTERM)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the workers stop reserving")
    assert queue.peek(job).state == "reserved"
    workers.note("go a")
    status, log = workers.wait(process)
    assert status == 0, log
    assert are_deleted(queue, job)


def test_processes_show_import_errors(workers):
    (workers.directory / "broken.py").write_text("print(undefined)")
    process = workers.start("broken:work", "--processes", "2")
    log = ""
    while "restarting it" not in log:
        log += process.stderr.readline()
    assert "NameError: name 'undefined' is not defined" in log + workers.stop(process)[1]


def test_second_signal_to_the_parent_stops_all_processes(queue, workers):
    job = queue.put(workers.tube, "wait forever")
    process = workers.start("tasks:work", "--processes", "2", "--grace", "600")
    workers.wait_for("begun wait forever")
    process.send_signal(signal.SIGTERM)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the workers stop reserving")
    assert workers.stop(process, signal.SIGINT)[0] == 128 + signal.SIGINT
    wait_for(lambda: queue.peek(job).state == "ready", 20, "the job is released")


def test_two_signals_in_quick_succession_both_reach_the_processes(queue, workers):
    """Signals of the same kind merge while the main thread cannot handle them."""
    (workers.directory / "masked.py").write_text(
        "import signal\n"
        "from tasks import work\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())\n"
    )
    queue.put(workers.tube, "wait forever")
    process = workers.start("masked:work", "--processes", "2", "--grace", "600")
    workers.wait_for("begun wait forever")
    process.send_signal(signal.SIGINT)
    process.send_signal(signal.SIGTERM)
    assert process.wait(20) in (128 + signal.SIGINT, 128 + signal.SIGTERM)


def test_processes_finish_their_jobs_and_exit_with_their_parent(queue, workers):
    jobs = queue.put_many(workers.tube, ["wait a", "wait b"])
    process = workers.start("tasks:work", "--processes", "2")
    workers.wait_for("begun wait a")
    workers.wait_for("begun wait b")
    os.killpg(process.pid, signal.SIGINT)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the workers stop reserving")
    workers.note("go a")
    workers.note("go b")
    assert workers.wait(process)[0] == 0
    assert are_deleted(queue, *jobs)
    process = workers.start("tasks:work", "--processes", "2")
    wait_for(lambda: count_workers(queue, workers) == 2, 20, "both workers reserve")
    process.kill()
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "both workers exit")


def command(*code: str) -> str:
    return f"{sys.executable} -c '{'; '.join(code)}'"


def test_command_reads_the_body_and_completes_with_status_0(queue, workers):
    job = queue.put(workers.tube, "the body")
    show = (
        'print(sys.stdin.read(), *[os.environ["RAFTD_" + n] for n in ("JOB", "TUBE", '
        '"ATTEMPTS")], file=open("notes", "a"))'
    )
    process = workers.start("--exec", command("import os, sys", show))
    workers.wait_for(f"the body {job} {workers.tube} 0")
    wait_for(lambda: are_deleted(queue, job), 20, "the job is deleted")
    assert workers.stop(process)[0] == 0


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("sys.exit(3)", "exited with status 3"),
        ("os.abort()", "terminated by SIGABRT"),
    ],
)
def test_failed_command(code, error, queue, workers):
    job = queue.put(workers.tube, "x" * 60_000)  # the command does not read it
    process = workers.start("--exec", command("import os, sys", code))
    wait_for(lambda: queue.peek(job).attempts > 0, 20, "the job fails")
    workers.stop(process)
    assert queue.peek(job).error.endswith(error)


def test_second_signal_kills_a_command_that_ignores_sigterm(queue, workers):
    note = 'open("notes", "a").write("pid %d\\n" % os.getpid())'
    job = queue.put(workers.tube, "")
    code = ("import os, signal, time", "signal.signal(15, signal.SIG_IGN)", note, "time.sleep(600)")
    process = workers.start("--exec", command(*code), "--grace", "600")
    wait_for(lambda: "pid " in workers.notes(), 20, "the command runs")
    pid = int(workers.notes().split()[1])
    process.send_signal(signal.SIGINT)
    wait_for(lambda: count_workers(queue, workers) == 0, 20, "the worker stops reserving")
    assert workers.stop(process)[0] == 128 + signal.SIGTERM
    assert not Path(f"/proc/{pid}").exists() or " Z " in Path(f"/proc/{pid}/stat").read_text()
    assert queue.peek(job).state == "ready"


@pytest.mark.extended
def test_command_survives_ctrl_c_and_ends_with_its_reservation(queue, workers):
    note = 'open("notes", "a").write("{}\\n")'
    code = ("import time", note.format("begun"), "time.sleep(2)", note.format("done"))
    job = queue.put(workers.tube, "")
    process = workers.start("--exec", command(*code))
    workers.wait_for("begun")
    os.killpg(process.pid, signal.SIGINT)
    assert workers.wait(process)[0] == 0
    assert workers.notes() == "begun\ndone\n"
    assert are_deleted(queue, job)
    queue.put(workers.tube, "lost", ttr=1)
    process = workers.start(
        "--exec", command("import os, time", note.format("begun again"), "time.sleep(600)")
    )
    workers.wait_for("begun again")
    expire_reservation(queue, workers.tube)
    status, log = workers.stop(process)
    assert status == 0
    assert "cancelled because the reservation has expired" in log


@pytest.mark.extended
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ([], "specify either MODULE:FUNCTION or --exec COMMAND"),
        (["tasks:work", "--exec", "cat"], "MODULE:FUNCTION and --exec cannot be combined"),
        (["tasks:work", "tasks:work_async"], "has several functions"),
        (["mail=tasks:work"], "--tube requires a MODULE:FUNCTION without TUBE="),
        (["tasks"], "expected MODULE:FUNCTION"),
        (["no_module:work"], "no module named 'no_module'"),
        (["tasks:nothing"], "has no attribute 'nothing'"),
        (["tasks:no_function"], "is not a function"),
        (["tasks:nothing", "--processes", "2"], "has no attribute 'nothing'"),
        (["--exec", "no-such-command x"], "command not found"),
        (["--exec", "'"], "No closing quotation"),
        (
            ["tasks:work", "--concurrency", "4", "--prefetch", "2"],
            "must be at least the value of --concurrency (4)",
        ),
        (["tasks:work", "--tube", "-bad"], "tube"),
        (["tasks:work", "--url", "raftd://a:0"], "port must be between 1 and 65535"),
    ],
)
def test_invalid_command_line(arguments: list[str], error: str, workers: Any) -> None:
    status, log = workers.wait(workers.start(*arguments))
    assert status == 2
    assert error in log
    assert "Traceback" not in log


@pytest.mark.parametrize("code", ["None.get", "def __getattr__(name): name == 'work' and None.get"])
def test_attribute_error_in_an_import_is_not_a_missing_function(code, workers):
    (workers.directory / "broken.py").write_text(code)
    status, log = workers.wait(workers.start("broken:work"))
    assert status == 1
    assert 'broken.py", line 1' in log


@pytest.mark.parametrize("processes", ["1", "2"])
def test_missing_token_file_is_reported_before_workers_start(processes: str, workers: Any) -> None:
    workers.url += "?token=missing.token"
    status, log = workers.wait(workers.start("tasks:work", "--processes", processes))
    assert status == 1
    assert log == "raftd: cannot read the token from token=FILE: No such file or directory\n"


@pytest.mark.extended
def test_worker_logs_an_outage_and_resumes(tmp_path, workers):
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        with Client(url(cluster)) as queue:
            process = workers.start("tasks:work")
            wait_for(lambda: queue.stats(workers.tube) is not None, 20, "the worker reserves")
        cluster.kill(1)
        log = ""
        while "no node is reachable" not in log:
            log = process.stderr.readline()
        cluster.start(1)
        while "reconnected to a node" not in log:
            log = process.stderr.readline()
        with Client(url(cluster)) as queue:
            job = queue.put(workers.tube, "a")
            wait_for(lambda: are_deleted(queue, job), 20, "the job is deleted")
        assert workers.stop(process)[0] == 0


@pytest.mark.extended
def test_background_call_does_not_block_shutdown_during_an_outage(tmp_path, workers):
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        with Client(url(cluster)) as queue:
            queue.put(workers.tube, "wait a")
        process = workers.start("tasks:delete_in_background")
        workers.wait_for("begun wait a")
        cluster.kill(1)
        workers.note("go a")
        process.send_signal(signal.SIGTERM)
        assert process.wait(15) == 0


@pytest.mark.extended
def test_job_is_not_logged_as_done_before_its_deletion_is_committed(tmp_path, workers):
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        with Client(url(cluster)) as queue:
            queue.put(workers.tube, "wait a")
        process = workers.start("tasks:work", "--grace", "0.5")
        workers.wait_for("begun wait a")
        cluster.kill(1)
        workers.note("go a")
        status, log = workers.stop(process)
        assert status == 1
        assert ": done" not in log


@pytest.mark.load
def test_stop_in_an_outage_logs_each_attempt_by_its_state(tmp_path, workers):
    other = f"{workers.tube}.other"
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        with Client(url(cluster)) as queue:
            ordinary = queue.put_many(workers.tube, ["wait a", "wait forever"])
            coroutines = queue.put_many(other, ["wait a", "wait forever"])
        process = workers.start("tasks:work", f"{other}=tasks:work_async", "-j4", "--grace", "0.2")
        workers.wait_for("begun wait a", times=2)
        workers.wait_for("begun wait forever", times=2)
        cluster.kill(1)
        workers.note("go a")
        workers.wait_for("done wait a", times=2)
        status, log = workers.stop(process)
    assert status == 1
    for tube, (done, running) in {workers.tube: ordinary, other: coroutines}.items():
        assert f"job {done} in tube {tube}: not reported to the cluster as done, so the job" in log
        assert f"job {running} in tube {tube}: interrupted, but not released, so the attempt" in log
    assert "released because" not in log


def test_module_can_set_url_in_environment(workers, queue, cluster, monkeypatch):
    monkeypatch.setenv("RAFTD_URL", f"raftd://127.0.0.1:{free_ports(1)[0]}")
    (workers.directory / "tasks.py").write_text(
        f"{TASKS}os.environ['RAFTD_URL'] = {url(cluster)!r}"
    )
    workers.processes.append(Worker("--tube", workers.tube, "tasks:work", cwd=workers.directory))
    queue.put(workers.tube, "hello")
    workers.wait_for("done hello")
