"""Tube policies, with a test for each rule of the manual, and limits on their work."""

from itertools import pairwise

import msgspec
import pytest

from raftd.common.limits import MAX_JOBS_PER_PUT, MAX_POLICIES, MAX_REPLAY_JOBS
from raftd.lab.sim.model.queue import Model
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import ADMISSION_LEVEL
from raftd.protocol.schema.policy import MAX_DEAD_LETTER_CHAIN, Policy, PolicyChange, backoff_ms
from raftd.protocol.wire.policy_document import PolicyDocument, to_policy
from raftd.server.jobs.handlers import replay
from raftd.server.jobs.levels.old_limits import MAX_EVICTIONS, trim_results
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.policies import overflow_and_dead_letters
from raftd.server.jobs.policies.retained_results import FinishedJob
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.harness import Measured, Policies, put
from tests.support.levels import POLICIES_LEVEL

# -- attempts, backoff, dead letters ------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "place"),
    [(None, ("mail", "buried")), (Policy(dead_letter="dead"), ("dead", "ready"))],
)
def test_a_worker_dead_letters_a_job_at_once(policy, place):
    queue = Policies(mail=policy)
    id = queue.put()
    reject = operations.DeadLetter([(id, 0)], "invalid")
    assert queue.request(reject) == r.UnchangedJobs([id])
    queue.take()
    assert queue.request(reject) == r.UnchangedJobs([])
    queue.restarted()
    record = queue.machine.policies.policy_records[id]
    assert (queue.where(id), record.dead_reason, record.attempts) == (place, "rejected", 1)
    queue.request(operations.Replay(operations.Selection(place[0], "invalid"), "move"))
    assert queue.take() == [(id, 0)]


@pytest.mark.parametrize(
    ("level", "policy", "delay_ms", "expected"),
    [
        (7, None, 0, [100, 200, 400, 800, 1_600, 3_200, 6_400, 10_000, 10_000]),
        (7, Policy(max_attempts=5), 0, [100, 200]),
        (7, Policy(backoff_ms=(0,)), 0, [0, 0]),
        (7, None, 30, [30, 30]),
        (6, None, 0, [0, 0]),
    ],
)
def test_default_backoff(level, policy, delay_ms, expected):
    queue = Policies(mail=policy)
    queue.machine.level = level
    job = queue.machine.jobs[queue.put()]
    for expected_ms in expected:
        queue.take()
        queue.request(operations.Fail([(job.id, 0)], delay_ms, default_backoff=True))
        assert job.activity.delay_ms == pytest.approx(expected_ms, rel=0.1)
        queue.later(job.activity.delay_ms)


def test_a_job_is_dead_lettered_after_the_maximum_number_of_attempts():
    queue = Policies(mail=Policy(max_attempts=2, dead_letter="dead"))
    id = queue.put()
    assert queue.take() == [(id, 0)]
    queue.fail(id, "no route")
    assert queue.take() == [(id, 1)]
    queue.fail(id, "no route again")
    assert queue.where(id) == ("dead", "ready")
    mark = queue.machine.policies.policy_records[id]
    assert (mark.dead_reason, mark.origin, mark.attempts, mark.died_ms) == (
        "attempts",
        "mail",
        2,
        queue.now,
    )
    assert queue.machine.clients.errors[id] == "no route again"
    assert [what for what, _, _ in queue.events[-2:]] == [JobEventKind.FAILED, JobEventKind.DEAD]
    assert queue.events[-1] == (JobEventKind.DEAD, id, "dead")
    assert queue.take("dead") == [(id, 0)]  # its attempts start again
    assert queue.machine.tubes["mail"].jobs == 0


@pytest.mark.parametrize(
    "event", ["reported by the worker", "time to run expired", "connection lost", "node lost"]
)
def test_events_that_count_as_failed_attempts(event):
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    id = queue.put()
    if event == "reported by the worker":
        queue.take()
        queue.fail(id)
    else:
        queue.do(c.Watch(5, "mail"), c.Reserve(5, 0))
        if event == "time to run expired":
            queue.later(60_000)
        elif event == "connection lost":
            queue.do(c.CloseSession(5))
        else:
            queue.entry(c.CloseGateway(1, 1))
    assert queue.where(id) == ("dead", "ready")


@pytest.mark.parametrize(
    "event", ["released", "released by its client", "session ended by its client", "buried"]
)
def test_events_that_do_not_count_as_failed_attempts(event):
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    id = queue.put()
    if event == "released":
        queue.do(c.Watch(5, "mail"), c.Reserve(5, 0), c.Release(5, id, 10, 0))
    else:
        queue.take()
        held = [(id, queue.machine.jobs[id].token)]
        queue.request(
            {
                "released by its client": operations.Release(held),
                "buried": operations.Bury(held),
            }.get(event, operations.End())
        )
    assert queue.where(id) == ("mail", "buried" if event == "buried" else "ready")
    assert queue.machine.attempts(queue.machine.jobs[id]) == 0


def test_without_a_dead_letter_tube_dead_jobs_are_buried_and_a_kick_resets_attempts():
    queue = Policies(mail=Policy(max_attempts=1))
    id = queue.put()
    queue.take()
    queue.fail(id)
    assert queue.where(id) == ("mail", "buried")
    assert queue.machine.policies.policy_records[id].dead_reason == "attempts"
    queue.request(operations.Kick("mail", 1))
    assert queue.take() == [(id, 0)]
    assert queue.machine.policies.policy_records[id].dead_reason == ""
    queue.request(operations.Release([(id, 0)]))
    assert queue.where(id) == ("mail", "ready")  # a kicked job has all its attempts again
    queue.take()
    queue.fail(id)
    assert queue.where(id) == ("mail", "buried")


def test_a_dead_job_is_buried_if_the_dead_letter_tube_is_full():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"), dead=Policy(max_jobs=1))
    first, second = queue.put(), queue.put()
    queue.take(count=2)
    queue.fail(first)
    queue.fail(second)
    assert (queue.where(first), queue.where(second)) == (("dead", "ready"), ("mail", "buried"))


