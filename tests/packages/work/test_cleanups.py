"""A client and a worker with a job that was cancelled after its steps had begun."""

import pytest

from raftd.client import internal
from raftd.protocol.schema import operations as o
from raftd.testing.local_cluster import wait_for
from raftd.work.outcome import Attempt


@pytest.fixture
def cancelled(queue, workers):
    id = queue.put(workers.tube, "order")
    job = queue.reserve(workers.tube)
    internal.apply(job, o.Release([job.key], 600_000, until=o.Wakeup("signal:go", 0)), wait=True)
    queue.cancel(id)
    return id


def test_stopping_worker_leaves_the_cleanup_to_another(queue, workers, cancelled):
    attempt = Attempt(queue.reserve(workers.tube))
    attempt.give_up()
    attempt.report(wait=True)
    assert queue.peek(cancelled).state == "ready"


def test_prefetched_cleanup_outlasts_its_subscription(queue, workers, cancelled):
    jobs = queue.jobs(workers.tube)
    wait_for(lambda: queue.peek(cancelled).state == "reserved")
    jobs.stop()
    job = queue.reserve(workers.tube, timeout=30)
    assert job.cancelled
    job.release()  # as a handler without steps does
    assert queue.wait(cancelled).outcome == "cancelled"
