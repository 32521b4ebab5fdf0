"""The admission, the allowance for started work, and kept data."""

from __future__ import annotations

import tracemalloc
from itertools import count

import pytest

from raftd.jobs.capacity import framework_results, kept_data_eviction
from raftd.jobs.capacity.memory_estimate import estimate_bytes
from raftd.jobs.policies.unique_keys import read_unique_job
from raftd.jobs.snapshot.read import load
from raftd.jobs.snapshot.write import dump
from raftd.jobs.state import ignore_job_event
from raftd.jobs.tracking import outcomes
from raftd.node.gateway.job_waits import find_outcome
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.policy import Policy, PolicyChange
from raftd.schema.tube_purposes import VALUE_DELAY_S
from raftd.schema.users import Login, Quota, Right, SetQuota
from raftd.server.native.workflows import find_child_results
from tests.jobs.auth.harness import ROOT, Secured, only
from tests.jobs.harness import JOB, Queue

LIMIT = 200_000
HOUR_MS = 3_600_000
HEADERS = (("padding", "x" * 4_000),)
ANN, BOB, PRODUCER = 1, 2, 3
DELETED = r.UnchangedJobs([])
RESULTS = "results;celery"
FROM_TASK = {"is_follow_up": True, "may_overfill": True}


def value(key, body=b"v", ttl_ms=HOUR_MS, tube=RESULTS, **options):
    job = o.NewJob(0, VALUE_DELAY_S * 1_000, 60_000, body)
    return o.Put(tube, [job], unique=o.Unique(key, replaces=True), ttl_ms=ttl_ms, **options)


class Tenants(Secured):
    """Two users who put and work, and one who only puts. The tube `mail` retains results."""

    def __init__(self, limit=LIMIT):
        super().__init__()
        rights = [(right, "*") for right in (Right.PUT, Right.WORK, Right.MANAGE)]
        self.as_user(ANN, self.user("ann", *rights))
        self.as_user(BOB, self.user("bob", *rights))
        self.as_user(PRODUCER, self.user("web", (Right.PUT, "*")))
        self.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(retain_ms=HOUR_MS))]))
        self.entry(c.MemoryLimit(limit, 1))

    def perform(self, operation, session=ANN):
        return only(self.do(c.Perform(session, operation)))

    def put(self, tube="mail", session=ANN, **options):
        return self.perform(o.Put(tube, [JOB], **options), session)

    def fill(self, session=PRODUCER, **options):
        """Put jobs until one is rejected, and return their number."""
        for number in range(10_000):
            if (reply := self.put(session=session, **options)) == r.OutOfMemory():
                return number
            assert type(reply) is r.InsertedMany
        pytest.fail("no put was rejected")

    def reserve(self, session=ANN):
        (job,) = self.perform(o.Reserve(["mail"]), session).jobs
        return job.id, job.token

    def finish(self, result, session=ANN, **options):
        """Put a job, and delete it with a result. Return its id."""
        id = self.put(session=session, **options).first
        assert self.perform(o.Delete([self.reserve(session)], result), session) == DELETED
        return id

    def result(self, id):
        found = self.machine.policies.finished.find(id, self.now)
        return found and found.result

    def read(self, key, tube=RESULTS):
        job = read_unique_job(self.machine, tube, key, self.now)
        return job and job.body

    def restart(self):
        before = self.machine.digest(), self.machine.usage, self.machine.next_due_ms()
        self.machine = load(dump(self.machine))
        assert (self.machine.digest(), self.machine.usage, self.machine.next_due_ms()) == before


# -- one cost -------------------------------------------------------------------------------------


def test_successors_that_are_not_follow_ups_leave_the_allowance_to_running_tasks():
    queue = Tenants()
    queue.fill()
    job, put = queue.reserve(), o.Put("other", [JOB] * 10, is_follow_up=False)
    assert queue.perform(o.DeleteAndPut(job, [put])) == r.OutOfMemory()
    assert type(queue.perform(o.DeleteAndPut(job, [o.Put("other", put.jobs)]))) is r.InsertedMany


def test_successors_with_headers_stop_at_the_allowance():
    queue = Tenants()
    step = [o.Put("other", [JOB], headers=HEADERS)]
    for _ in range(queue.fill()):
        if queue.perform(o.DeleteAndPut(queue.reserve(), step)) == r.OutOfMemory():
            break
    assert 1.2 * LIMIT < queue.machine.usage.stored_bytes <= 1.25 * LIMIT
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


