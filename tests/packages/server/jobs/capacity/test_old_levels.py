"""The exact limits below feature level 10, at which a node must decide like the released versions.

The random logs of `tests/releases/test_replay.py` rarely reach these boundaries.
"""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.capacity import eviction, sizes
from tests.packages.server.jobs.auth.harness import only
from tests.packages.server.jobs.capacity.harness import HOUR_MS, value
from tests.packages.server.jobs.harness import Queue

#: The memory of a job with a body of 50 bytes.
COST = sizes.JOB + 50


def put(queue, size_bytes=50, count=1, **options):
    jobs = [o.NewJob(0, 0, 60_000, bytes(size_bytes))] * count
    return type(only(queue.do(c.Perform(1, o.Put("mail", jobs, **options)))))


def reserve_child(queue):
    """Put a parent and a child whose result is retained. Return the id and token of the child."""
    queue.do(c.SetPolicies(1, [PolicyChange("mail", Policy(retain_ms=HOUR_MS))]))
    put(queue, open_ms=HOUR_MS)
    put(queue, parent=1)
    (job,) = only(queue.do(c.Perform(1, o.Reserve(["mail"])))).jobs
    return job.id, job.token


@pytest.fixture
def queue():
    """Return a queue at level 9 with one job."""
    queue = Queue(9)
    put(queue)
    return queue


def test_job_may_have_the_maximum_size(queue):
    queue.entry(c.Settings(50, 3_000))
    assert (put(queue, 51), put(queue, 50)) == (r.JobTooBig, r.InsertedMany)


def test_put_is_too_big_only_if_it_exceeds_the_whole_limit(queue):
    queue.entry(c.MemoryLimit(COST, 1))
    assert (put(queue, 51), put(queue, 50)) == (r.JobTooBig, r.OutOfMemory)


@pytest.mark.parametrize("entry", [c.MemoryLimit(4 * COST, 1), c.DiskSpace(True, COST)])
def test_started_work_may_use_its_whole_allowance(queue, entry):
    put(queue, count=4)
    queue.entry(entry)
    replies = [put(queue, size, is_follow_up=True) for size in (51, 50)]
    assert replies == [r.OutOfMemory, r.InsertedMany]


def test_started_work_may_overfill_a_tube_up_to_its_allowance(queue, monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.capacity.allowances.MIN_TUBE_ALLOWANCE", (1, 1))
    queue.do(c.SetPolicies(1, [PolicyChange("mail", Policy(max_jobs=1))]))
    replies = [put(queue, is_follow_up=True, may_overfill=True) for _ in range(2)]
    assert replies == [r.InsertedMany, r.TubeFull]


def test_memory_entry_of_level_8_is_ignored(queue):
    queue.entry(c.LowMemory(True))
    assert not queue.machine.is_memory_low


def test_pinned_value_needs_memory_unless_it_replaces_a_pinned_value(queue, monkeypatch):
    monkeypatch.setattr(eviction, "MAX_REMOVALS", 0)

    def store(key):
        return type(only(queue.do(c.Perform(1, value(key, is_pinned=True)))))

    store("pinned")
    queue.do(c.Perform(1, value("evictable")))
    queue.entry(c.MemoryLimit(1_000, 1))
    replies = list(map(store, ["new", "evictable", "pinned"]))
    assert replies == [r.OutOfMemory, r.OutOfMemory, r.InsertedMany]


@pytest.mark.parametrize("level", [8, 9])
def test_result_for_a_parent_needs_memory_from_level_9(level):
    queue = Queue(level)
    child = reserve_child(queue)
    queue.entry(c.MemoryLimit(2_000, 1))
    reply = only(queue.do(c.Perform(1, o.Delete([child], bytes(1_500)))))
    assert reply == (r.OutOfMemory() if level == 9 else r.UnchangedJobs([]))


@pytest.mark.parametrize(("entry", "later_ms"), [(None, HOUR_MS), (c.MemoryLimit(1, 1), 0)])
def test_entry_removes_a_limited_number_of_values(entry, later_ms, monkeypatch):
    monkeypatch.setattr(eviction, "MAX_REMOVALS", 2)
    queue = Queue(9)
    queue.do(*(c.Perform(1, value(f"task {number}")) for number in range(5)))
    queue.entry(entry, later_ms)
    assert len(queue.machine.jobs) == 3
    assert queue.machine.next_due_ms() <= queue.now


def test_entry_evicts_as_much_as_it_adds(monkeypatch):
    monkeypatch.setattr(eviction, "MAX_REMOVALS", 0)
    queue = Queue(9)
    queue.do(*(c.Perform(1, value(f"task {number}")) for number in range(5)))
    queue.entry(c.MemoryLimit(1, 1))
    queue.do(c.Perform(1, value("task 5")))
    assert list(queue.machine.jobs) == [2, 3, 4, 5, 6]


def test_results_of_a_deleted_parent_are_released_by_later_entries(monkeypatch):
    queue = Queue(9)
    child = reserve_child(queue)
    queue.do(c.Perform(1, o.Delete([child], b"result")))
    with monkeypatch.context() as patch:
        patch.setattr(eviction, "MAX_REMOVALS", 0)
        queue.do(c.Delete(1, 1))
    assert queue.machine.policies.finished.releasing
    assert queue.machine.next_due_ms() <= queue.now
    queue.later(0)
    assert not queue.machine.policies.finished.releasing
