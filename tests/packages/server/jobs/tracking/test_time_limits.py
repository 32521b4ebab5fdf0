"""Time limits of attempts."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Right
from raftd.server.jobs.sessions.waits import find_running_since_ms
from tests.packages.server.jobs.capacity.harness import ANN, Tenants
from tests.packages.server.jobs.tracking.harness import CHANGED, TTR_MS, Tracked

LIMITED = Policy(time_limit_ms=1_500)
EXCEEDED = "the time limit of 1.5 s was exceeded"


def attempts(queue):
    return [queue.machine.attempts(job) for job in queue.machine.jobs.values()]


@pytest.mark.parametrize(
    ("tube_ms", "own_ms"), [(1_500, 0), (0, 1_500), (100, 1_500), (9_000, 1_500)]
)
def test_an_attempt_fails_at_its_limit_however_often_it_is_touched(tube_ms, own_ms):
    queue = Tracked(mail=Policy(time_limit_ms=tube_ms) if tube_ms else None)
    id = queue.add(time_limit_ms=own_ms)
    queue.later(20_000)
    job = queue.reserve()
    assert job.time_limit_ms == 1_500
    assert queue.request(o.Touch([(id, job.token)]), later=1_499) == CHANGED
    queue.restarted()
    queue.later(1)
    assert queue.stop_notices == [(id, "time_limit")]
    assert (queue.where(id), attempts(queue)) == (("mail", "ready"), [1])
    assert queue.machine.clients.errors[id] == EXCEEDED
    assert queue.failures(id) == [("alpha", EXCEEDED)]
    for late in (o.Touch, o.Delete, o.StartJobs):
        assert queue.request(late([(id, job.token)])) == r.UnchangedJobs([id])


def test_each_attempt_has_the_whole_limit_and_the_policy_decides_what_follows():
    queue = Tracked(mail=Policy(2, (10_000,), dead_letter="dead", time_limit_ms=1_500))
    id = queue.add("reserved")
    queue.later(1_500)
    assert queue.where(id) == ("mail", "delayed")
    queue.later(12_000)
    queue.reserve()
    queue.later(1_499)
    assert queue.where(id) == ("mail", "reserved")
    queue.later(1)
    assert queue.where(id) == ("dead", "ready")
    assert queue.reserve("dead").time_limit_ms == 0


@pytest.mark.parametrize("end", [o.Delete, o.Release, o.Fail, o.Bury, o.DeadLetter])
def test_the_limit_ends_with_the_attempt(end):
    queue = Tracked(mail=LIMITED)
    queue.request(end([(queue.add("reserved"), 0)]))
    assert not len(queue.machine.timers)
    assert not queue.machine.tracking.attempts


def test_a_limit_and_a_time_to_run_that_expire_together_fail_one_attempt():
    queue = Tracked()
    id = queue.add("reserved", time_limit_ms=TTR_MS)
    queue.later(TTR_MS)
    assert attempts(queue) == [len(queue.failures(id))] == [1]


def test_a_change_of_the_policy_applies_to_the_next_attempt():
    queue = Tracked()
    unlimited = queue.add("reserved")
    queue.set(mail=LIMITED)
    limited = queue.add("reserved")
    queue.set(mail=None)
    queue.later(1_500)
    assert queue.stop_notices == [(limited, "time_limit")]
    assert queue.where(unlimited) == ("mail", "reserved")
    assert queue.reserve().time_limit_ms == 0


def test_time_spent_prefetched_does_not_count():
    queue = Tracked(mail=LIMITED)
    queue.request(o.Subscribe(["mail"], 2, 1, reports_start=True))
    queue.restarted()
    first, second = queue.add(), queue.add()
    queue.later(10_000)
    assert find_running_since_ms(queue.machine, queue.machine.jobs[second]) is None
    assert queue.request(o.StartJobs([(second, 0)])) == CHANGED
    started_ms = queue.now
    queue.request(o.StartJobs([(second, 0)]), later=1_000)
    assert find_running_since_ms(queue.machine, queue.machine.jobs[second]) == started_ms
    queue.later(500)
    assert queue.stop_notices == [(second, "time_limit")]
    assert queue.where(first) == ("mail", "reserved")


@pytest.mark.parametrize(("concurrency", "failed"), [(0, [1, 1, 1]), (2, [1, 1, 0])])
def test_without_reports_the_limit_starts_with_the_delivery(concurrency, failed):
    queue = Tracked(mail=LIMITED)
    queue.add(count=3)
    queue.request(o.Subscribe(["mail"], 3, concurrency))
    queue.later(1_500)
    assert attempts(queue) == failed


def test_the_prefetched_job_of_a_hung_client_loses_no_attempt():
    queue = Tracked(mail=LIMITED)
    queue.add(count=2)
    queue.request(o.Subscribe(["mail"], 2, 1))
    queue.later(1_500)
    queue.later(TTR_MS)
    assert attempts(queue) == [1, 0]


def test_a_job_that_returns_to_a_hung_client_does_not_start():
    queue = Tracked(mail=LIMITED)
    queue.add()
    queue.request(o.Subscribe(["mail"], 5, 1))
    queue.later(1_500)
    queue.later(1_500)
    assert attempts(queue) == [1]


@pytest.mark.parametrize("returns", [True, False])
def test_the_limit_runs_while_the_worker_is_disconnected(returns):
    queue = Tracked(mail=LIMITED)
    id = queue.add("reserved")
    queue.do(c.Detach(11), later=500)
    queue.do(*[c.Attach(12, b"worker", "alpha")] * returns, later=500)
    queue.later(500)
    assert queue.failures(id) == [("alpha", EXCEEDED)]
    assert len(queue.stop_notices) == returns


def test_the_limit_applies_to_beanstalkd_clients():
    queue = Tracked(mail=LIMITED)
    id = queue.add()
    queue.do(c.Watch(2, "mail"), c.Reserve(2, 0))
    assert queue.later(1_500) == []
    assert queue.do(c.Touch(2, id)) == [(2, r.NotFound())]
    assert queue.failures(id) == [("", EXCEEDED)]


def test_limits_that_expire_together_are_spread_over_entries():
    queue = Tracked(mail=LIMITED)
    for _ in range(3):
        queue.add(count=500)
    while queue.take(count=100):
        pass
    queue.later(1_500)
    assert queue.settle() >= 3
    assert len(queue.stop_notices) == queue.machine.counts.ready == 1_500
    assert queue.is_bounded()


@pytest.mark.parametrize("time_limit_ms", [0, 1_500])
def test_a_timeout_does_not_count_for_a_later_session_with_the_number_of_the_worker(time_limit_ms):
    queue = Tenants()
    other = queue.user("eve", (Right.PUT, "other"))
    id = queue.put(time_limit_ms=time_limit_ms).first
    queue.reserve()
    queue.do(c.Leave(ANN))
    queue.entry(c.OpenGateway(1, 2))
    queue.entry(c.Batch(1, 2, 1, [c.LogIn(ANN, other)]))
    queue.later(60_000)
    assert queue.machine.kept_errors[id].owner == ""


def start_with_stop_time(stop_ms):
    queue = Tracked(mail=LIMITED)
    id = queue.add("reserved")
    assert queue.request(o.StartJobs([(id, 0)], stop_ms)) == CHANGED
    return queue, id


def test_job_stays_reserved_for_its_stop_time_which_cannot_be_extended():
    queue, id = start_with_stop_time(2_000)
    queue.request(o.StartJobs([(id, 0)], 9_000), later=3_499)
    queue.restarted()
    assert (queue.where(id), queue.stop_notices) == (("mail", "reserved"), [])
    queue.later(1)
    assert queue.failures(id) == [("alpha", EXCEEDED)]
    assert not len(queue.machine.timers)


def test_worker_that_dies_in_the_stop_time_has_exceeded_the_limit():
    queue, id = start_with_stop_time(60_000)
    queue.lose_worker()
    assert queue.failures(id) == [("alpha", EXCEEDED)]
