"""The remedies for jobs that fail, do not run, run twice, or are interrupted by a crash."""

import json
import os
import signal
import time
from contextlib import contextmanager

import pytest

from raftd.testing.local_cluster import wait_for
from tests.documents.remedies.guide_reader import WAIT_S, find_command, has_text
from tests.documents.remedies.guide_reader import queue as queue
from tests.documents.remedies.guide_reader import site as site
from tests.documents.remedies.guide_reader import terminal as terminal

pytestmark = [pytest.mark.load, pytest.mark.long]

#: A handler that records its process ID, and runs until the file `finish` exists.
WAITING_HANDLER = """
import os, time

def export(job):
    with open("started", "a") as file:
        print(os.getpid(), file=file)
    while not os.path.exists("finish"):
        time.sleep(0.05)  # the test does not signal the worker
"""
CRASH = '__import__("os")._exit(9)'


def start_busy_worker(terminal, command="raftd work exports=reports:export"):
    terminal.write("reports.py", WAITING_HANDLER)
    worker = terminal.start(command)
    wait_for(lambda: terminal.read("started"), WAIT_S, "the start of the job")
    return worker


@contextmanager
def freeze_busy_worker(terminal):
    """Suspend a supervisor and the process that runs its job. Yield the ID of that process."""
    pids = [start_busy_worker(terminal).pid, int(terminal.read("started"))]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield pids[1]
    finally:
        for pid in reversed(pids):
            os.kill(pid, signal.SIGCONT)


def test_replay_of_an_error_reruns_only_the_jobs_of_the_bad_deployment(terminal, queue):
    terminal.save("monitoring", "shop.py")
    terminal.follow("monitoring", "raftd tube set orders")
    ids = terminal.follow("monitoring", "raftd put orders").split()
    invalid = queue.put("orders", "not JSON")
    terminal.follow("monitoring", "raftd work orders")
    rows = terminal.run("raftd errors orders").splitlines()
    (kind,) = (row.split()[0] for row in rows if "KeyError" in row)
    terminal.save("monitoring", "shop.py", {'["card"]': '.get("card", "invoice")'})
    terminal.follow("monitoring", "raftd jobs orders", {"KIND": kind})
    lines = terminal.follow("monitoring", "raftd work orders").splitlines()
    assert lines.count("charging invoice") == len(ids) == 5
    assert [job.id for job in queue.find("orders.dead")] == [invalid]


def test_pause_saves_the_attempts_during_an_outage(terminal, queue):
    terminal.save("policies", "sms.py")
    terminal.run("raftd tube set sms max_attempts=1; touch outage")
    terminal.start(find_command("policies", "raftd work"))
    assert queue.wait(queue.put("sms", "before the pause"), WAIT_S).outcome == "dead"
    terminal.follow("policies", "raftd tube pause")
    id = queue.put("sms", "during the pause")
    assert "timed out" in terminal.run(f"raftd wait {id} --wait-timeout 1", status=None)
    terminal.run("rm outage")
    terminal.follow("policies", "raftd tube resume")
    assert queue.wait(id, WAIT_S).outcome == "done"


def test_replay_reruns_all_buried_jobs(terminal, queue):
    later = queue.put("mail", "later", delay=3600)
    for id in queue.put_many("mail", ["a", "b", "c"]):
        queue.reserve("mail").bury(error=f"job {id} needs a person")
    terminal.follow("workers", "raftd jobs")
    assert terminal.run("raftd work --tube mail --exec xargs --burst 2>/dev/null") == "a\nb\nc\n"
    assert queue.peek(later).state == "delayed"


def test_delayed_job_runs_after_a_kick(terminal, queue):
    id = queue.put("mail", "later", delay=3600)
    terminal.follow("troubleshooting", "raftd kick", {"1": id})
    with queue.reserve("mail", timeout=0) as job:
        assert job.id == id


@pytest.mark.parametrize("ending", ["bury", "dead_letter"])
@pytest.mark.parametrize("policy", [None, {"dead_letter": "mail.dead"}], ids=["plain", "moved"])
def test_failed_job_runs_after_a_replay(terminal, queue, policy, ending):
    queue.set_policy("mail", policy)
    id = queue.put("mail", "hello")
    getattr(queue.reserve("mail"), ending)(error="failed")
    terminal.follow("troubleshooting", "raftd jobs mail --state failed --replay")
    with queue.reserve("mail", timeout=0) as job:
        assert job.id == id


@pytest.mark.parametrize(("remedy", "done"), [("replay", 2), ("delete", 1)])
def test_parent_runs_after_its_buried_child_is_replayed_or_deleted(terminal, queue, remedy, done):
    terminal.save("workflows", "upload.py")
    terminal.save("workflows", "album.py")
    terminal.run("python upload.py beach.jpg hill.jpg")
    child = queue.reserve("resize")
    child.bury(error="needs a person")
    assert terminal.follow("workflows", "raftd work resize") == ""
    values = {"TUBE": "resize", "ID": child.parent}
    _, row = terminal.follow("troubleshooting", "raftd jobs TUBE", values).splitlines()
    assert has_text("troubleshooting", "--parent ID`, and replay or delete them")
    assert "buried" in row
    terminal.run(f"raftd jobs resize --parent {child.parent} --state failed --{remedy}")
    assert f"has {done} of 2 photos" in terminal.follow("workflows", "raftd work resize")


