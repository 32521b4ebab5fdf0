"""Test that the pools of Celery's worker finish each task exactly once."""

import json
import os
import signal
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.harness import CeleryWorker, use_up_allowance

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

pytestmark = pytest.mark.load

WAIT_S = 60


RECOMMENDED = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
}


@pytest.fixture
def worker(tmp_path, request):
    with ExitStack() as stack:
        yield CeleryWorker(tmp_path, stack, **getattr(request, "param", {}))


short_sessions = pytest.mark.parametrize(
    "worker", [{"session_timeout_ms": 1_000}], ids=["short sessions"], indirect=True
)


@pytest.mark.parametrize("acks_late", [False, True])
def test_shutdown_acknowledges_a_task_that_its_process_has_not_accepted_yet(worker, acks_late):
    worker.start(task_acks_late=acks_late)
    worker.send("first")
    worker.wait_for_text("worker.log", "succeeded")
    wait_for(lambda: not worker.count_jobs(), WAIT_S)
    pid = int(worker.read("pid"))
    os.kill(pid, signal.SIGSTOP)
    worker.send("second")
    worker.wait_for_text("worker.log", "received", 2)
    for _ in range(2):  # each reply takes an iteration of the loop that sends the task
        assert worker.app.control.ping(timeout=WAIT_S, limit=1)
    worker.terminate()
    os.kill(pid, signal.SIGCONT)
    assert worker.process.wait(WAIT_S) == 0
    assert (worker.read("started").split(), worker.count_jobs()) == (["first", "second"], 0)


def test_shutdown_acknowledges_the_last_task_of_a_thread(worker):
    worker.start("--pool=threads", task_acks_late=True)
    worker.send("last", True)
    worker.wait_for_text("started", "last")
    worker.terminate()
    (worker.directory / "last").touch()
    assert worker.process.wait(WAIT_S) == 0
    assert worker.count_jobs() == 0


def test_solo_pool_starts_no_task_after_sigterm(worker):
    for name in ("first", "second", "third"):
        worker.send(name, name == "first")
    worker.start("--pool=solo", task_acks_late=True)
    worker.wait_for_text("started", "first")
    worker.process.terminate()
    worker.wait_for_text("worker.log", "Warm shutdown")
    (worker.directory / "first").touch()
    assert worker.process.wait(WAIT_S) == 0
    assert (worker.read("started").split(), worker.count_jobs()) == (["first"], 2)


def find_failures(worker):
    """Return the number of failed attempts of each job, once the worker's session has ended."""
    assert worker.process.wait(WAIT_S) == -signal.SIGKILL
    wait_for(lambda: not worker.queue.stats("celery").reserved, WAIT_S, "the end of the session")
    return [job.attempts for job in worker.queue.find("celery")]


@short_sessions
@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_crash_does_not_count_against_a_task_that_has_finished(worker, pool):
    worker.send("first")
    worker.app.send_task("crash")
    worker.send("prefetched")
    worker.start(f"--pool={pool}", task_acks_late=True)
    assert find_failures(worker) == [1, 0]


@short_sessions
def test_thread_does_not_leave_its_acknowledgement_to_the_event_loop(worker):
    worker.send("first", True)
    worker.app.send_task("crash")
    worker.send("prefetched")
    worker.start("--pool=threads", task_acks_late=True, has_slow_loop=True)
    worker.wait_for_text("worker.log", "received", 3)
    (worker.directory / "first").touch()
    assert find_failures(worker) == [1, 0]


@short_sessions
def test_crash_counts_against_the_running_tasks_of_gevent(worker):
    pytest.importorskip("gevent", reason="requires gevent: pip install gevent")
    worker.start("--pool=gevent", "--concurrency=2", task_acks_late=True)
    worker.send("running", True)
    worker.wait_for_text("started", "running")
    worker.app.send_task("crash")
    assert find_failures(worker) == [1, 1]


def test_tasks_that_keep_failing_let_other_tasks_run(worker):
    worker.app.send_task("crash")
    worker.app.send_task("raise", ["requeue"])
    worker.send("healthy")
    worker.start(worker_lost_wait=0.1, **RECOMMENDED)
    worker.wait_for_text("started", "healthy")
    crashed, requeued, *_ = worker.queue.find("celery")
    assert "WorkerLostError" in crashed.error
    assert "Reject" in requeued.error