def test_a_full_dead_letter_tube_can_drop_its_oldest_job():
    queue = Policies(
        mail=Policy(max_attempts=1, dead_letter="dead"),
        dead=Policy(max_jobs=1, overflow="drop_oldest"),
    )
    first, second = queue.put(), queue.put()
    queue.take(count=2)
    queue.fail(first)
    queue.fail(second)
    assert first not in queue.machine.jobs
    assert queue.where(second) == ("dead", "ready")


def test_cycles_of_dead_letter_tubes_are_rejected():
    queue = Policies(a=Policy(dead_letter="b"), b=Policy(dead_letter="c"))
    assert queue.set(c=Policy(dead_letter="a")) == r.PolicyRefused("circle", "c", 0)
    assert queue.set(own=Policy(dead_letter="own")) == r.PolicyRefused("circle", "own", 0)
    assert queue.set(x=Policy(dead_letter="y"), y=Policy(dead_letter="x")) == r.PolicyRefused(
        "circle", "x", 0
    )
    assert "x" not in queue.machine.tubes
    assert queue.set(c=Policy(dead_letter="d"), b=None) == r.PoliciesSet(2)
    assert queue.set(d=Policy(dead_letter="a")) == r.PoliciesSet(3)  # b has no dead letter tube now


def test_long_chains_of_dead_letter_tubes_are_rejected():
    chain = {
        f"tube{number}": Policy(dead_letter=f"tube{number + 1}")
        for number in range(MAX_DEAD_LETTER_CHAIN)
    }
    queue = Policies(**chain)
    assert queue.machine.policies.last_version == 1
    assert isinstance(queue.set(first=Policy(dead_letter="tube0")), r.PolicyRefused)
    assert isinstance(queue.set(first=Policy(dead_letter="tube1")), r.PoliciesSet)


def test_backoff_with_a_list_of_delays_and_jitter():
    queue = Policies(mail=Policy(backoff_ms=(1_000, 60_000)))
    delays = []
    for _ in range(20):
        id = queue.put()
        for _ in range(3):
            assert queue.take() == [(id, queue.machine.attempts(queue.machine.jobs[id]))]
            queue.fail(id)
            job = queue.machine.jobs[id]
            delays.append(job.activity.delay_ms)
            assert (job.state, job.deadline_ms) == (
                JobState.DELAYED,
                queue.now + job.activity.delay_ms,
            )
            queue.later(job.activity.delay_ms)
        queue.request(operations.Delete([(id, 0)]))
    first, second, third = delays[::3], delays[1::3], delays[2::3]
    assert all(900 <= delay <= 1_100 for delay in first)
    # the last delay is repeated
    assert all(54_000 <= delay <= 66_000 for delay in [*second, *third])
    # jobs that failed at the same time are not retried at the same time
    assert len(set(first)) > 10


def test_backoff_with_a_factor():
    policy = Policy(backoff_ms=(1_000,), backoff_factor=2_000, backoff_max_ms=10_000)
    delays = [backoff_ms(policy, 1, attempts) for attempts in (1, 2, 3, 4, 5, 1_000_000_000)]
    for delay, wanted in zip(delays, (1_000, 2_000, 4_000, 8_000, 10_000, 10_000), strict=True):
        assert 0.9 * wanted <= delay <= 1.1 * wanted


def test_the_worker_can_override_the_backoff():
    queue = Policies(mail=Policy(backoff_ms=(60_000,)))
    id = queue.put()
    queue.take()
    queue.fail(id, delay=5)
    assert queue.machine.jobs[id].activity.delay_ms == 5
    queue.later(5)
    queue.take()
    queue.request(operations.Fail([(id, 0)], 5, "", True))  # used only if the tube has no backoff
    assert queue.machine.jobs[id].activity.delay_ms > 50_000
    other = queue.put("other")
    queue.take("other")
    queue.request(operations.Fail([(other, 0)], 5, "", True))
    assert queue.machine.jobs[other].activity.delay_ms == 5


# -- time to live -------------------------------------------------------------------------------


def test_an_expired_job_is_discarded():
    queue = Policies(mail=Policy(ttl_ms=10_000))
    ready, delayed = queue.put(), queue.put(delay=60_000)
    queue.later(9_999)
    assert len(queue.machine.jobs) == 2
    queue.later(1)
    assert not queue.machine.jobs
    assert queue.machine.policies.expired == 2
    assert [event[:2] for event in queue.events[-2:]] == [
        (JobEventKind.EXPIRED, ready),
        (JobEventKind.EXPIRED, delayed),
    ]
    assert len(queue.machine.timers) == 0


def test_an_expired_job_can_be_dead_lettered():
    queue = Policies(mail=Policy(ttl_ms=10_000, on_expire="dead_letter", dead_letter="dead"))
    id = queue.put()
    queue.later(10_000)
    assert queue.where(id) == ("dead", "ready")
    assert queue.machine.policies.policy_records[id].dead_reason == "expired"
    queue.later(1_000_000)
    assert queue.where(id) == ("dead", "ready")  # the dead letter tube has no time to live


def test_a_reserved_job_expires_when_it_is_released():
    queue = Policies(mail=Policy(ttl_ms=10_000))
    done, released = queue.put(), queue.put()
    queue.take(count=2)
    queue.later(20_000)
    assert queue.where(done) == ("mail", "reserved")
    assert queue.request(operations.Delete([(done, 0)])) == r.UnchangedJobs([])
    queue.restarted()
    queue.request(operations.Release([(released, 0)]))  # the time to live has ended
    assert not queue.machine.jobs