def test_a_result_over_the_quota_leaves_its_job_reserved():
    queue = Tenants()
    queue.put(session=BOB)
    queue.change(SetQuota("ann", Quota(bytes_per_s=1_000)))
    queue.put(session=BOB)
    assert queue.perform(o.Delete([queue.reserve()], bytes(4_000))) == DELETED
    delete = o.Delete([queue.reserve()], bytes(4_000))
    assert queue.perform(delete) == r.OverQuota()
    queue.later(3_000)
    assert queue.perform(delete) == DELETED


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
    assert queue.put() == r.OutOfMemory()
    assert queue.put(session=PRODUCER, is_follow_up=True) == r.OutOfMemory()
    assert type(queue.put(is_follow_up=True)) is r.InsertedMany
    queue.reserve()
    assert type(only(queue.do(c.Put(ANN, 0, 0, 1_000, b"next", "mail")))) is r.Inserted
    assert queue.put(is_follow_up=False) == r.OutOfMemory()
    assert 50 < queue.fill(ANN) < 170
    assert queue.machine.space.is_exhausted


def test_a_queue_far_above_a_new_limit_has_the_whole_allowance():
    queue = Tenants(3 * LIMIT)
    queue.fill()
    queue.entry(c.MemoryLimit(LIMIT, 2))
    assert queue.fill(ANN, is_follow_up=True) == LIMIT // 4 // (350 + len(JOB.body))


def test_retries_do_not_use_up_the_allowance():
    queue = Tenants()
    for _ in range(queue.fill()):
        queue.perform(o.Fail([queue.reserve()], HOUR_MS))
    assert queue.machine.usage.queue_bytes > 1.25 * LIMIT
    assert type(queue.put(is_follow_up=True)) is r.InsertedMany


# -- kept data ------------------------------------------------------------------------------------


def test_kept_data_is_evicted_before_a_put_is_rejected():
    queue = Tenants()
    for number in range(300):
        queue.finish(bytes(1_000), key=f"key {number}")
        assert type(queue.perform(value(f"task {number}"))) is r.InsertedMany
    assert LIMIT * 0.45 < queue.machine.kept.size_bytes <= LIMIT / 2
    assert all(queue.machine.kept.evicted.values())
    assert queue.fill() >= Tenants().fill() - 3  # the tube of the values remains
    assert LIMIT * 0.1 < queue.machine.kept.size_bytes <= LIMIT / 8
    queue.restart()
    assert (queue.read("task 0"), queue.read("task 299")) == (None, b"v")
    assert framework_results.was_evicted(queue.machine, RESULTS, "task 0")
    assert not framework_results.was_evicted(queue.machine, RESULTS, "task 300")


def test_the_user_who_holds_most_loses_their_oldest_data():
    queue = Tenants()
    kept = queue.finish(b"total: 42", BOB, key="invoice")
    queue.perform(value("bob"), BOB)
    ids = [queue.finish(bytes(4_000), key=f"key {number}") for number in range(100)]
    assert (queue.result(kept), queue.read("bob")) == (b"total: 42", b"v")
    assert queue.put(session=BOB, key="invoice") == r.InsertedMany(kept, 1, True)
    remaining = [id for id in ids if queue.result(id)]
    assert remaining == ids[-len(remaining) :] != ids
    waited = find_outcome(queue.machine, ids[0], queue.now, ["mail"])
    assert (waited.outcome, waited.result) == ("done", None)
    assert waited.error.startswith("the result is gone")


@pytest.mark.parametrize("has_ended", [False, True])
def test_key_is_not_evicted_while_the_tube_that_it_names_exists(has_ended):
    queue, tube = Tenants(), "results;chord"
    member = queue.perform(value("member", tube=tube, is_pinned=True)).first
    first = queue.finish(b"", key=f"{tube}/callback")
    if has_ended:
        queue.perform(o.Delete([(member, 0)]))
    for number in range(300):
        queue.finish(bytes(1_000), key=f"key {number}")
        queue.later(1)
    queue.restart()
    assert (queue.put(key=f"{tube}/callback") == r.InsertedMany(first, 1, True)) != has_ended


def test_keys_that_name_a_tube_stay_within_the_share_of_kept_data():
    queue = Tenants()
    queue.perform(value("member", tube="results;chord", is_pinned=True))
    for number in range(300):
        queue.finish(b"", key=f"results;chord/{number}")
        queue.later(1)
    assert LIMIT * 0.45 < queue.machine.kept.size_bytes <= LIMIT / 2


def test_one_user_does_not_evict_the_outcomes_of_another(monkeypatch):
    monkeypatch.setattr(outcomes, "MIN_ENDINGS", 20)
    queue = Tenants()
    kept = queue.finish(b"", BOB)
    first, *_ = (queue.finish(b"") for _ in range(300))
    assert queue.machine.tracking.endings.find(first) is None
    assert queue.machine.tracking.endings.find(kept) == ("mail", "done")


def test_replaced_value_has_an_event_that_ends_the_waits_for_its_id():
    queue, ids = Tenants(), []
    old = queue.perform(value("key")).first
    queue.machine.on_job_event = lambda kind, job, session: ids.append(job.id)
    new = queue.perform(value("key", b"new")).first
    assert ids == [old, new] != [new, new]


