"""The admission, and the allowances for started work."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Quota, SetQuota
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.auth.harness import ROOT, only
from tests.packages.server.jobs.capacity.harness import (
    ANN,
    BOB,
    DELETED,
    FROM_TASK,
    HEADERS,
    HOUR_MS,
    LIMIT,
    PRODUCER,
    Tenants,
    value,
)
from tests.packages.server.jobs.harness import JOB

# -- one cost -------------------------------------------------------------------------------------


def test_successors_that_are_not_follow_ups_leave_the_allowance_to_running_tasks():
    queue = Tenants()
    queue.fill()
    job, put = queue.reserve(), o.Put("other", [JOB] * 10, is_follow_up=False)
    assert queue.perform(o.DeleteAndPut(job, [put])) == r.OutOfMemory("memory")
    assert type(queue.perform(o.DeleteAndPut(job, [o.Put("other", put.jobs)]))) is r.InsertedMany


def test_successors_with_headers_stop_at_the_allowance():
    queue = Tenants()
    step = [o.Put("other", [JOB], headers=HEADERS)]
    for _ in range(queue.fill()):
        if queue.perform(o.DeleteAndPut(queue.reserve(), step)) == r.OutOfMemory("memory"):
            break
    assert 1.15 * LIMIT < queue.machine.usage.stored_bytes <= 19 / 16 * LIMIT
    assert estimate_bytes(queue.machine) <= 1.5 * LIMIT
    assert queue.machine.space.is_exhausted
    # A step that takes no further space is still accepted.
    assert type(queue.perform(o.DeleteAndPut(queue.reserve(), [o.Put("other", [JOB])]))) is (
        r.InsertedMany
    )
    queue.perform(o.Clear("other", "ready"))
    assert not queue.machine.space.is_exhausted


@pytest.mark.parametrize(
    "options",
    [
        lambda number: {"headers": (("name", "x" * 200),)},
        lambda number: {"group": "g" * 200},
        lambda number: {"key": f"{number:200}"},
        lambda number: {"unique": o.Unique(f"{number:200}")},
        lambda number: {"unique": o.Unique("same"), "key": f"{number:200}"},
        lambda number: {"tube": f"{number:0200}"},
    ],
    ids=["headers", "group", "key", "unique key", "key of a duplicate", "new tube"],
)
def test_a_quota_counts_everything_that_a_put_stores(options):
    queue = Tenants()
    queue.change(SetQuota("ann", Quota(bytes_per_s=1_000)))
    replies = [queue.put(**options(number)) for number in range(50)]
    assert 20 <= replies.index(r.OverQuota()) <= 25


def test_a_result_over_the_quota_is_a_debt_that_delays_the_next_put():
    queue = Tenants()
    queue.put(session=BOB)
    queue.change(SetQuota("ann", Quota(bytes_per_s=1_000)))
    queue.put(session=BOB)
    assert queue.perform(o.Delete([queue.reserve()], bytes(4_000))) == DELETED
    assert queue.perform(o.Delete([queue.reserve()], bytes(4_000))) == DELETED
    assert type(queue.perform(value("task", bytes(1_000)))) is r.InsertedMany
    assert queue.put() == r.OverQuota()
    queue.later(4_100)
    assert type(queue.put()) is r.InsertedMany


def test_values_of_a_user_who_does_not_work_stop_at_the_quota():
    queue = Tenants()
    queue.change(SetQuota("web", Quota(bytes_per_s=1_000)))
    replies = [queue.perform(value("task", bytes(2_000)), PRODUCER) for _ in range(3)]
    assert replies.index(r.OverQuota()) == 2


@pytest.mark.parametrize("session", [ANN, PRODUCER], ids=["worker", "producer"])
def test_values_leave_the_quota_of_jobs_to_the_put_that_follows_them(session):
    queue = Tenants()
    for name in ("ann", "web"):
        queue.change(SetQuota(name, Quota(jobs_per_s=2)))
    for number in range(50):
        assert type(queue.perform(value(f"link {number}"), session)) is r.InsertedMany
    replies = [queue.put(session=session) for _ in range(11)]
    assert replies.index(r.OverQuota()) == 10


def test_occurrences_count_toward_the_quota_of_the_schedules_owner():
    queue = Tenants()
    queue.perform(o.SetSchedule("beat", o.Plan("mail", JOB, every_ms=100, headers=HEADERS)))
    queue.change(SetQuota("ann", Quota(bytes_per_s=2_000)))
    queue.restart()
    for due_ms in range(10):
        queue.entry(c.Tick("beat", 1, due_ms, due_ms + 1, True))
    schedule = queue.machine.schedules.by_name["beat"]
    assert (schedule.put, schedule.skipped) == (2, 7)


def test_occurrences_do_not_affect_an_owner_without_a_quota():
    queue = Tenants()
    queue.perform(o.SetSchedule("beat", o.Plan("mail", JOB, every_ms=100)))
    for due_ms in range(2):
        queue.entry(c.Tick("beat", 1, due_ms, due_ms + 1, True))
    assert (len(queue.machine.jobs), queue.machine.access.users["ann"].jobs_refilled_us) == (1, 0)


def test_a_request_that_can_never_fit_is_rejected_for_good():
    put = o.Put("mail", [JOB] * 100, headers=HEADERS)
    assert Tenants().perform(put) == r.JobTooBig()


# -- started work ---------------------------------------------------------------------------------


@pytest.mark.parametrize("is_disk_low", [False, True])
def test_only_started_work_passes_a_limit(is_disk_low):
    queue = Tenants()
    queue.put()
    queue.entry(c.DiskSpace(is_disk_low, is_disk_low * 20_000))
    queue.fill()
    queue.restart()
    rejection = r.OutOfMemory("disk" if is_disk_low else "memory")
    assert queue.put() == rejection
    assert queue.put(session=PRODUCER, is_follow_up=True) == rejection
    assert type(queue.put(is_follow_up=True)) is r.InsertedMany
    queue.reserve()
    assert type(only(queue.do(c.Put(ANN, 0, 0, 1_000, b"next", "mail")))) is r.Inserted
    assert queue.put(is_follow_up=False) == rejection
    assert 40 < queue.fill(ANN) < 140  # each job has a depth
    assert queue.machine.space.is_exhausted


def test_started_work_that_lacks_disk_space_is_not_told_that_memory_is_low():
    queue = Tenants()
    queue.fill()
    queue.entry(c.DiskSpace(True, 1_000))
    queue.fill(ANN, is_follow_up=True)
    assert queue.machine.is_memory_low
    assert queue.put(is_follow_up=True) == r.OutOfMemory("disk")


def test_new_tubes_and_runs_of_schedules_state_what_they_lack():
    queue = Tenants()
    queue.perform(o.SetSchedule("hourly", o.Plan("mail", JOB, every_ms=HOUR_MS)))
    queue.entry(c.DiskLimit(1 << 20, 0))
    queue.entry(c.DiskSpace(True, 1))
    assert queue.perform(o.Declare("new")) == r.OutOfMemory("disk")
    assert queue.perform(o.RunSchedule("hourly")) == r.OutOfMemory("disk")
    queue.entry(c.DiskSpace(False, 0))
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(max_jobs=1))]))
    queue.put()
    assert queue.perform(o.RunSchedule("hourly")) == r.TubeFull()


def test_a_queue_far_above_a_new_limit_has_the_whole_allowance():
    queue = Tenants(3 * LIMIT)
    queue.fill()
    queue.entry(c.MemoryLimit(LIMIT, 2))
    assert queue.fill(ANN, is_follow_up=True) == 3 * LIMIT // 16 // (350 + len(JOB.body))


def test_retries_do_not_use_up_the_allowance():
    queue = Tenants()
    for _ in range(queue.fill()):
        queue.perform(o.Fail([queue.reserve()], HOUR_MS))
    assert queue.machine.usage.queue_bytes > 1.25 * LIMIT
    assert type(queue.put(is_follow_up=True)) is r.InsertedMany


# -- the allowance of a tube --------------------------------------------------------------------


def limit_tube(backlog=0, **limits):
    queue = Tenants(limit=0)
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", None)]))
    if backlog:
        queue.perform(o.Put("mail", [JOB] * backlog))
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(**limits))]))
    return queue


@pytest.mark.parametrize(
    ("backlog", "max_jobs", "room"), [(0, 1, 1_001), (0, 8_000, 10_000), (3_000, 10, 1_000)]
)
@pytest.mark.parametrize("is_restored", [False, True])
def test_tasks_have_an_allowance_in_a_full_tube(backlog, max_jobs, room, is_restored):
    queue = limit_tube(backlog, max_jobs=max_jobs)
    if is_restored:
        queue.machine = load(dump(queue.machine), queue.machine.level)
    assert queue.perform(o.Put("mail", [JOB] * (room + 1), **FROM_TASK)) == r.TubeFull()
    assert queue.perform(o.Put("mail", [JOB] * room, **FROM_TASK)).count == room
    assert queue.put(**FROM_TASK) == r.TubeFull()


def test_allowance_of_a_tube_limits_its_bytes():
    queue = limit_tube(max_bytes=2**15)
    put = o.Put("mail", [o.NewJob(0, 0, 60_000, bytes(2**15))], **FROM_TASK)
    replies = [queue.perform(put) for _ in range(514)]
    assert replies.index(r.TubeFull()) == 513


@pytest.mark.parametrize(
    ("session", "options"),
    [
        (ANN, {"is_follow_up": True}),
        (ANN, {"is_follow_up": False, "may_overfill": True}),
        (PRODUCER, FROM_TASK),
    ],
)
def test_other_puts_have_no_allowance_in_a_full_tube(session, options):
    assert limit_tube(1, max_jobs=1).put(session=session, **options) == r.TubeFull()


def test_task_uses_the_allowance_only_if_no_job_can_be_evicted():
    queue = limit_tube(1, max_jobs=1, overflow="drop_oldest")
    queue.put(**FROM_TASK)
    assert queue.machine.tubes["mail"].jobs == 1
    queue.reserve()
    queue.put(**FROM_TASK)
    assert queue.machine.tubes["mail"].jobs == 2