def test_buried_jobs_do_not_expire_and_a_kick_restarts_the_time_to_live():
    queue = Policies(mail=Policy(ttl_ms=10_000))
    id = queue.put()
    queue.take()
    queue.request(operations.Bury([(id, 0)]))
    queue.later(20_000)
    queue.request(operations.Kick("mail", 1))
    queue.later(9_999)
    assert queue.where(id) == ("mail", "ready")
    queue.later(1)
    assert not queue.machine.jobs


def test_the_time_to_live_is_fixed_by_the_put_and_ends_with_the_policy():
    queue = Policies(mail=Policy(ttl_ms=10_000))
    first = queue.put()
    queue.set(mail=Policy(ttl_ms=60_000))
    second = queue.put()
    queue.later(10_000)
    assert (first in queue.machine.jobs, second in queue.machine.jobs) == (False, True)
    queue.set(mail=None)
    queue.later(60_000)
    assert queue.where(second) == ("mail", "ready")


# -- limits -------------------------------------------------------------------------------------


def test_a_full_tube_rejects_jobs():
    queue = Policies(mail=Policy(max_jobs=2), bytes=Policy(max_bytes=10))
    assert (queue.put(), queue.put(delay=1_000), queue.put()) == (1, 2, 0)
    many = c.PutMany(1, "mail", [operations.NewJob(1, 0, 1_000, b"x")])
    assert queue.do(many) == [(1, r.TubeFull())]
    queue.request(operations.Delete([(1, 0)]))
    assert queue.put() == 3
    assert (queue.put("bytes", bytes(10)), queue.put("bytes", b"x"), queue.put("bytes", b"")) == (
        4,
        0,
        5,
    )
    assert queue.put("other", bytes(1_000)) == 6


def test_put_many_is_rejected_unless_all_jobs_fit():
    queue = Policies(mail=Policy(max_jobs=3))
    assert (
        queue.request(operations.Put("mail", [operations.NewJob(1, 0, 1_000, b"x")] * 4))
        == r.TubeFull()
    )
    assert "mail" not in [job.tube.name for job in queue.machine.jobs.values()]
    assert queue.request(
        operations.Put("mail", [operations.NewJob(1, 0, 1_000, b"x")] * 3)
    ) == r.InsertedMany(1, 3, False)


def test_the_oldest_of_the_least_urgent_ready_jobs_is_dropped():
    queue = Policies(mail=Policy(max_jobs=4, overflow="drop_oldest"))
    urgent, old, new = queue.put(pri=1), queue.put(pri=9), queue.put(pri=9)
    held = queue.put(pri=0)
    queue.take()
    queue.put(pri=1)
    assert old not in queue.machine.jobs
    assert queue.events[-2] == (JobEventKind.DROPPED, old, "mail")
    queue.put(pri=1)
    assert new not in queue.machine.jobs
    queue.put(pri=1)
    assert urgent not in queue.machine.jobs
    assert queue.where(held) == ("mail", "reserved")
    queue.take(count=3)
    assert queue.put() == 0  # all jobs are reserved
    assert queue.machine.policies.dropped == 3


def test_the_oldest_job_can_be_dead_lettered_if_there_is_room():
    queue = Policies(
        mail=Policy(max_jobs=1, overflow="dead_letter_oldest", dead_letter="dead"),
        dead=Policy(max_jobs=1),
    )
    first, second = queue.put(), queue.put()
    assert (queue.where(first), queue.machine.policies.policy_records[first].dead_reason) == (
        ("dead", "ready"),
        "overflow",
    )
    assert queue.put() == 0
    assert queue.where(second) == ("mail", "ready")


# -- rate and concurrency -----------------------------------------------------------------------


def test_the_concurrency_of_a_tube_is_limited():
    queue = Policies(mail=Policy(concurrency=2))
    ids = [queue.put() for _ in range(4)]
    assert queue.take(count=4) == [(ids[0], 0), (ids[1], 0)]
    queue.do(c.Watch(5, "mail"), c.Reserve(5, None))
    for what in (operations.Delete([(ids[0], 0)]), operations.Bury([(ids[1], 0)])):
        queue.request(what)
        (granted,) = [reply for session, reply in queue.answers if session == 5]
        assert isinstance(granted, r.Reserved)
        queue.do(c.Reserve(5, None))
    assert queue.machine.tubes["mail"].reserved == 2
    assert not queue.machine.tubes["mail"].ready


def test_ended_reservations_free_the_concurrency_of_a_tube():
    for how in (
        Policy(backoff_ms=(1_000,)),
        Policy(max_attempts=1, dead_letter="dead"),
        Policy(max_attempts=1),
        Policy(ttl_ms=5_000),
    ):
        queue = Policies(mail=msgspec.structs.replace(how, concurrency=1))
        first = queue.put()
        queue.take()
        queue.later(4_000 if how.ttl_ms else 0)
        second = queue.put()
        queue.do(c.Watch(5, "mail"), c.Reserve(5, None))
        queue.later(3_000 if how.ttl_ms else 0)
        queue.request((operations.Release if how.ttl_ms else operations.Fail)([(first, 0)]))
        assert [reply.id for session, reply in queue.answers if session == 5] == [second], how


def test_the_rate_of_a_tube_is_limited_after_a_burst():
    queue = Policies(mail=Policy(rate=2_000, burst=3))  # two per second
    for _ in range(20):
        queue.put()
    assert len(queue.take(count=10)) == 3
    queue.do(c.Watch(5, "mail"))
    times = []
    for _ in range(4):
        queue.do(c.Reserve(5, None))
        while queue.machine.session(1, 5).waiting:
            queue.later(10)
        times.append(queue.now)
        queue.restarted()
    assert [after - before for before, after in pairwise(times)] == [500, 500, 500]
    queue.later(10_000)
    assert len(queue.take(count=10)) == 3


