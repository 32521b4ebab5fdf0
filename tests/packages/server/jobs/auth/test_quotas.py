"""Only the jobs that a put creates are charged to the user's quota."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Quota, Right, SetQuota
from raftd.server.jobs.auth.quotas import QUOTA_BURST_S
from tests.packages.server.jobs.auth.harness import ROOT, Secured, only

JOB = o.NewJob(1, 0, 1_000, b"x")
QUOTAS = [Quota(jobs_per_s=1), Quota(bytes_per_s=1)]

WITHOUT_JOBS = {
    "full tube": (c.Put(1, 1, 0, 1_000, b"x", "full"), r.TubeFull()),
    "batch": (c.PutMany(1, "full", [JOB] * 1_000), r.TubeFull()),
    "copy": (c.Perform(1, o.Put("mail", [JOB], copy_to=("full",))), r.TubeFull()),
    "schedule": (c.ChangeSchedule(1, o.RunSchedule("beat")), r.TubeFull()),
    "unique key": (c.PutUnique(1, "full", JOB, o.Unique("report")), r.InsertedMany(1, 1, True)),
}


def create_queue(quota: Quota, overflow: str = "reject") -> Secured:
    """Return a queue in which session 1 has the quota, and the tube `full` has no room."""
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*"), (Right.MANAGE, "*")))
    queue.change(SetQuota("ann", quota))
    queue.do(
        c.SetPolicies(ROOT, [PolicyChange("full", Policy(max_jobs=1, overflow=overflow))]),
        c.Declare(ROOT, "mail"),  # the name of a new tube would count
        c.PutUnique(ROOT, "full", JOB, o.Unique("report")),
        c.ChangeSchedule(ROOT, o.SetSchedule("beat", o.Plan("full", JOB, every_ms=1_000))),
    )
    return queue


def exhaust_quota(queue: Secured) -> int:
    """Put jobs until the quota is exhausted. Return their number."""
    replies = queue.do(*[c.Put(1, 1, 0, 1_000, b"x", "mail")] * (QUOTA_BURST_S + 1))
    assert replies[-1] == (1, r.OverQuota())
    return sum(type(reply) is r.Inserted for _, reply in replies)


@pytest.mark.parametrize("quota", QUOTAS)
@pytest.mark.parametrize("case", WITHOUT_JOBS)
def test_a_put_that_creates_no_job_costs_nothing(case, quota):
    queue = create_queue(quota)
    command, reply = WITHOUT_JOBS[case]
    assert only(queue.do(command)) == reply
    assert exhaust_quota(queue) == QUOTA_BURST_S


@pytest.mark.parametrize("case", WITHOUT_JOBS)
def test_a_put_that_creates_no_job_is_charged_before_level_8(case):
    queue = create_queue(QUOTAS[0])
    queue.machine.level = 7
    command, reply = WITHOUT_JOBS[case]
    assert only(queue.do(command)) == reply
    assert exhaust_quota(queue) < QUOTA_BURST_S


@pytest.mark.parametrize("case", ["full tube", "copy", "schedule"])
def test_a_put_over_the_quota_evicts_no_job(case):
    queue = create_queue(QUOTAS[0], "drop_oldest")
    exhaust_quota(queue)
    assert only(queue.do(WITHOUT_JOBS[case][0])) == r.OverQuota()
    assert 1 in queue.machine.jobs


@pytest.mark.parametrize(("level", "reply"), [(8, r.OverQuota), (9, r.InsertedMany)])
def test_a_debt_of_jobs_rejects_an_empty_put_before_level_9(level, reply):
    queue = create_queue(QUOTAS[0])
    queue.machine.level = level
    queue.do(c.PutMany(1, "mail", [JOB] * (QUOTA_BURST_S + 1)))
    assert type(only(queue.do(c.PutMany(1, "mail", [])))) is reply
