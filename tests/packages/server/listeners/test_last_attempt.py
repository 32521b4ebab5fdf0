"""A delivery states when its job was put, and whether the attempt is the last."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.tracking.harness import TTR_MS, Tracked

FAILURES = {
    "error": lambda queue: queue.fail(1),
    "time to run": lambda queue: queue.later(TTR_MS),
}


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("max_attempts", [0, 1, 3])
def test_attempt_is_the_last_if_its_failure_makes_the_job_dead(max_attempts, failure):
    queue = Tracked(mail=Policy(max_attempts, backoff_ms=(0,)))
    id, created_ms = queue.add(), queue.now
    for _ in range(5):
        queue.later(7)
        released = queue.reserve()
        queue.request(o.Release([(id, released.token)]))
        job = queue.reserve()
        assert (job.created_ms, job.is_last_attempt) == (created_ms, released.is_last_attempt)
        FAILURES[failure](queue)
        assert job.is_last_attempt is (queue.outcome(id) == "dead")
        if job.is_last_attempt:
            queue.request(o.KickJobs([id]))


def test_attempt_is_the_last_after_the_limit_was_lowered():
    queue = Tracked()
    queue.fail(queue.add("reserved"))
    queue.set(mail=Policy(max_attempts=1))
    assert queue.reserve().is_last_attempt
