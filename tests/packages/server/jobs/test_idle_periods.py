"""The idle periods of tubes and open parents begin again after a restore or an outage."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import ADMISSION_LEVEL, FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.harness import JOB, Policies
from tests.support.levels import TRACKING_LEVEL

PERIOD_MS, DAY_MS = 5_000, 86_400_000
PUTS = {
    "watched tube": [c.Watch(2, "mail"), c.Put(1, 0, 0, 60_000, b"b", "mail")],
    "unused tube": [c.Put(1, 0, 0, 60_000, b"b", "mail")],
    "temporary tube": [
        c.SessionRequest(11, 1, 1, [], o.Declare("mail", temporary=True)),
        c.Put(1, 0, 0, 60_000, b"b", "mail"),
    ],
    "open parent": [c.SessionRequest(11, 1, 1, [], o.Put("parents", [JOB], open_ms=PERIOD_MS))],
}


def start(kind: str, level: int = FEATURE_LEVEL) -> Policies:
    queue = Policies()
    queue.machine.level = level
    queue.set(mail=Policy(expires_ms=PERIOD_MS))
    queue.do(*PUTS[kind])
    return queue


def restore(kind: str, level: int = FEATURE_LEVEL) -> Policies:
    """Return a queue with one job, restored from a backup near the end of the job's period."""
    queue = start(kind, level)
    queue.later(PERIOD_MS - 1)
    for _ in range(2):  # a backup that leaves out damaged jobs also closes the sessions
        queue.machine.close_all_sessions()
        queue.restarted()
    return queue


def check_expires_after_one_period(queue: Policies) -> None:
    queue.restarted()
    queue.later(PERIOD_MS - 1)
    assert len(queue.machine.jobs) == 1
    queue.later(1)
    assert len(queue.machine.jobs) == 0


@pytest.mark.parametrize("kind", PUTS)
def test_idle_period_begins_with_the_new_cluster(kind):
    queue = restore(kind)
    queue.later(DAY_MS)
    queue.entry(c.OpenGateway(1, 1))
    check_expires_after_one_period(queue)


@pytest.mark.parametrize("level", [TRACKING_LEVEL, ADMISSION_LEVEL])
@pytest.mark.parametrize("kind", PUTS)
def test_idle_period_of_an_older_backup_begins_when_the_level_rises(kind, level):
    queue = restore(kind, level)
    queue.later(DAY_MS)
    timers = list(queue.machine.timers)
    queue.entry(c.OpenGateway(1, 1))
    assert list(queue.machine.timers) == timers  # as in the version of that level
    queue.entry(c.Features(FEATURE_LEVEL))
    check_expires_after_one_period(queue)


@pytest.mark.parametrize("kind", ["unused tube", "open parent"])
def test_restart_of_a_node_does_not_extend_an_idle_period(kind):
    queue = restore(kind)
    queue.entry(c.OpenGateway(1, 1), later=DAY_MS)
    queue.entry(c.OpenGateway(1, 2), later=PERIOD_MS - 1)
    assert len(queue.machine.jobs) == 1
    queue.later(1)
    assert len(queue.machine.jobs) == 0


@pytest.mark.parametrize("kind", ["unused tube", "open parent"])
def test_idle_period_begins_again_after_each_outage(kind):
    queue = start(kind)
    for _ in range(2):
        queue.later(DAY_MS)
        queue.restarted()
    check_expires_after_one_period(queue)


@pytest.mark.parametrize("kind", ["unused tube", "open parent"])
@pytest.mark.parametrize(
    ("level", "delay_ms", "jobs"),
    [(FEATURE_LEVEL, 1_000, 0), (FEATURE_LEVEL, 1_001, 1), (ADMISSION_LEVEL, DAY_MS, 0)],
)
def test_delay_of_a_timer_that_counts_as_an_outage(kind, level, delay_ms, jobs):
    queue = start(kind, level)
    queue.later(PERIOD_MS + delay_ms)
    assert len(queue.machine.jobs) == jobs


def test_second_restore_does_not_extend_the_period_of_a_parent():
    queue = restore("open parent")
    queue.entry(c.OpenGateway(1, 1), later=DAY_MS)
    queue.restarted()
    queue.machine.close_all_sessions()
    queue.entry(c.OpenGateway(1, 1), later=DAY_MS)
    check_expires_after_one_period(queue)


@pytest.mark.parametrize("max_attempts", [0, 2])
@pytest.mark.parametrize("running_ms", [0, PERIOD_MS])
def test_running_job_expires_like_a_failed_job_in_a_restore(running_ms, max_attempts):
    queue = Policies(mail=Policy(max_attempts, ttl_ms=PERIOD_MS))
    running, _ = queue.put(), queue.put()
    queue.take()
    queue.later(running_ms)
    queue.machine.close_all_sessions()
    queue.restarted()
    queue.later(DAY_MS)
    assert [job.id for job in queue.machine.jobs.values()] == ([running] if max_attempts else [])


def test_restored_parent_can_be_closed():
    queue = restore("open parent")
    queue.entry(c.OpenGateway(1, 1), later=DAY_MS)
    queue.seq = 0
    queue.do(c.Attach(11, b"worker"))
    queue.request(o.CloseParents([1]))
    queue.later(DAY_MS)
    assert queue.take("parents") == [(1, 0)]