def test_exception_that_celery_does_not_handle_is_a_failed_attempt(worker):
    worker.queue.set_policy("celery", {"max_attempts": 1})
    worker.app.send_task("raise", ["exit"])
    worker.app.send_task("raise", ["memory"])
    worker.send("healthy")
    worker.start("--pool=threads", **RECOMMENDED)
    worker.wait_for_text("started", "healthy")
    exited, out_of_memory = worker.queue.find("celery", state="buried")
    assert "SystemExit(2)" in exited.error
    assert "MemoryError" in out_of_memory.error


def test_task_that_expires_during_an_outage_does_not_repeat_other_tasks(worker):
    settings = {"result_backend": worker.url, "task_acks_late": True, "client_timeout_s": 1}
    worker.start("--concurrency=2", "--without-heartbeat", **settings)
    for name in ("long", "short"):
        worker.send(name, True, ignore_result=True)
        worker.wait_for_text("started", name)
    expires = datetime.now(UTC) + timedelta(seconds=2)
    expired = worker.send("expired", expires=expires)
    worker.wait_for_text("worker.log", "received", 3)
    worker.cluster.kill(1)
    wait_for(lambda: datetime.now(UTC) > expires)
    (worker.directory / "short").touch()
    worker.wait_for_text("worker.log", "waiting to publish")
    worker.cluster.start(1)
    with pytest.raises(celery.exceptions.TaskRevokedError):
        expired.get(WAIT_S)
    (worker.directory / "long").touch()
    wait_for(lambda: not worker.count_jobs(), WAIT_S)
    assert worker.read("started").split() == ["long", "short"]


@pytest.mark.parametrize("pool", ["threads", "gevent", "solo"])
def test_worker_continues_if_it_cannot_report_a_failure(worker, pool):
    """The first task cannot store its result, and the second cannot send its errback."""
    if pool == "gevent":
        pytest.importorskip("gevent", reason="requires gevent: pip install gevent")
    worker.queue.put("results;celery", "filler", delay=3600)
    worker.queue.set_policy("results;celery", {"max_jobs": 1})
    use_up_allowance(worker.queue, "results;celery")
    worker.queue.set_policy("celery", {"backoff": [600]})
    settings = {"task_acks_late": True, "worker_prefetch_multiplier": 1}
    worker.start(f"--pool={pool}", result_backend=worker.url, room_timeout_s=0, **settings)
    worker.send("unstored")
    worker.app.send_task("fail", link_error=worker.app.signature("a", queue="too-long" * 100))
    worker.send("last", ignore_result=True)
    worker.wait_for_text("started", "last")
    stats = worker.queue.stats("celery")
    assert (stats.delayed, stats.buried, worker.process.poll()) == (1, 1, None)


@pytest.mark.parametrize("pool", ["solo", "prefork"])
def test_task_that_runs_again_for_lack_of_room_has_not_failed(worker, pool):
    worker.queue.put("full", "filler", delay=3600)
    worker.queue.set_policy("full", {"max_jobs": 1})
    use_up_allowance(worker.queue, "full")
    worker.start(f"--pool={pool}", result_backend=worker.url, room_timeout_s=0, **RECOMMENDED)
    errback = worker.app.signature("work", queue="errors")
    callback = worker.app.signature("work", queue="full")
    results = [
        worker.app.send_task("forward", [how], link=link, link_error=errback)
        for how, link in [("task", None), ("callback", callback), ("retry", None)]
    ]

    def count_errors():
        return sum("could not" in job.error for job in worker.queue.find("celery"))

    wait_for(lambda: count_errors() == 3, WAIT_S, "the first attempts")
    assert [result.state for result in results] == ["PENDING"] * 3
    worker.queue.set_policy("full", {})
    assert [result.get(WAIT_S) for result in results[:2]] == ["task", "callback"]
    assert not list(worker.queue.find("errors"))


def test_worker_without_a_backend_continues_if_it_cannot_send_an_errback(worker):
    worker.start("--pool=solo")
    worker.app.send_task("fail", link_error=worker.app.signature("a", queue="too-long" * 100))
    worker.send("last")
    worker.wait_for_text("started", "last")


def test_worker_warns_if_its_application_lacks_the_default_queue(worker):
    worker.start("--pool=solo", task_queues={"mail": {}})
    worker.wait_for_text("worker.log", "go to the queue 'celery', which is not among the queues")


