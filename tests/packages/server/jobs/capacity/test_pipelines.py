"""Pipelines whose stages grow at a limit."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from tests.packages.server.jobs.auth.harness import ROOT, only
from tests.packages.server.jobs.capacity.harness import (
    ANN,
    BOB,
    LIMIT,
    Tenants,
    open_parent,
    read_children,
)
from tests.packages.server.jobs.harness import JOB

STAGES = ["first", "second", "third"]


@pytest.fixture(params=["memory", "disk"])
def resource(request):
    return request.param


def start():
    queue = Tenants()
    queue.do(c.SetPolicies(ROOT, [PolicyChange(tube, Policy()) for tube in STAGES]))
    return queue


def reach_limit(queue, resource):
    if resource == "disk":
        queue.entry(c.DiskSpace(True, 3 * LIMIT // 16))
    queue.fill(tube="other")


def reserve(queue, tube):
    return next(((job.id, job.token) for job in queue.perform(o.Reserve([tube])).jobs), None)


def step(queue, job, tube, jobs=2, **options):
    return queue.perform(o.DeleteAndPut(job, [o.Put(tube, [JOB] * jobs, **options)]))


def put_from_pool(queue, job, tube):
    """Put from another session than the one that has the job, as a Celery pool does."""
    return queue.perform(o.Put(tube, [JOB] * 2, is_follow_up=True, running_job=job[0]), BOB)


def put_like_beanstalkd(queue, job, tube):
    return only(queue.do(c.Put(ANN, 0, 0, 60_000, bytes(400), tube)))


def put_unique(queue, job, tube):
    unique = o.Unique(f"after {job[0]}", replaces=True)
    return queue.perform(o.Put(tube, [o.NewJob(0, 0, 60_000, bytes(400))], unique=unique))


def run_stage(queue, tube, put, next_tube=None):
    """Run the jobs of `tube`, until one has no room and goes to the back."""
    while job := reserve(queue, tube):
        if next_tube and type(put(queue, job, next_tube)) is r.OutOfMemory:
            queue.perform(o.Release([job], pri=queue.machine.jobs[job[0]].pri + 1))
            return
        queue.perform(o.Delete([job]))


@pytest.mark.extended
@pytest.mark.parametrize("put", [step, put_from_pool, put_like_beanstalkd, put_unique])
def test_growing_pipeline_drains_after_its_first_stage_has_used_the_allowance(resource, put):
    queue = start()
    queue.perform(o.Put("first", [JOB] * 100))
    reach_limit(queue, resource)
    run_stage(queue, "first", put, "second")
    assert queue.machine.space.is_exhausted
    queue.restart()
    for _ in range(150):
        run_stage(queue, "second", put, "third")
        run_stage(queue, "third", put)
        run_stage(queue, "first", put, "second")
    assert [queue.machine.tubes[tube].jobs for tube in STAGES] == [0, 0, 0]
    assert not queue.machine.workflows.depths


def test_tasks_that_multiply_forever_stop_at_the_greatest_depth():
    queue = start()
    queue.put("first")
    reach_limit(queue, "memory")
    for _ in range(1_000):
        job = reserve(queue, "first")
        if type(step(queue, job, "first")) is r.OutOfMemory:
            queue.perform(o.Release([job], pri=queue.machine.jobs[job[0]].pri + 1))
    assert max(queue.machine.workflows.depths.values()) == 8
    assert 1.24 * LIMIT < queue.machine.usage.stored_bytes <= 20 / 16 * LIMIT
    assert estimate_bytes(queue.machine) <= 1.5 * LIMIT


def test_only_growth_at_a_limit_increases_the_depth():
    queue = start()
    depths = queue.machine.workflows.depths
    queue.put("first")
    step(queue, reserve(queue, "first"), "second")
    assert not depths
    reach_limit(queue, "memory")
    step(queue, reserve(queue, "second"), "second", jobs=1)
    assert not depths
    step(queue, reserve(queue, "second"), "third")
    assert depths[step(queue, reserve(queue, "third"), "second", jobs=1).first] == 1
    assert depths[step(queue, reserve(queue, "third"), "second").first] == 2


def test_children_continue_in_steps_without_any_room(resource):
    queue = start()
    parent = open_parent(queue)
    queue.perform(o.Put("first", [JOB] * 10, parent=parent))
    reach_limit(queue, resource)
    queue.fill(ANN, tube="third", is_follow_up=True)
    stored_bytes = queue.machine.usage.stored_bytes
    for _ in range(100):
        reply = step(queue, reserve(queue, "first"), "first", jobs=1, parent=parent)
        assert type(reply) is r.InsertedMany
    assert queue.machine.usage.stored_bytes == stored_bytes
    queue.restart()
    counts = queue.machine.workflows.describe_children(parent)
    assert (counts.total, counts.done, counts.pending) == (110, 100, 10)
    queue.perform(o.CloseParents([parent]))
    run_stage(queue, "first", None)
    queue.later(1)
    assert reserve(queue, "albums")[0] == parent


def test_parent_keeps_the_result_of_a_child_that_has_a_successor(resource):
    queue = start()
    parent = open_parent(queue)
    queue.put(parent=parent)
    reach_limit(queue, resource)
    queue.perform(o.DeleteAndPut(queue.reserve(), [o.Put("mail", [JOB], parent=parent)], b"half"))
    assert [child.result for child in read_children(queue, parent).results] == [b"half"]