def test_values_have_one_owner_until_the_cluster_has_users():
    queue = Queue()
    queue.do(c.LogIn(1, Login("node", "node 1")), c.Perform(1, value("key")))
    assert framework_results.find(queue.machine, RESULTS, "key", queue.now).owner == ""


def test_the_number_of_keys_depends_on_the_limit(monkeypatch):
    monkeypatch.setattr("raftd.jobs.containers.idempotency_keys.MAX_OLD_KEYS", 10)
    queue = Tenants()
    first, *_ = (queue.finish(b"", key=f"key {number}") for number in range(50))
    assert queue.put(key="key 0") == r.InsertedMany(first, 1, True)


def test_expired_data_is_removed_before_any_is_evicted():
    queue = Tenants()
    queue.perform(value("old"))
    for number in range(500):
        queue.perform(value(f"task {number}", ttl_ms=100))
        queue.later(1)
    assert queue.read("old") == b"v"
    assert not any(queue.machine.kept.evicted.values())
    assert queue.machine.next_due_ms() == queue.now + 1


def test_an_entry_removes_a_bounded_number_of_items():
    queue = Tenants(1 << 30)
    queue.do(*(c.Perform(ANN, value(f"task {number}")) for number in range(1_500)))
    queue.entry(c.MemoryLimit(LIMIT, 1))
    assert len(queue.machine.jobs) == 1_500 - kept_data_eviction.MAX_REMOVALS
    queue.restart()
    while queue.machine.next_due_ms() == queue.now:
        queue.later(0)
    assert queue.machine.kept.size_bytes <= LIMIT / 2


def test_the_tubes_of_values_stop_at_the_allowance():
    queue = Tenants()
    queue.fill()
    queue.fill(ANN, is_follow_up=True)
    assert queue.perform(value("task", tube="results;other")) == r.OutOfMemory()


def test_large_values_are_evicted_while_disk_space_is_low():
    queue = Tenants()
    for number in range(10):
        queue.perform(value(f"task {number}", bytes(40_000)))
    assert len(queue.machine.jobs) == 10
    queue.entry(c.DiskSpace(True, 10_000))
    assert len(queue.machine.jobs) == 2


@pytest.mark.parametrize(
    "put",
    [value("size", is_pinned=True), value("value chord-unlock-7 size", b"3")],
    ids=["pinned", "released worker"],
)
def test_the_state_of_a_chord_is_never_evicted(put):
    queue = Tenants()
    queue.fill()
    assert type(queue.perform(put)) is r.InsertedMany
    for number in range(300):
        queue.perform(value(f"task {number}"))
    assert queue.read(put.unique.key) == put.jobs[0].body


def test_results_of_children_are_kept_until_their_parent_is_deleted():
    queue = Tenants()
    parent = queue.put("albums", open_ms=10 * HOUR_MS).first
    children = [queue.finish(b"small", parent=parent) for _ in range(3)]
    for _ in range(100):
        queue.finish(bytes(4_000))
    queue.later(2 * HOUR_MS)
    queue.restart()
    found = find_child_results(queue.machine, parent, 0, queue.now, ["albums", "mail"])
    assert [result.id for result in found.results] == children
    queue.perform(o.Delete([(parent, 0)]))
    finished = queue.machine.policies.finished
    assert (len(finished.jobs), finished.pinned_bytes, queue.machine.kept.size_bytes) == (0, 0, 0)


def test_values_of_level_8_are_found_and_become_evictable():
    queue = Queue(level=8)
    queue.do(*(c.Perform(1, value(f"task {number}")) for number in range(600)))
    queue.do(c.Perform(1, value("value chord-unlock-7 size", b"3", ttl_ms=0)))
    queue.entry(c.Features(9))
    queue.machine = load(dump(queue.machine))
    assert all(read_unique_job(queue.machine, RESULTS, f"task {n}", queue.now) for n in range(600))
    queue.later(0)
    assert not queue.machine.policies.policy_records
    queue.entry(c.MemoryLimit(LIMIT, 1))
    assert not queue.machine.is_memory_low
    assert read_unique_job(queue.machine, RESULTS, "task 599", queue.now)
    queue.later(HOUR_MS)
    assert [job.body for job in queue.machine.jobs.values()] == [b"3"]


def test_a_celery_result_of_160_bytes_takes_at_most_700_bytes():
    queue, numbers, total = Queue(), count(), 4_000
    queue.machine.on_job_event = ignore_job_event
    before_bytes = estimate_bytes(queue.machine)
    tracemalloc.start()
    for _ in range(total):
        queue.machine.last_id += 1  # the task
        key = f"value celery-task-meta-{next(numbers):036}"
        queue.do(c.Perform(1, value(key, bytes(160))), later=1)
    used_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used_bytes <= 700 * total
    # The estimate also covers the larger job table of a state that was loaded from a snapshot.
    assert used_bytes <= estimate_bytes(queue.machine) - before_bytes <= 750 * total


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
