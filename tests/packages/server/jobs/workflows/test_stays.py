"""A job may stay in its worker during a short wait only if a suspension would change nothing."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals


def start(policy=None, idle_tubes=0, **options):
    """Return a queue whose job 1 occupies the only slot of a worker of `mail` and `other`."""
    queue = Journals(mail=policy, other=Policy(concurrency=1))
    queue.add(**options)
    tubes = ["mail", "other", *(f"idle-{number}" for number in range(idle_tubes))]
    queue.request(o.Subscribe(tubes, 1, takes_turns=True))
    return queue


def may_stay(queue, id=1):
    return queue.read(id, token=queue.machine.jobs[id].token).may_stay


def pause(queue, tube):
    queue.do(c.Perform(1, o.Pause(tube, HOUR_MS)))


def test_only_the_current_reservation_may_stay():
    queue = start(Policy(max_attempts=2, concurrency=1, ttl_ms=HOUR_MS), ttl_ms=HOUR_MS)
    assert may_stay(queue)
    assert not queue.read(1).may_stay
    queue.suspend(1)
    assert not may_stay(queue)


@pytest.mark.parametrize(
    ("policy", "options"),
    [
        (Policy(time_limit_ms=HOUR_MS), {}),
        (None, {"time_limit_ms": HOUR_MS}),
        (Policy(max_attempts=1), {}),
        (Policy(rate=1_000), {}),
    ],
)
def test_job_with_a_rule_for_its_attempts_is_suspended(policy, options):
    assert not may_stay(start(policy, **options))


@pytest.mark.parametrize("change", [lambda q: q.cancel(1), lambda q: pause(q, "mail")])
def test_cancellation_or_pause_ends_the_stay(change):
    change(queue := start())
    assert not may_stay(queue)


def test_job_without_a_subscription_is_suspended():
    queue = Journals()
    assert not may_stay(queue, queue.add("reserved"))


@pytest.mark.parametrize(("tube", "stays"), [("mail", False), ("other", False), ("unserved", True)])
@pytest.mark.parametrize("idle_tubes", [0, 500])
def test_job_yields_to_a_ready_job_of_its_worker(tube, stays, idle_tubes):
    (queue := start(idle_tubes=idle_tubes)).add(tube=tube)
    assert may_stay(queue) == stays


@pytest.mark.parametrize("block", [lambda q: q.reserve("other"), lambda q: pause(q, "other")])
def test_job_does_not_yield_to_a_job_that_could_not_start(block):
    (queue := start()).add(tube="other", count=2)
    block(queue)
    assert may_stay(queue)


@pytest.mark.parametrize(
    ("policy", "stays"),
    [
        (Policy(concurrency=1), False),
        (Policy(group_concurrency=1), False),
        (Policy(is_ordered=True), True),
    ],
)
def test_job_yields_its_place_under_a_limit(policy, stays):
    (queue := start(policy, group="a")).add(group="a")
    assert may_stay(queue) == stays
