"""No job starts after its time to live, unless the tube would discard a job with attempts left."""

import pytest
from msgspec.structs import replace

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import ADMISSION_LEVEL, FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.tracking.harness import TTR_MS, Tracked

DEPARTURES_LEVEL = 10
TTL_MS = 1_000
POLICY = Policy(2, backoff_ms=(5 * TTL_MS,), dead_letter="dead", ttl_ms=TTL_MS)
FAILURES = {
    "error within the time to live": lambda queue: queue.fail(1),
    "error after the time to live": lambda queue: (queue.later(TTL_MS), queue.fail(1)),
    "time to run": lambda queue: queue.later(TTR_MS),
    "lost worker": Tracked.lose_worker,
}
#: The policy, the job's own time to live, and the outcome of a job that has failed.
LIMITS = {
    "own": (None, TTL_MS, "expired"),
    "own, with max_attempts": (replace(POLICY, ttl_ms=0), TTL_MS, "expired"),
    "own and shorter": (replace(POLICY, ttl_ms=1_000 * TTL_MS), TTL_MS, "expired"),
    "tube": (replace(POLICY, max_attempts=0), 0, "expired"),
    "tube, with dead letters": (
        replace(POLICY, max_attempts=0, on_expire="dead_letter"),
        0,
        "dead",
    ),
    "tube, with both": (replace(POLICY, on_expire="dead_letter"), 0, "dead"),
}


def check_expires_after(queue, duration_ms, id=1):
    queue.restarted()
    queue.later(duration_ms - 1)
    assert queue.outcome(id) == "pending"
    queue.later(1)
    assert queue.outcome(id) == "expired"


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("how", FAILURES)
def test_a_job_that_has_failed_expires(how, limit):
    policy, ttl_ms, outcome = LIMITS[limit]
    queue = Tracked(mail=policy)
    queue.add("reserved", ttl_ms=ttl_ms)
    FAILURES[how](queue)
    queue.restarted()
    queue.later(TTL_MS)
    assert queue.outcome(1) == outcome


@pytest.mark.parametrize("limit", LIMITS)
def test_a_retry_by_a_framework_expires(limit):
    policy, ttl_ms, outcome = LIMITS[limit]
    queue = Tracked(mail=policy)
    queue.add("delayed", ttl_ms=ttl_ms, is_retry=True)
    queue.later(TTL_MS)
    assert queue.outcome(1) == outcome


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


@pytest.mark.parametrize(("is_retry", "outcome"), [(True, "pending"), (False, "expired")])
def test_a_tube_with_max_attempts_does_not_discard_a_retry_by_a_framework(is_retry, outcome):
    queue = Tracked(mail=POLICY)
    queue.add(is_retry=is_retry)
    queue.restarted()
    queue.later(10 * TTL_MS)
    assert queue.outcome(1) == outcome


@pytest.mark.parametrize("start", ["put", "kick", "end of a wait", "retry by a framework"])
def test_a_longer_own_time_to_live_remains_if_that_of_the_tube_ends(start):
    queue, own = Tracked(mail=replace(POLICY, max_attempts=9)), {"ttl_ms": 10 * TTL_MS}
    if start == "kick":
        queue.add("buried", **own)
        queue.later(20 * TTL_MS)
        queue.request(o.KickJobs([1]))
    elif start == "end of a wait":
        queue.add(open_ms=30 * TTL_MS, **own)
        queue.later(20 * TTL_MS)
        queue.request(o.CloseParents([1]))
    else:
        queue.add(is_retry=start != "put", **own)
    for _ in range(2):
        queue.restarted()
        queue.reserve()
        queue.later(2 * TTL_MS)
        queue.fail(1, delay=1)
        queue.later(1)
    check_expires_after(queue, 6 * TTL_MS - 2)
    assert not queue.machine.side_tables.totals.size_bytes


def test_a_job_that_fails_after_both_times_to_live_expires_immediately():
    queue = Tracked(mail=POLICY)
    queue.add("reserved", ttl_ms=2 * TTL_MS)
    queue.later(2 * TTL_MS)
    queue.fail(1)
    assert queue.outcome(1) == "expired"


def test_a_kick_restarts_the_time_to_live_of_a_job_that_has_failed():
    queue = Tracked(mail=POLICY)
    queue.fail(queue.add("reserved"), delay=10 * TTL_MS)
    queue.later(TTL_MS)
    queue.request(o.KickJobs([1]))
    check_expires_after(queue, TTL_MS)


@pytest.mark.parametrize("state", ["delayed", "reserved"])
def test_a_waiting_worker_receives_no_retry_that_has_expired_during_an_outage(state):
    queue = Tracked()
    queue.add("reserved", ttl_ms=2 * TTL_MS, time_limit_ms=TTL_MS)
    if state == "delayed":
        queue.fail(1, delay=TTL_MS)
    queue.do(c.Watch(5, "mail"), c.Reserve(5, None))
    queue.later(2 * TTL_MS)
    assert queue.outcome(1) == "expired"


def test_a_delivery_states_the_rest_of_the_time_to_live():
    queue = Tracked(mail=POLICY)
    queue.add(count=2)
    queue.later(300)
    assert queue.reserve().ttl_left_ms == TTL_MS - 300
    queue.set(mail=None)
    assert queue.reserve().ttl_left_ms is None


def test_the_delivery_of_a_retry_states_the_rest_of_the_time_to_live():
    queue = Tracked()
    queue.fail(queue.add("reserved", ttl_ms=TTL_MS), delay=300)
    queue.later(300)
    assert queue.reserve().ttl_left_ms == TTL_MS - 300


@pytest.mark.parametrize("policy", [None, POLICY])
def test_a_time_to_live_that_level_10_has_ended_does_not_return(policy):
    queue = Tracked(mail=policy and replace(policy, max_attempts=9))
    queue.machine.level = DEPARTURES_LEVEL
    queue.fail(queue.add("reserved", ttl_ms=TTL_MS), delay=1)
    queue.add("delayed", ttl_ms=TTL_MS, is_retry=True)
    queue.entry(c.Features(FEATURE_LEVEL), later=10 * TTL_MS)
    queue.fail(queue.reserve().id)
    queue.restarted()
    queue.later(10 * TTL_MS)
    assert [queue.outcome(1), queue.outcome(2)] == ["pending", "pending"]


def test_an_older_level_discards_a_job_that_fails_after_its_time_to_live():
    queue = Tracked(mail=POLICY)
    queue.machine.level = ADMISSION_LEVEL
    queue.add()
    assert queue.reserve().ttl_left_ms is None
    queue.later(TTL_MS)
    queue.fail(1)
    assert queue.outcome(1) == "expired"
