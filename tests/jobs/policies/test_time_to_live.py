"""The time to live limits how long a job waits, but not the retries of a job that has failed."""

from __future__ import annotations

import pytest

from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema.levels import ADMISSION_LEVEL
from raftd.schema.policy import Policy
from tests.jobs.tracking.harness import TTR_MS, Tracked

TTL_MS = 1_000
POLICY = Policy(2, backoff_ms=(5 * TTL_MS,), dead_letter="dead", ttl_ms=TTL_MS)
FAILURES = {
    "error within the time to live": lambda queue: queue.fail(1),
    "error after the time to live": lambda queue: (queue.later(TTL_MS), queue.fail(1)),
    "time to run": lambda queue: queue.later(TTR_MS),
    "lost worker": Tracked.lose_worker,
}


@pytest.mark.parametrize("how", FAILURES)
def test_a_job_that_has_failed_uses_its_attempts_and_becomes_a_dead_letter(how):
    queue = Tracked(mail=POLICY)
    queue.add("reserved")
    FAILURES[how](queue)
    queue.restarted()
    queue.later(10 * TTL_MS)
    assert queue.outcome(1) == "pending"
    (job,) = queue.do(c.Perform(1, o.Reserve(["mail"], 1, 0)))[-1][1].jobs
    assert (job.failures, job.ttl_left_ms) == (1, None)
    queue.do(c.Perform(1, o.Fail([(1, job.token)])))
    assert (queue.where(1), queue.outcome(1)) == (("dead", "ready"), "dead")


def test_an_own_time_to_live_ends_with_a_failure_and_restarts_with_a_kick():
    queue = Tracked()
    queue.fail(queue.add("reserved", ttl_ms=TTL_MS), delay=10 * TTL_MS)
    queue.later(TTL_MS)
    assert queue.outcome(1) == "pending"
    queue.request(o.KickJobs([1]))
    queue.later(TTL_MS)
    assert queue.outcome(1) == "expired"


@pytest.mark.parametrize(("is_retry", "outcome"), [(True, "pending"), (False, "expired")])
def test_a_retry_by_a_framework_has_no_time_to_live(is_retry, outcome):
    queue = Tracked(mail=POLICY)
    queue.add(is_retry=is_retry)
    queue.restarted()
    queue.later(10 * TTL_MS)
    assert queue.outcome(1) == outcome


def test_a_delivery_states_the_rest_of_the_time_to_live():
    queue = Tracked(mail=POLICY)
    queue.add(count=2)
    queue.later(300)
    assert queue.reserve().ttl_left_ms == TTL_MS - 300
    queue.set(mail=None)
    assert queue.reserve().ttl_left_ms is None


def test_an_older_level_discards_a_job_that_fails_after_its_time_to_live():
    queue = Tracked(mail=POLICY)
    queue.machine.level = ADMISSION_LEVEL
    queue.add()
    assert queue.reserve().ttl_left_ms is None
    queue.later(TTL_MS)
    queue.fail(1)
    assert queue.outcome(1) == "expired"