@pytest.mark.parametrize("policy", [None, {"dead_letter": "orders.dead"}], ids=["buried", "moved"])
@pytest.mark.parametrize(("remedy", "rest"), [("jobs", "paid shipped"), ("cancel", "shipped")])
def test_held_group_continues_in_order(terminal, queue, policy, remedy, rest):
    queue.set_policy("orders", policy)
    terminal.follow("workflows", "raftd tube set orders")
    _, paid, _ = terminal.follow("workflows", "raftd put orders").split()
    assert terminal.follow("workflows", "raftd work --tube orders") == "created\n"
    assert queue.stats("orders").blocked == 1
    assert queue.peek(int(paid)).tube == ("orders.dead" if policy else "orders")
    terminal.follow("workflows", f"raftd {remedy}", {"15": paid} if remedy == "cancel" else {})
    output = terminal.follow("workflows", "raftd work --tube orders", {"'grep -v paid'": "xargs"})
    assert output.split() == rest.split()


@pytest.mark.parametrize(("ttr", "runs_twice"), [(1, True), (60, False)])
def test_time_to_run_must_outlast_a_pause_of_the_worker(terminal, queue, ttr, runs_twice):
    assert has_text("troubleshooting", "raise `--ttr` above twice its longest pause")
    id = int(terminal.run(f"raftd put exports x --ttr {ttr}"))
    with freeze_busy_worker(terminal):
        second = queue.reserve("exports", timeout=3)
    assert (second is not None) == runs_twice
    terminal.write("finish", "")
    if second is not None:
        second.delete()
    assert queue.wait(id, WAIT_S).outcome == "done"
    assert ("reservation expired" in terminal.run(f"raftd job {id}")) == runs_twice


def test_touch_keeps_the_job_of_an_http_worker(site, terminal, queue):
    terminal.write(".curlrc", 'silent\ncacert "{}"\ncert "{}"\nkey "{}"\n'.format(*site.tls))
    api = "https://{}:{}/v1".format(*site.address(1, "http"))
    terminal.environment |= {"CURL_HOME": str(terminal.directory), "API": api}
    id = queue.put("mail", "hello", ttr=3)
    reserve = """curl $API/reserve --json '{"tubes": ["mail"], "timeout_s": 10}'"""
    (job,) = json.loads(terminal.follow("http", reserve))["jobs"]
    values = {'"token": 1': f'"token": {job["token"]}', "jobs/1": f"jobs/{id}"}
    end = time.monotonic() + 5
    while time.monotonic() < end:
        assert "deadline" in terminal.follow("http", "curl $API/jobs/1/touch", values)
        assert queue.reserve("mail", timeout=0.5) is None
    with queue.reserve("mail", timeout=WAIT_S) as again:  # no longer touched
        assert again.id == id


@pytest.mark.parametrize(("grace", "finishes"), [("0.1", False), ("60", True)])
def test_grace_period_must_outlast_the_running_job(terminal, queue, grace, finishes):
    id = queue.put("exports", "x")
    command = find_command("workers", "raftd work exports=reports:export --grace 60")
    worker = start_busy_worker(terminal, command.replace("60", grace))
    worker.terminate()
    second = queue.reserve("exports", timeout=3 if finishes else WAIT_S)
    terminal.write("finish", "")
    worker.wait(WAIT_S)
    assert (second is None) == finishes
    if second is not None:
        second.delete()
    assert queue.wait(id, WAIT_S).outcome == "done"


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_job_of_a_stuck_worker_runs_elsewhere(terminal, queue, max_attempts):
    queue.set_policy("exports", {"max_attempts": max_attempts})
    id = queue.put("exports", "x")
    pid = terminal.enter_context(freeze_busy_worker(terminal))
    (row,) = (row for row in terminal.run("raftd workers").splitlines() if f":{pid} " in row)
    terminal.follow("monitoring", "raftd workers --end", {"ID": row.split()[0]})
    if max_attempts == 1:
        assert queue.wait(id, WAIT_S).outcome == "dead"
        assert has_text("monitoring", "you must replay it")
        terminal.run("raftd jobs exports --state failed --replay")
    with queue.reserve("exports", timeout=0) as job:
        assert job.id == id


@pytest.mark.parametrize(("order", "downloads"), [("{crash}; {step}", 1), ("{step}; {crash}", 0)])
def test_successor_is_created_once_although_the_worker_crashes(terminal, queue, order, downloads):
    step = 'job.delete(put=[Successor(tube="scan", body=job.body)])'
    terminal.save("workflows", "pipeline.py", {step: order.format(step=step, crash=CRASH)})
    terminal.follow("workflows", "raftd put download")
    terminal.run("raftd work download=pipeline:download --burst", status=9)
    wait_for(lambda: not list(queue.find("download", state="reserved")), WAIT_S)
    terminal.save("workflows", "pipeline.py")
    output = terminal.follow("workflows", "raftd work download")
    assert (output.count("downloaded"), output.count("scanned")) == (downloads, 1)
