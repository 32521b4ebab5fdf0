"""Cancelling a job in each state, and every way in which a cancelled attempt can end."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Right
from raftd.server.jobs.model.job_events import JobEventKind
from tests.packages.server.jobs.auth.harness import ROOT, Secured, only
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED, HEADERS, TTR_MS, Tracked

ENDS = {
    "release": lambda queue: queue.request(o.Release([(1, 0)], 1_000)),
    "fail": lambda queue: queue.request(o.Fail([(1, 0)], 0, "failed", traceback="line 1")),
    "dead letter": lambda queue: queue.request(o.DeadLetter([(1, 0)], "failed")),
    "bury": lambda queue: queue.request(o.Bury([(1, 0)], None, "failed")),
    "time to run": lambda queue: queue.later(TTR_MS),
    "time limit": lambda queue: (queue.request(o.Touch([(1, 0)]), 50_000), queue.later(40_000)),
    "worker lost": Tracked.lose_worker,
    "worker stopped": lambda queue: queue.request(o.End()),
    "cluster restored": lambda queue: queue.machine.close_all_sessions(),
}
POLICIES = {
    "no policy": None,
    "last attempt": Policy(max_attempts=1, dead_letter="dead"),
    "expired": Policy(ttl_ms=10, on_expire="dead_letter", dead_letter="dead"),
}


@pytest.mark.parametrize("state", ["ready", "delayed", "buried"])
def test_a_job_that_is_not_reserved_is_removed_at_once(state):
    queue = Tracked()
    id = queue.add(state, headers=HEADERS, ttl_ms=9_000, unique=o.Unique("key"))
    assert queue.cancel(id, 99) == r.UnchangedJobs([99])
    assert queue.outcome(id) == "cancelled"
    assert queue.is_empty()
    assert not queue.machine.policies.unique
    assert "mail" not in queue.machine.tubes
    assert queue.cancel(id) == r.UnchangedJobs([id])


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("end", ENDS)
def test_a_cancelled_attempt_is_never_retried_or_dead_lettered(end, policy):
    queue = Tracked(mail=POLICIES[policy])
    id = queue.add("reserved", headers=HEADERS, time_limit_ms=90_000)
    assert queue.cancel(id) == CHANGED
    queue.later(20)
    queue.restarted()
    assert queue.outcome(id) == "pending"
    ENDS[end](queue)
    assert queue.outcome(id) == "cancelled"
    assert queue.is_empty()
    assert queue.count_events(JobEventKind.RESERVED) == 1
    assert queue.machine.policies.died == queue.machine.policies.expired == 0


def test_a_cancelled_attempt_that_succeeds_is_done():
    queue = Tracked(mail=Policy(retain_ms=1_000))
    id = queue.add("reserved")
    queue.cancel(id)
    assert queue.request(o.Delete([(id, 0)], b"sent")) == CHANGED
    assert queue.outcome(id) == "done"
    assert queue.machine.policies.finished.jobs[id].result == b"sent"
    assert queue.is_empty()


@pytest.mark.parametrize(
    "end", [c.Release(2, 1, 0, 0), c.Bury(2, 1, 0), c.CloseSession(2), c.ReleaseSessions(0)]
)
def test_the_job_of_a_beanstalkd_client_can_be_cancelled(end):
    queue = Tracked()
    id = queue.add()
    queue.do(c.ReserveJob(2, id))
    assert queue.do(c.Perform(1, o.CancelJobs([id]))) == [(1, CHANGED)]
    queue.do(end)
    assert queue.outcome(id) == "cancelled"


@pytest.mark.parametrize("end", ["release", "fail", "dead letter", "bury", "time to run"])
def test_a_cancelled_job_keeps_its_concurrency_slot_until_its_worker_lets_go(end):
    queue = Tracked(mail=Policy(concurrency=1))
    first, second = queue.add("reserved"), queue.add()
    queue.do(c.Watch(2, "mail"), c.Reserve(2, None))
    queue.cancel(first)
    assert queue.where(second) == ("mail", "ready")
    ENDS[end](queue)
    assert queue.where(second) == ("mail", "reserved")


def test_the_worker_is_notified_once_and_again_for_each_touch():
    queue = Tracked()
    id = queue.add("reserved")
    queue.cancel(id)
    assert queue.cancel(id) == CHANGED
    assert queue.stop_notices == [(id, "cancelled")]
    queue.request(o.Touch([(id, 0)]))
    assert queue.stop_notices == [(id, "cancelled")] * 2


def test_a_repeated_delivery_is_marked_as_cancelled():
    queue = Tracked()
    id = queue.add()
    queue.request(o.Subscribe(["mail"], 1))
    subscription = queue.asked
    queue.do(c.Detach(11))
    queue.cancel(id)
    queue.do(c.Attach(11, b"worker"))
    pushed = queue.request(o.Flow(subscription, 0, 0))
    assert (pushed.job.id, pushed.job.is_cancelled) == (id, True)


@pytest.mark.parametrize(
    ("rights", "reply"),
    [
        ([Right.MANAGE], CHANGED),
        ([Right.READ, Right.WORK, Right.PUT], r.NotAuthorized()),
        ([Right.WORK, Right.PUT], r.UnchangedJobs([1])),
    ],
)
def test_cancelling_needs_manage_and_reveals_no_unreadable_job(rights, reply):
    queue = Secured()
    queue.do(c.Perform(ROOT, o.Put("mail", [JOB])))
    queue.as_user(1, queue.user("ann", *((right, "mail") for right in rights)))
    assert only(queue.do(c.Perform(1, o.CancelJobs([1])))) == reply
    assert (1 in queue.machine.jobs) == (reply != CHANGED)


@pytest.mark.parametrize("end", [o.Release, o.Fail, o.Delete])
def test_put_with_the_key_of_a_cancelled_job_runs_after_it(end):
    queue, key = Tracked(), o.Unique("a")
    queue.cancel(old := queue.add("reserved", unique=key))
    new = queue.add(unique=key)
    assert queue.request(o.Put("mail", [JOB], unique=key)) == r.InsertedMany(new, 1, True)
    assert queue.take() == []
    queue.request(end([(old, 0)]))
    assert queue.reserve().id == new != old