@pytest.mark.parametrize(
    ("per_day", "burst", "interval_ms"),
    [(24, 1, 3_600_000), (130, 1, 664_615), (24, None, 3_600_000), (130, None, 664_616)],
)
def test_a_slow_rate_is_exact(per_day, burst, interval_ms):
    queue = Policies(mail=to_policy(PolicyDocument(rate=per_day / 86_400, burst=burst)))
    for _ in range(3):
        queue.put()
    queue.request(operations.Delete(queue.take()))
    queue.restarted()
    queue.later(interval_ms - 1)
    assert queue.take() == []
    queue.later(1)
    assert len(queue.take(count=2)) == 1


def test_setting_the_same_rate_does_not_refill_the_bucket():
    queue = Policies(mail=Policy(rate=2_000, burst=3))
    for _ in range(20):
        queue.put()
    assert len(queue.take(count=10)) == 3
    queue.set(mail=Policy(rate=2_000, burst=3, max_attempts=5))
    assert queue.take() == []
    queue.set(mail=Policy(rate=2_000, burst=4))
    assert len(queue.take(count=10)) == 4


def test_a_high_rate_permits_several_jobs_per_millisecond():
    queue = Policies(mail=Policy(rate=5_000_000))
    queue.do(c.PutMany(1, "mail", [operations.NewJob(1, 0, 60_000, b"x")] * 100))
    taken = []
    for _ in range(10):
        taken.append(len(queue.take(count=100)))
        queue.later(1)
    assert taken == [5] * 10


def test_removing_a_limit_dispatches_jobs():
    queue = Policies(mail=Policy(rate=1))
    first, second = queue.put(), queue.put()
    assert queue.take(count=2) == [(first, 0)]
    queue.do(c.Watch(5, "mail"), c.Reserve(5, None))
    queue.set(mail=None)
    assert [reply.id for session, reply in queue.answers if session == 5] == [second]
    assert [timer[2] for timer in queue.machine.timers] == [first, second]  # times to run


# -- unique keys and results --------------------------------------------------------------------


def put_unique(
    queue: Policies,
    key: str = "report",
    until_reserved: bool = False,
    for_ms: int = 0,
    tube: str = "mail",
) -> tuple[int, bool]:
    """Return the id of the job with the key, and whether it existed."""
    job = operations.NewJob(1, 0, 60_000, b"report")
    reply = queue.request(
        operations.Put(tube, [job], unique=operations.Unique(key, until_reserved, for_ms))
    )
    assert isinstance(reply, r.InsertedMany)
    return reply.first, reply.is_repeat


def test_a_unique_key_blocks_other_jobs_until_the_job_is_deleted():
    queue = Policies()
    assert put_unique(queue) == (1, False)
    assert put_unique(queue) == (1, True)
    assert (put_unique(queue, key="other"), put_unique(queue, tube="sms")) == (
        (2, False),
        (3, False),
    )
    queue.restarted()
    queue.take()
    assert put_unique(queue) == (1, True)
    queue.fail(1)
    queue.take()
    queue.request(operations.Delete([(1, 0)]))
    assert put_unique(queue) == (4, False)


def test_a_unique_key_can_be_freed_by_the_first_reservation():
    queue = Policies()
    assert put_unique(queue, until_reserved=True) == (1, False)
    assert put_unique(queue, until_reserved=True) == (1, True)
    queue.take()
    assert put_unique(queue, until_reserved=True) == (2, False)
    queue.fail(1)
    assert put_unique(queue) == (2, True)


def test_a_unique_key_is_freed_if_the_job_is_buried_by_a_policy():
    queue = Policies(mail=Policy(max_attempts=1))
    put_unique(queue)
    queue.take()
    queue.fail(1)
    assert queue.where(1) == ("mail", "buried")
    assert put_unique(queue) == (2, False)


def test_a_unique_key_is_freed_if_the_job_is_dead_or_the_key_expires():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    put_unique(queue)
    queue.take()
    queue.fail(1)
    assert put_unique(queue, for_ms=10_000) == (2, False)
    queue.later(9_999)
    assert put_unique(queue) == (2, True)
    queue.later(1)
    assert put_unique(queue) == (3, False)
    queue.request(operations.Delete([(2, 0)]))  # the job no longer has the key
    assert put_unique(queue) == (3, True)


def test_idempotency_keys_and_unique_keys_are_independent():
    queue = Policies()
    job = operations.NewJob(1, 0, 60_000, b"report")
    put_unique(queue)
    again = operations.Put("mail", [job], "key", b"asked", operations.Unique("report"))
    assert queue.request(again) == r.InsertedMany(1, 1, True)
    queue.request(operations.Delete([(1, 0)]))
    assert queue.request(again) == r.InsertedMany(1, 1, True)  # repeated request
    assert put_unique(queue) == (2, False)


def test_results_of_finished_jobs_are_retained():
    queue = Policies(mail=Policy(retain_ms=10_000))
    first, second, unfinished = queue.put(), queue.put(), queue.put()
    queue.take()
    queue.fail(first)
    queue.take(count=2)
    queue.request(operations.Delete([(first, 0)], b"42"))
    queue.do(c.Delete(1, unfinished))
    finished = queue.machine.policies.finished
    expected = FinishedJob("mail", 1, queue.now, queue.now + 10_000, b"42")
    assert finished.find(first, queue.now) == expected
    assert finished.find(unfinished, queue.now) is None
    queue.later(5_000)
    queue.request(operations.Delete([(second, 0)]))
    queue.restarted()
    queue.later(5_000)
    finished = queue.machine.policies.finished
    assert finished.find(first, queue.now) is None
    assert finished.find(second, queue.now).result == b""


def remember(jobs, id, job, max_bytes):
    """Store a result as below feature level 9."""
    jobs.add(id, job)
    trim_results(jobs, job, max_bytes)


