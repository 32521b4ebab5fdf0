"""Test the job that a `prefork` worker reserves while a task stores its result."""

from contextlib import ExitStack

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.harness import WAIT_S, CeleryWorker, kill

pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

pytestmark = pytest.mark.load


@pytest.fixture
def worker(tmp_path):
    with ExitStack() as stack:
        yield CeleryWorker(tmp_path, stack, session_timeout_ms=1_000)


def start(worker, wait_s):
    """Start a worker whose first task stays in a hook, with two more tasks in the queue."""
    worker.app.send_task("linger")
    for name in "second", "third":
        worker.send(name, True)
    worker.start(
        result_backend=worker.url,
        task_acks_late=True,
        worker_prefetch_multiplier=1,
        early_job_wait_s=wait_s,
    )
    worker.wait_for_text("started", "hook")


def list_jobs(worker):
    return sorted(worker.queue.find("celery"), key=lambda job: job.id)


def wait_for_states(worker, *states):
    wait_for(lambda: tuple(job.state for job in list_jobs(worker)) == states, WAIT_S, str(states))


def test_next_job_arrives_before_the_delete_and_takes_the_place_of_the_task(worker):
    start(worker, wait_s=600)
    wait_for_states(worker, "reserved", "reserved", "ready")
    (worker.directory / "hook").touch()
    worker.wait_for_text("started", "second")
    wait_for_states(worker, "reserved", "ready")
    assert worker.app.control.ping(timeout=WAIT_S, limit=1)  # the reply follows any credit
    assert [job.reserves for job in list_jobs(worker)] == [1, 0]


def test_early_job_does_not_wait_behind_a_slow_hook(worker):
    start(worker, wait_s=None)
    wait_for(lambda: list_jobs(worker)[1].reserves, WAIT_S, "the early job")
    wait_for_states(worker, "reserved", "ready", "ready")
    assert [job.attempts for job in list_jobs(worker)[1:]] == [0, 0]
    (worker.directory / "hook").touch()
    worker.wait_for_text("started", "second")
    wait_for_states(worker, "reserved", "ready")
    assert [job.reserves for job in list_jobs(worker)] == [2, 0]


def test_stopping_worker_releases_the_early_job_at_once(worker):
    start(worker, wait_s=600)
    wait_for_states(worker, "reserved", "reserved", "ready")
    worker.terminate()
    wait_for_states(worker, "reserved", "ready", "ready")
    (worker.directory / "hook").touch()
    assert worker.process.wait(WAIT_S) == 0
    assert [(job.attempts, job.reserves) for job in list_jobs(worker)] == [(0, 1), (0, 0)]


def test_crash_counts_no_failure_against_the_early_job(worker):
    start(worker, wait_s=600)
    wait_for_states(worker, "reserved", "reserved", "ready")
    kill(worker.process)
    wait_for_states(worker, "ready", "ready", "ready")
    assert [job.attempts for job in list_jobs(worker)] == [1, 0, 0]
