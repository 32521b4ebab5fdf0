"""The rule for failed attempts (I62), for each way in which an attempt ends."""

from itertools import pairwise

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.model.job import JobState
from tests.packages.server.jobs.harness import Queue, put
from tests.packages.server.jobs.tracking.harness import SESSION_TIMEOUT_MS, TTR_MS, Tracked

HOUR_MS = 3_600_000
TIME_LIMIT_MS = 30_000


def report_error(queue, id):
    queue.fail(id, "it broke")


def crash(queue, id):
    queue.lose_worker()
    queue.do(c.Attach(11, b"worker", "alpha"))


def exceed_time_to_run(queue, id):
    queue.later(TTR_MS)


def exceed_time_limit(queue, id):
    queue.later(TIME_LIMIT_MS)


FAILURES = {
    report_error: "it broke",
    crash: "the worker disconnected",
    exceed_time_to_run: "the time to run expired",
    exceed_time_limit: "the time limit of 30 s was exceeded",
}


def add(queue, fail, count=1):
    """Put jobs on which `fail` has its effect, and return the first id."""
    return queue.add(count=count, time_limit_ms=TIME_LIMIT_MS if fail is exceed_time_limit else 0)


def find_delay_ms(queue, id=1):
    job = queue.machine.jobs[id]
    return job.time_left_ms(queue.now) if job.state is JobState.DELAYED else 0


def collect_delays_ms(queue, fail, count):
    """Let a new job fail `count` times, and return the delay after each failure."""
    id, delays_ms = add(queue, fail), []
    for failures in range(count):
        assert queue.take() == [(id, failures)]
        fail(queue, id)
        delays_ms.append(find_delay_ms(queue, id))
        queue.restarted()
        queue.later(delays_ms[-1])
    return delays_ms


@pytest.mark.parametrize("policy", [None, Policy(max_attempts=9)])
@pytest.mark.parametrize("fail", FAILURES)
def test_each_failure_is_counted_with_its_error_and_waits_longer(fail, policy):
    queue = Tracked(mail=policy)
    delays_ms = collect_delays_ms(queue, fail, 5)
    assert delays_ms[0] == 0
    assert all(earlier < later for earlier, later in pairwise(delays_ms))
    assert queue.failures(1) == [("alpha", FAILURES[fail])] * 5
    assert queue.machine.clients.errors[1] == FAILURES[fail]


@pytest.mark.parametrize("fail", FAILURES)
def test_below_level_10_these_failures_have_no_backoff(fail):
    queue = Tracked()
    queue.machine.level = 9
    assert collect_delays_ms(queue, fail, 3) == [0, 0, 0]


@pytest.mark.parametrize("fail", FAILURES)
@pytest.mark.parametrize("backoff_ms", [0, 1_000])
def test_the_backoff_of_a_policy_replaces_the_default(fail, backoff_ms):
    queue = Tracked(mail=Policy(backoff_ms=(backoff_ms,)))
    assert collect_delays_ms(queue, fail, 3) == pytest.approx([backoff_ms] * 3, rel=0.1)


def test_an_explicit_delay_replaces_the_default():
    delays_ms = collect_delays_ms(Tracked(), lambda queue, id: queue.fail(id, delay=7), 3)
    assert delays_ms == [7, 7, 7]


def test_a_worker_can_request_a_delay_of_0():
    def fail(queue, id):
        queue.request(o.Fail([(id, 0)], 0, "it broke", unless_backoff=True))

    assert collect_delays_ms(Tracked(), fail, 3) == [0, 0, 0]


def test_the_default_backoff_ends_at_one_hour():
    delays_ms = collect_delays_ms(Tracked(), report_error, 20)
    assert delays_ms[1:3] == pytest.approx([200, 400], rel=0.1)
    assert delays_ms[-3:] == pytest.approx([HOUR_MS] * 3, rel=0.1)


def test_an_outage_does_not_prolong_the_backoff():
    def time_out_after_an_outage(queue, id):
        queue.later(1_000 * HOUR_MS)
        queue.later(TTR_MS)  # it has begun again

    delays_ms = collect_delays_ms(Tracked(), time_out_after_an_outage, 2)
    assert delays_ms[1] == pytest.approx(2 * (TTR_MS + TTR_MS), rel=0.1)