def test_the_number_and_size_of_results_are_limited_below_level_9(monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.levels.old_limits.MAX_RESULTS", 100)
    jobs = StateMachine().policies.finished
    for id in range(1_000):
        remember(
            jobs, id, FinishedJob("t", 0, id, id + 1_000_000, bytes(5 if id < 500 else 50)), 1_000
        )
        assert len(jobs.jobs) <= 100
        assert jobs.bytes == sum(len(job.result) for job in jobs.jobs.values()) <= 1_000
    assert list(jobs.jobs) == list(range(980, 1_000))
    remember(jobs, 1_000, FinishedJob("t", 0, 10_000_000, 10_000_001, b""), 1_000)
    assert len(jobs.jobs) == 21 - MAX_EVICTIONS


@pytest.mark.parametrize(("max_bytes", "evicted"), [(1_000_000, 500), (2_000_000, MAX_EVICTIONS)])
def test_a_large_result_evicts_many_results_only_to_make_room(max_bytes, evicted):
    jobs = StateMachine().policies.finished
    for id in range(1_000):
        jobs.add(id, FinishedJob("t", 0, 0, 1, bytes(1_000)))
    remember(jobs, 1_000, FinishedJob("t", 0, 5, 6, bytes(500_000)), max_bytes)
    assert list(jobs.jobs) == list(range(evicted, 1_001))


# -- replay -------------------------------------------------------------------------------------


def dead_letters(queue: Policies, count: int, error: str = "it broke") -> list[int]:
    ids = [queue.put() for _ in range(count)]
    queue.take(count=count)
    for id in ids:
        queue.fail(id, error)
    return ids


def replayed(
    queue: Policies,
    action: operations.Action = "move",
    to: str = "",
    after: int = 0,
    **selection: object,
) -> tuple[int, int]:
    reply = queue.request(
        operations.Replay(operations.Selection(**{"tube": "dead", **selection}), action, to, after)
    )
    assert isinstance(reply, r.Replayed)
    return reply.done, reply.skipped


def test_replayed_dead_letters_return_to_their_source_tube_with_all_attempts():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead", ttl_ms=60_000))
    (id,) = dead_letters(queue, 1)
    queue.later(100_000)
    assert replayed(queue) == (1, 0)
    assert queue.where(id) == ("mail", "ready")
    assert queue.machine.policies.policy_records[id].dead_reason == ""
    assert "dead" not in queue.machine.tubes
    assert queue.take() == [(id, 0)]
    queue.later(60_000)
    queue.restarted()
    assert replayed(queue) == (1, 0)


def test_a_replay_has_a_filter_and_an_upper_limit():
    queue = Policies(
        mail=Policy(max_attempts=1, dead_letter="dead"),
        sms=Policy(max_attempts=1, dead_letter="dead"),
    )
    timeouts = dead_letters(queue, 2, "Timeout: 30 s")
    queue.later(60_000)
    others = dead_letters(queue, 2, "KeyError: 'x'")
    then = queue.now
    queue.later(60_000)
    sms = queue.put("sms")
    queue.take("sms")
    queue.fail(sms)
    assert replayed(queue, to="a", error="Timeout") == (2, 0)
    assert replayed(queue, to="b", origin="sms") == (1, 0)
    assert replayed(queue, to="c", before_ms=then - 1) == (0, 0)
    assert replayed(queue, to="c", from_ms=then + 1) == (0, 0)
    assert replayed(queue, to="c", up_to=others[0]) == (1, 0)
    assert replayed(queue, to="d", from_ms=then, before_ms=then) == (1, 0)
    assert [queue.where(id)[0] for id in (*timeouts, *others, sms)] == ["a", "a", "c", "d", "b"]


def test_a_replay_can_kick_move_or_delete_buried_jobs():
    queue = Policies()
    ids = [queue.put() for _ in range(4)]
    ready = queue.put()
    queue.take(count=4)
    queue.request(operations.Bury([(id, 0) for id in ids], error="no use"))
    assert replayed(queue, "kick", tube="mail", up_to=ids[0]) == (1, 0)
    assert replayed(queue, "delete", tube="mail", up_to=ids[1]) == (1, 0)
    assert replayed(queue, "move", tube="mail") == (0, 2)  # they have no source tube
    assert replayed(queue, "move", tube="mail", to="other") == (2, 0)
    assert ids[1] not in queue.machine.jobs
    assert [queue.where(id) for id in (ids[0], ids[2], ready)] == [
        ("mail", "ready"),
        ("other", "ready"),
        ("mail", "ready"),
    ]


def bury(queue: Policies, *ids: int) -> None:
    assert queue.request(
        operations.Bury([(id, queue.machine.jobs[id].token) for id in ids])
    ) == r.UnchangedJobs([])


def test_the_time_of_burying_is_stored():
    queue = Policies()
    early, late = queue.put(), queue.put()
    queue.take(count=2)
    queue.later(1_000)
    bury(queue, early)
    then = queue.now
    queue.later(1)
    bury(queue, late)
    queue.restarted()
    assert [queue.machine.jobs[id].buried_ms for id in (early, late)] == [then, then + 1]
    assert replayed(queue, "kick", tube="mail", before_ms=then - 1) == (0, 0)
    assert replayed(queue, "kick", tube="mail", before_ms=then) == (1, 0)
    assert replayed(queue, "kick", tube="mail", from_ms=then + 1) == (1, 0)


def test_a_replay_has_one_audit_record():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    ids = dead_letters(queue, 3)
    selection = operations.Selection("dead", up_to=ids[0])
    for after in (0, ids[0], ids[1]):
        queue.request(operations.Replay(selection, "move", after=after))
    queue.request(operations.Replay(selection, "delete", after=ids[1]))
    records = [(one.what, one.to) for one in queue.machine.access.tube_audit_records]
    assert records == [("set-policy", "mail"), ("replay-move", "dead"), ("replay-delete", "dead")]
    queue.machine.level = 5
    queue.request(operations.Replay(selection, "kick", after=ids[1]))
    queue.request(operations.Replay(selection, "delete"))
    queue.request(operations.Replay(selection, "delete"))
    assert [one.what for one in queue.machine.access.tube_audit_records][3:] == [
        "replay-delete",
        "replay-delete",
    ]


def test_a_replay_that_is_rejected_is_not_in_the_audit_log():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead", max_jobs=1))
    dead_letters(queue, 1)
    queue.put()
    assert replayed(queue) == (0, 1)
    assert [one.what for one in queue.machine.access.tube_audit_records] == ["set-policy"]
    queue.machine.level = 6
    assert replayed(queue) == (0, 1)
    assert queue.machine.access.tube_audit_records[-1].what == "replay-move"


@pytest.mark.parametrize("dead_letter", ["dead", ""])
def test_a_replayed_job_is_unique_again(dead_letter):
    queue = Policies(mail=Policy(max_attempts=1, dead_letter=dead_letter))
    (id, _) = put_unique(queue)
    queue.take()
    queue.fail(id)
    queue.restarted()
    assert replayed(queue, tube=dead_letter or "mail") == (1, 0)
    queue.restarted()
    assert put_unique(queue) == (id, True)
    queue.do(c.Delete(1, id))
    assert put_unique(queue) == (id + 1, False)


def test_a_replay_skips_a_job_whose_unique_key_is_taken():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    (id, _) = put_unique(queue)
    queue.take()
    queue.fail(id)
    other, _ = put_unique(queue)
    assert replayed(queue) == (0, 1)
    assert replayed(queue, to="elsewhere") == (1, 0)
    assert put_unique(queue, tube="elsewhere") == (id, True)
    assert put_unique(queue) == (other, True)


def test_a_kicked_dead_job_loses_its_unique_key_if_it_is_taken():
    queue = Policies(mail=Policy(max_attempts=1))
    (id, _) = put_unique(queue)
    queue.take()
    queue.fail(id)
    other, _ = put_unique(queue)
    queue.do(c.KickJob(1, id))
    assert queue.where(id) == ("mail", "ready")
    queue.do(c.Delete(1, id))
    assert put_unique(queue) == (other, True)


def test_a_unique_key_can_expire_while_the_job_is_dead():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    (id, _) = put_unique(queue, for_ms=10_000)
    queue.take()
    queue.fail(id)
    queue.later(10_000)
    assert replayed(queue) == (1, 0)
    assert put_unique(queue) == (id + 1, False)


def test_a_dead_job_loses_its_unique_key_before_level_7():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    queue.machine.level = 6
    (id, _) = put_unique(queue)
    queue.take()
    queue.fail(id)
    assert queue.machine.policies.policy_records[id].unique == ""
    assert replayed(queue) == (1, 0)
    assert put_unique(queue) == (id + 1, False)


def cleared(queue: Policies, *selection: object) -> r.Replayed:
    (reply,) = (reply for _, reply in queue.do(c.Perform(1, operations.Clear(*selection))))
    return reply


def test_a_tube_is_cleared_in_one_state():
    queue = Policies()
    ready = [queue.put() for _ in range(2 * MAX_REPLAY_JOBS)]
    queue.do(c.Put(1, 1, 60_000, 60_000, b"", "mail"), c.Put(1, 1, 0, 60_000, b"", "other"))
    last = queue.machine.last_id
    late = queue.put()
    first = cleared(queue, "mail", "ready", last)
    assert first == r.Replayed(MAX_REPLAY_JOBS, 0, ready[MAX_REPLAY_JOBS - 1], False)
    assert cleared(queue, "mail", "ready", last, first.after).done == MAX_REPLAY_JOBS
    assert cleared(queue, "mail", "ready", last, ready[-1]) == r.Replayed(0, 0, ready[-1], True)
    assert sorted(queue.machine.jobs) == [last - 1, last, late]
    assert cleared(queue, "mail", "delayed") == r.Replayed(1, 0, last - 1, True)
    assert cleared(queue, "none", "buried") == r.Replayed(0, 0, 0, True)
    assert [one.what for one in queue.machine.access.tube_audit_records][-2:] == [
        "clear-ready",
        "clear-delayed",
    ]


@pytest.mark.parametrize(
    ("tube", "level", "records"),
    [
        ("results;celery;chord-unlock-1", 9, 0),
        ("results;celery;chord-unlock-1", 8, 1),
        ("results;celery", 9, 1),
        ("chord-unlock-1", 9, 1),
    ],
)
def test_the_end_of_a_chord_is_not_audited(tube, level, records):
    queue = Policies()
    queue.machine.level = level
    queue.do(c.Put(1, 1, 60_000, 60_000, b"", tube))
    assert cleared(queue, tube, "delayed").done == 1
    assert len(queue.machine.access.tube_audit_records) == records


def test_clearing_a_large_tube_is_bounded():
    queue = Policies()
    for _ in range(5):
        queue.do(c.PutMany(1, "mail", [operations.NewJob(1, 0, 10_000, b"x")] * MAX_JOBS_PER_PUT))
    what, steps, is_done = operations.Clear("mail", "ready"), 0, False
    while not is_done:
        reply = cleared(queue, "mail", "ready", 0, what.after)
        what, is_done = msgspec.structs.replace(what, after=reply.after), reply.is_done
        steps += 1
    assert not queue.machine.jobs
    assert steps == 5 * MAX_JOBS_PER_PUT // MAX_REPLAY_JOBS
    assert queue.longest <= COSTS.entry + COSTS.operation_cost(what)


def test_burying_a_dead_letter_updates_its_time():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    (id,) = dead_letters(queue, 1)
    queue.take("dead")
    queue.later(1_000)
    bury(queue, id)
    assert replayed(queue, before_ms=queue.now - 1) == (0, 0)
    assert replayed(queue, before_ms=queue.now) == (1, 0)


def test_jobs_buried_at_the_same_time_keep_their_order():
    queue = Policies()
    ids = [queue.put() for _ in range(5)]
    queue.take(count=5)
    order = [ids[place] for place in (3, 0, 4, 1, 2)]
    bury(queue, *order[:3])
    bury(queue, *order[3:])
    queue.restarted()
    assert [id for _, id in queue.machine.tubes["mail"].buried] == order
    assert {queue.machine.jobs[id].buried_ms for id in ids} == {queue.now}


def test_the_time_of_burying_is_unknown_before_level_6():
    queue = Policies()
    ids = [queue.put() for _ in range(4)]
    queue.take(count=4)
    queue.machine.level = 5
    queue.later(1_000)
    bury(queue, ids[2], ids[0])
    assert list(dump(queue.machine)) == list(dump(load(dump(queue.machine))))
    queue.machine.level = 6
    bury(queue, ids[3], ids[1])
    pieces = list(dump(queue.machine))
    queue.restarted()
    assert list(dump(queue.machine)) == pieces
    assert [id for _, id in queue.machine.tubes["mail"].buried] == [ids[2], ids[0], ids[3], ids[1]]
    assert [queue.machine.jobs[id].buried_ms for id in ids] == [0, queue.now, 0, queue.now]
    assert replayed(queue, "kick", tube="mail", before_ms=queue.now - 1) == (
        2,
        0,
    )  # the time of the put


def test_making_room_can_remove_the_replayed_job_at_an_older_level():
    """This raised an exception on every node."""
    queue = Policies(
        mail=Policy(max_jobs=1, overflow="dead_letter_oldest", dead_letter="dead"),
        dead=Policy(max_jobs=1, overflow="drop_oldest"),
    )
    first, second = queue.put(), queue.put()
    assert (queue.where(first)[0], queue.where(second)[0]) == ("dead", "mail")
    queue.machine.level = ADMISSION_LEVEL
    assert replayed(queue, up_to=first) == (0, 1)
    assert first not in queue.machine.jobs
    assert queue.where(second)[0] == "dead"


def test_a_replay_skips_jobs_without_room():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead", max_jobs=2))
    first, second = dead_letters(queue, 2)
    queue.put()
    assert replayed(queue) == (1, 1)
    assert (queue.where(first)[0], queue.where(second)[0]) == ("mail", "dead")
    assert queue.machine.policies.policy_records[second].dead_reason == "attempts"


def test_steps_of_a_replay_are_limited_and_can_be_repeated():
    queue = Policies(mail=Policy(ttl_ms=1_000, on_expire="dead_letter", dead_letter="dead"))
    count = 2_000
    for _ in range(count // MAX_JOBS_PER_PUT):
        queue.do(c.PutMany(1, "mail", [operations.NewJob(1, 0, 10_000, b"x")] * MAX_JOBS_PER_PUT))
        queue.do(c.PutMany(1, "other", [operations.NewJob(1, 0, 10_000, b"x")] * MAX_JOBS_PER_PUT))
    queue.later(1_000)
    queue.settle()
    queue.longest, after, done, steps = 0, 0, 0, 0
    while True:
        what = operations.Replay(operations.Selection("dead"), "move", "again", after)
        reply = queue.request(what)
        queue.asked -= 1
        assert queue.request(what) == reply  # repeating the step has no effect
        done, after, steps = done + reply.done, reply.after, steps + 1
        if reply.is_done:
            break
    assert (done, queue.machine.tubes["again"].jobs, steps) == (count, count, 11)
    assert queue.longest <= COSTS.entry + COSTS.operation_cost(what)


def test_counting_scans_a_limited_number_of_jobs():
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    ids = dead_letters(queue, 5)
    selection = operations.Selection("dead", up_to=ids[3])
    assert replay.count(queue.machine, selection, 0, 3) == r.Replayed(3, 0, ids[2], False)
    assert replay.count(queue.machine, selection, ids[2], 3) == r.Replayed(1, 0, ids[3], True)


# -- changes ------------------------------------------------------------------------------------


def test_versions_prevent_conflicting_changes():
    queue = Policies(mail=Policy(max_jobs=5))
    change = PolicyChange("mail", Policy(max_jobs=6), version=1)
    assert queue.do(c.SetPolicies(1, [change])) == [(1, r.PoliciesSet(2))]
    assert queue.do(c.SetPolicies(1, [change])) == [(1, r.PolicyRefused("conflict", "mail", 2))]
    new = PolicyChange("new", Policy(max_jobs=6), version=0)
    assert queue.do(c.SetPolicies(1, [new, change])) == [
        (1, r.PolicyRefused("conflict", "mail", 2))
    ]
    assert "new" not in queue.machine.tubes  # all changes or none
    assert queue.do(c.SetPolicies(1, [new])) == [(1, r.PoliciesSet(3))]
    queue.set(new=None)
    assert queue.do(c.SetPolicies(1, [new])) == [(1, r.PoliciesSet(5))]  # versions are never reused


def test_a_tube_exists_as_long_as_it_has_a_policy():
    queue = Policies(mail=Policy(max_jobs=5))
    assert "mail" in queue.machine.tubes
    queue.set(mail=None, none=None)
    assert list(queue.machine.tubes) == ["default"]
    assert not queue.machine.policies.tubes


def test_the_number_of_policies_is_limited():
    queue = Policies()
    for first in range(0, MAX_POLICIES, 1_000):
        queue.do(
            c.SetPolicies(
                1,
                [
                    PolicyChange(f"tube{number}", Policy(max_jobs=1))
                    for number in range(first, first + 1_000)
                ],
            )
        )
    assert queue.set(more=Policy(max_jobs=1)) == r.PolicyRefused("too-many", "more", 0)
    assert queue.set(tube5=Policy(max_jobs=2), tube6=None) == r.PoliciesSet(11)
    assert queue.set(more=Policy(max_jobs=1)) == r.PoliciesSet(12)


def test_older_versions_can_load_snapshots_before_level_4():
    queue = Measured()
    queue.machine.level = POLICIES_LEVEL
    queue.do(put(), c.Reserve(1, 0))
    before = [piece[:2] for piece in dump(queue.machine)]
    queue.do(
        c.SetPolicies(1, [PolicyChange("mail", Policy(ttl_ms=5))]),
        c.Put(1, 1, 0, 1_000, b"", "mail"),
    )
    after = [piece[:2] for piece in dump(queue.machine)]
    assert {piece[1] for piece in after} - {piece[1] for piece in before} == {24, 25}


# -- limits on work -----------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize(
    "how",
    ["expire", "expire and die", "die when their time to run is over", "die with their session"],
)
def test_many_simultaneous_events_are_processed_by_several_entries(how):
    count = 20_000
    policy = {
        "expire": Policy(ttl_ms=10_000),
        "expire and die": Policy(ttl_ms=10_000, on_expire="dead_letter", dead_letter="dead"),
    }.get(how, Policy(max_attempts=1, dead_letter="dead"))
    queue = Policies(mail=policy)
    many = c.PutMany(1, "mail", [operations.NewJob(1, 0, 10_000, b"x")] * MAX_JOBS_PER_PUT)
    for _ in range(count // MAX_JOBS_PER_PUT):
        queue.do(many)
    if how.startswith("die"):
        queue.do(c.Watch(5, "mail"))
        queue.in_batches([c.Reserve(5, 0)] * count)
    if how == "die with their session":
        queue.do(c.CloseSession(5))
    else:
        queue.later(10_000)
    entries = queue.settle()
    assert queue.is_bounded()
    assert entries >= count * COSTS.eviction // COSTS.entry
    policies = queue.machine.policies
    assert (policies.expired, policies.died) == (
        count if "expire" in how else 0,
        count if "die" in how else 0,
    )
    assert len(queue.machine.jobs) == (0 if how == "expire" else count)
    assert (
        queue.machine.tubes["dead"].jobs == count
        if "die" in how
        else "dead" not in queue.machine.tubes
    )


@pytest.mark.parametrize(
    "policy",
    [Policy(max_jobs=100, overflow="drop_oldest"), Policy(max_bytes=5_000, overflow="drop_oldest")],
)
def test_rejected_puts_scan_few_jobs(policy):
    queue = Policies()
    queue.do(c.PutMany(1, "mail", [operations.NewJob(1, 0, 10_000, b"x")] * 740))
    queue.do(
        c.PutMany(1, "mail", [operations.NewJob(1, 60_000, 10_000, b"xxxxx")] * MAX_JOBS_PER_PUT)
    )
    queue.set(mail=policy)
    looked: list[int] = []
    find = overflow_and_dead_letters._least_urgent_jobs

    def counted(machine, tube):
        for job in find(machine, tube):
            looked.append(job.id)
            yield job

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(overflow_and_dead_letters, "_least_urgent_jobs", counted)
        replies = queue.do(*[c.Put(1, 1, 0, 10_000, bytes(10), "mail")] * 500)
    assert {type(reply) for _, reply in replies} == {r.TubeFull}
    assert len(looked) <= 2 * 500 + COSTS.entry // COSTS.eviction
    assert queue.is_bounded()


def test_jobs_dropped_while_sessions_close_do_not_reduce_the_steps_of_commands():
    """The limit was reset without the steps that had been added to it (seed 8300654)."""
    costs = msgspec.structs.replace(COSTS, entry=200, commands=100, carryover=80)
    machine, model = StateMachine(costs), Model(msgspec.structs.asdict(costs))
    dying, full = (
        Policy(max_attempts=1, dead_letter="dead"),
        Policy(max_jobs=1, overflow="drop_oldest"),
    )
    jobs = [operations.NewJob(1, 0, 60_000, b"x")] * 8
    batches: list[list[c.Command]] = [
        [
            c.SetPolicies(1, [PolicyChange("mail", dying), PolicyChange("dead", full)]),
            c.PutMany(1, "dead", jobs[:1]),
        ],
        [
            c.PutMany(1, "mail", jobs),
            c.Watch(5, "mail"),
            c.Watch(6, "mail"),
            *[c.Reserve(5, 0)] * 4,
            *[c.Reserve(6, 0)] * 4,
        ],
        [c.CloseSession(5)],
        [c.CloseSession(6)],
    ]
    payloads: list[c.Payload | None] = [c.Features(4), c.OpenGateway(1, 1)]
    payloads += [c.Batch(1, 1, seq, commands) for seq, commands in enumerate(batches, 1)]
    for index, payload in enumerate([*payloads, *[None] * 20], 1):
        data = c.encode_payload(payload) if payload is not None else b""
        machine.apply(index, 1_000, data)
        model.apply_entry(1_000, data)
        assert machine.work_units == model.work_units, index
    assert machine.policies.died == 8


def test_a_restore_into_a_new_cluster_releases_all_jobs():
    """This counts no failed attempt, and works with a full dead letter tube."""
    queue = Policies(
        mail=Policy(max_attempts=1, dead_letter="dead"),
        dead=Policy(max_jobs=1, overflow="drop_oldest"),
    )
    queue.put("dead")
    id = queue.put()
    queue.take()
    machine = load(dump(queue.machine))
    machine.close_all_sessions()
    assert (machine.jobs[id].state, machine.attempts(machine.jobs[id])) == (JobState.READY, 0)


def test_a_large_put_drops_a_limited_number_of_small_jobs():
    queue = Policies(mail=Policy(max_bytes=2_000, overflow="drop_oldest"))
    for _ in range(2):
        queue.do(c.PutMany(1, "mail", [operations.NewJob(1, 0, 10_000, b"x")] * MAX_JOBS_PER_PUT))
    assert queue.put(body=bytes(1_500)) == 0
    assert queue.machine.tubes["mail"].bytes == 2_000
    assert queue.put(body=bytes(700)) > 0
    assert queue.machine.tubes["mail"].bytes == 2_000
    assert queue.machine.policies.dropped == 700
    assert queue.is_bounded()
