"""The invariant that a pipeline drains at a limit although each of its stages grows (I53).

The worker always prefers the earliest stage that has room, which is the worst order.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.machine import StateMachine

_STAGES = ("first stage", "second stage", "third stage")
#: The allowance, whose share for one depth holds the jobs of one task.
_ALLOWANCE_BYTES = 36_000
#: The number of jobs in the first stage, and the number that each task puts.
_BACKLOG, _FAN_OUT = 70, 2
_JOB = o.NewJob(1, 0, 60_000, bytes(200))


def check_pipelines(original: StateMachine, seed: int) -> None:
    """Check growing stages, and the steps of a child. `seed` selects the limit and the puts."""
    is_disk_low, is_atomic = seed % 2 == 1, seed % 4 < 2
    _check_growing_stages(Application(original), is_disk_low, is_atomic)
    _check_steps_of_child(Application(original), is_disk_low)


def _reach_limit(application: Application, is_disk_low: bool) -> None:
    """Declare the stages, and leave only the allowance to running tasks."""
    application.perform(o.SetPolicies([PolicyChange(tube, Policy()) for tube in _STAGES]))
    if is_disk_low:
        application.apply(c.DiskSpace(True, _ALLOWANCE_BYTES))
        return
    application.apply(c.MemoryLimit(_ALLOWANCE_BYTES * 16 // 3, 1))
    for jobs in (32, 1):
        application.fill(jobs=jobs, is_follow_up=False)
    # The end of other work must not make room for the pipeline.
    while application.machine.usage.stored_bytes < application.machine.space.memory_base_bytes:
        application.put("first", is_follow_up=True)


def _run_task(application: Application, stage: int, is_atomic: bool) -> bool:
    """Run the next job of a stage. Return False if there is none, or if it has no room."""
    if not (jobs := application.perform(o.Reserve([_STAGES[stage]])).jobs):
        return False
    key = jobs[0].id, jobs[0].token
    puts = [o.Put(tube, [_JOB] * _FAN_OUT) for tube in _STAGES[stage + 1 : stage + 2]]
    if puts and is_atomic:
        has_room = type(application.perform(o.DeleteAndPut(key, puts))) is r.InsertedMany
    else:
        follow_ups = (replace(put, is_follow_up=True, running_job=key[0]) for put in puts)
        has_room = all(type(application.perform(put)) is r.InsertedMany for put in follow_ups)
        if has_room:
            application.perform(o.Delete([key]))
    if not has_room:
        # The jobs of a stage can differ in their depths, so the others must have their turn.
        application.perform(o.Release([key], pri=jobs[0].pri + 1))
    return has_room


def _count_runs(run: Callable[[], bool]) -> int:
    return sum(iter(run, False))


def _check_growing_stages(application: Application, is_disk_low: bool, is_atomic: bool) -> None:
    application.put(_STAGES[0], jobs=_BACKLOG)
    _reach_limit(application, is_disk_low)
    tasks = [partial(_run_task, application, stage, is_atomic) for stage in range(len(_STAGES))]
    while sum(map(_count_runs, tasks)):
        pass
    left = [application.machine.tubes[tube].jobs for tube in _STAGES]
    require(not any(left), "I53", f"a growing pipeline has stalled with {left} jobs")


def _check_steps_of_child(application: Application, is_disk_low: bool) -> None:
    """Check that a child can continue in steps of the same size without any room."""
    machine, tube = application.machine, _STAGES[0]
    application.put("parents", open_ms=60_000)
    id = machine.last_id
    application.put(tube, parent=id)
    _reach_limit(application, is_disk_low)
    for jobs in (8, 1):
        application.fill(jobs=jobs, is_follow_up=True)
    for _ in range(10):
        (job,) = application.perform(o.Reserve([tube])).jobs
        stored_bytes = machine.usage.stored_bytes
        application.perform(o.DeleteAndPut((job.id, job.token), [o.Put(tube, [_JOB], parent=id)]))
        is_done = job.id not in machine.jobs and machine.usage.stored_bytes <= stored_bytes
        require(is_done, "I53", "the step of a child needs room although it does not grow")
    counts = machine.workflows.parents[id].describe()
    require((counts.total, counts.pending) == (11, 1), "I49", f"a parent has {counts}")