@pytest.mark.parametrize(("fail", "bad_jobs"), [*((fail, 2) for fail in FAILURES), (crash, 50)])
def test_one_worker_reaches_the_job_behind_those_that_always_fail(fail, bad_jobs):
    queue = Tracked()
    add(queue, fail, bad_jobs)
    healthy = queue.add()
    while (job := queue.reserve()).id != healthy:
        assert job.failures < 12
        fail(queue, job.id)


def test_attempts_that_exceed_the_longest_backoff_let_other_jobs_run():
    queue = Tracked()
    queue.request(o.Put("mail", [o.NewJob(0, 0, 5 * HOUR_MS, b"hangs")] * 2))
    healthy = queue.add()
    while (job := queue.reserve()).id != healthy:
        assert job.failures < 3
        queue.later(5 * HOUR_MS)


def test_prefetched_jobs_run_although_their_worker_keeps_crashing():
    queue = Tracked()
    queue.add(count=5)
    for _ in range(2):
        queue.request(o.Subscribe(["mail"], 5, 1))
        crash(queue, 1)
    assert queue.take(count=5) == [(2, 0), (3, 0), (4, 0), (5, 0)]


def test_a_prefetched_job_fails_once_its_start_is_reported():
    queue = Tracked()
    add(queue, exceed_time_limit, 3)
    queue.request(o.Subscribe(["mail"], 3, 1, reports_start=True))
    queue.request(o.StartJobs([(1, 0), (3, 0)]))
    crash(queue, 1)
    assert queue.take(count=3) == [(1, 1), (2, 0), (3, 1)]


def test_a_release_is_no_failure_and_has_no_backoff():
    queue = Tracked()
    collect_delays_ms(queue, report_error, 3)
    for _ in range(2):
        assert queue.take() == [(1, 3)]
        queue.request(o.Release([(1, 0)]))


# -- connections --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "end", "has_backoff"),
    [
        (None, [c.CloseSession(2)], False),
        (None, [], False),
        (None, [c.Leave(2)], True),  # an HTTP worker
        (Policy(max_attempts=9), [c.CloseSession(2)], True),
        (Policy(max_attempts=9), [], True),
    ],
)
def test_only_beanstalkd_clients_of_a_tube_without_a_policy_have_no_backoff(
    policy, end, has_backoff
):
    queue = Tracked(default=policy)
    queue.add(tube="default")
    for _ in range(2):
        queue.do(c.Reserve(2, 0), *end)
        if queue.where(1) == ("default", "reserved"):
            queue.later(TTR_MS)
    assert queue.machine.attempts(queue.machine.jobs[1]) == 2
    assert (queue.job(1)["delay"] > 0 or find_delay_ms(queue) > 0) == has_backoff


def test_beanstalkd_clients_see_no_release_of_an_undelivered_job():
    queue = Queue()
    queue.do(put(), c.Reserve(2, 0), c.CloseSession(2, delivered_token=0))
    assert (queue.job(1)["state"], queue.job(1)["reserves"], queue.job(1)["releases"]) == (
        "ready",
        1,
        0,
    )
    assert queue.machine.attempts(queue.machine.jobs[1]) == 0


@pytest.mark.parametrize(
    ("ttr_ms", "time_limit_ms"), [(TTR_MS, 0), (1_000, 0), (TTR_MS, 1_000)], ids=str
)
def test_an_undelivered_job_does_not_fail_while_its_client_is_away(ttr_ms, time_limit_ms):
    queue = Tracked(mail=Policy(max_attempts=1, time_limit_ms=time_limit_ms))
    queue.request(o.Put("mail", [o.NewJob(0, 0, ttr_ms, b"")] * 2))
    queue.take(count=2)
    queue.do(c.Detach(11, delivered_token=1))
    queue.do(c.Attach(12, b"worker"), c.Detach(12, delivered_token=0))
    queue.restarted()
    queue.later(SESSION_TIMEOUT_MS)
    assert [queue.where(id)[1] for id in (1, 2)] == ["buried", "ready"]


@pytest.mark.parametrize(
    "end", [[], [c.Detach(12, 1)], [c.Detach(12)], [c.Attach(13, b"worker"), c.Detach(13, 0)]]
)
def test_a_job_can_fail_again_once_its_client_has_reconnected(end):
    queue = Tracked(mail=Policy(max_attempts=1))
    queue.add("reserved")
    queue.do(c.Detach(11, delivered_token=0))
    queue.do(c.Attach(12, b"worker"), *end)
    queue.later(TTR_MS)
    assert queue.where(1) == ("mail", "buried")