def test_worker_warns_once_if_early_acknowledgements_defeat_a_policy(worker):
    policies = {
        "ordered": {"ordered": True},
        "concurrency": {"concurrency": 2},
        "group_concurrency": {"group_concurrency": 2},
        "max_attempts": {"max_attempts": 2},
    }
    worker.queue.set_policies(policies)
    worker.start("--pool=solo", f"--queues={','.join(policies)}", task_acks_late=False)
    for tube in [*policies] * 2:
        worker.send("task", queue=tube)
    worker.wait_for_text("started", "task", 8)
    worker.wait_for_text("worker.log", "set task_acks_late", 3)
    log = worker.read("worker.log")
    assert log.count("can lose tasks if one of its processes is killed: task_acks_late is off") == 1
    assert [log.count(f"tube {tube} ({tube})") for tube in policies] == [1, 1, 1, 0]


@pytest.mark.parametrize(
    ("pool", "acks_late"), [("prefork", False), ("threads", True), ("gevent", False)]
)
def test_prefetched_task_does_not_start_after_its_time_to_live(worker, pool, acks_late):
    if pool == "gevent":
        pytest.importorskip("gevent", reason="requires gevent: pip install gevent")
    worker.start(f"--pool={pool}", task_acks_late=acks_late)
    worker.send("first", True)
    worker.wait_for_text("started", "first")
    policy = {"ttl_s": 2, "on_expire": "dead_letter", "dead_letter": "late"}
    worker.queue.set_policy("celery", policy)
    worker.send("late")
    worker.wait_for_text("worker.log", "received", 2)
    worker.queue.set_policy("celery", policy | {"ttl_s": 600})  # for the next task
    time.sleep(policy["ttl_s"])
    (worker.directory / "first").touch()
    worker.send("next")
    worker.wait_for_text("started", "next")
    assert worker.read("started").split() == ["first", "next"]
    assert worker.queue.reserve("late", timeout=WAIT_S)
    assert "Traceback" not in worker.read("worker.log")


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_prefetched_task_does_not_start_after_its_cancellation(worker, pool):
    worker.start(f"--pool={pool}")
    worker.send("first", True)
    worker.wait_for_text("started", "first")
    worker.send("cancelled")
    worker.wait_for_text("worker.log", "received", 2)
    worker.queue.cancel(id := max(job.id for job in worker.queue.find("celery")))
    worker.send("next")  # this follows the notice of the cancellation
    worker.wait_for_text("worker.log", "received", 3)
    (worker.directory / "first").touch()
    worker.wait_for_text("started", "next")
    assert worker.read("started").split() == ["first", "next"]
    assert worker.queue.wait(id, WAIT_S).outcome == "cancelled"


def test_messages_that_the_worker_cannot_read_are_buried(worker):
    properties = {"body_encoding": "base64", "delivery_info": {}}
    task = {"task": "work", "id": "1"}
    messages = [
        ("e25v", task),  # not JSON
        ("e25v", task | {"compression": "application/x-gzip"}),
        ("a", task),  # not Base64
        ("W10=", {"task": "work"}),
    ]
    for body, headers in messages:
        message = {"body": body, "headers": headers, "properties": properties}
        worker.queue.put("celery", json.dumps(message | {"content-type": "application/json"}))
    worker.send("healthy")
    worker.start("--pool=solo", **RECOMMENDED)
    wait_for(lambda: worker.process.poll() is not None or not worker.count_jobs(), WAIT_S)
    assert (worker.queue.stats("celery").buried, worker.read("started")) == (4, "healthy\n")


def test_killed_task_is_kept_without_any_settings(worker):
    worker.queue.set_policy("celery", {"max_attempts": 1})
    worker.start(worker_lost_wait=0.1)
    worker.app.send_task("crash")
    wait_for(lambda: not worker.count_jobs(), WAIT_S)
    assert worker.queue.stats("celery").buried == 1


def test_killed_task_is_deleted_only_if_its_messages_are_stored(worker):
    """Without `task_reject_on_worker_lost`, Celery acknowledges a task whose process has died."""
    worker.start(task_acks_late=True, task_reject_on_worker_lost=False)
    for name in "crash", "oversized":
        worker.app.send_task(name)
    wait_for(lambda: not worker.count_jobs(), WAIT_S)
    (job,) = worker.queue.find("celery")
    assert (job.state, json.loads(job.body)["headers"]["task"]) == ("buried", "oversized")
    assert job.error.startswith("could not publish a message")
