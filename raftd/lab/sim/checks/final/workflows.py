"""The invariants that workflows clean up (I85), drain (I86), and stay undone once handled (I89)."""

from msgspec.structs import replace

from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs.machine import StateMachine

_TUBE = "workflows"
_CHILD = o.Put(_TUBE, [o.NewJob(1, 0, 60_000, b"child")])
#: A workflow grows by a 32nd of this limit at most, which is the room of the first favored job.
_LIMIT_BYTES = 200_000
_VALUE = bytes(1_000)
_STEPS, _BACKLOG = 3, 20
#: The number of steps that start together, so that their values exceed the allowance.
_CONCURRENCY = 20
#: The time for which a workflow sleeps between its steps.
_SLEEP_MS = 600_000


def check_workflows(original: StateMachine, seed: int) -> None:
    """Check one of the invariants, which `seed` selects."""
    if seed % 3:
        _check_cleanup(Application(original), is_running=seed % 3 == 1)
        _check_other_ends(application := Application(original), is_dead=seed % 3 == 1)
        _check_handled_child(application)
    else:
        _check_growth(Application(original))


def _reserve(application: Application, count: int) -> list[r.Job]:
    jobs: list[r.Job] = application.perform(o.Reserve([_TUBE], count)).jobs
    return jobs


def _check_cleanup(application: Application, is_running: bool) -> None:
    machine = application.machine
    application.put(_TUBE, unique=o.Unique("run"))
    (job,) = _reserve(application, 1)
    key = job.id, job.token
    child = application.perform(o.Checkpoint(key, "child:old", child=_CHILD)).child
    if not is_running:
        application.perform(o.Release([key], ENDLESS_PAUSE_MS, until=o.Wakeup("signal:a", 1)))
    application.perform(o.CancelJobs([job.id]))
    require((_TUBE, "run") not in machine.policies.unique, "I85", "a cancelled job has its key")
    application.perform(o.DeadLetter([key]))
    for _ in range(2):  # the first worker stops before it has begun
        application.wait(1)
        jobs = _reserve(application, 2)
        found = [(each.id, each.needs_cleanup, each.failures) for each in jobs]
        require(found == [(job.id, True, 0)], "I85", f"{found} run after job {job.id} is cancelled")
        application.perform(o.Release([(job.id, jobs[0].token)], is_unfinished=True))
    key = job.id, _reserve(application, 1)[0].token
    new = application.perform(o.Checkpoint(key, "child:new", child=_CHILD)).child
    application.perform(o.CancelJobs([job.id]))
    application.perform(o.Delete([key], b"result"))
    application.wait(1)
    endings = [machine.tracking.endings.find(id) for id in (job.id, child, new)]
    cancelled = _TUBE, "cancelled"
    require(endings == [cancelled, cancelled, None], "I85", f"a cleanup has left {endings}")


def _check_other_ends(application: Application, is_dead: bool) -> None:
    """Check that no expiry, replacement or death spares a job its cleanup, or loses a put."""
    application.put(_TUBE, unique=o.Unique("run"))
    application.perform(o.CancelJobs([(first := _reserve(application, 1)[0]).id]))
    application.put(_TUBE, unique=o.Unique("run"), ttl_ms=1_000)
    application.perform(o.Release([(first.id, first.token)]))
    application.wait(1)
    jobs = _reserve(application, 1)
    require(bool(jobs), "I30", "a put with the key of a cancelled job is lost")
    key = id, _ = jobs[0].id, jobs[0].token
    application.perform(o.Checkpoint(key, "step:a", _VALUE))
    if is_dead:
        application.perform(o.DeadLetter([key]))
        application.perform(o.CancelJobs([id]))
    else:
        application.perform(o.Release([key], ENDLESS_PAUSE_MS, until=o.Wakeup("signal:a", 1)))
        application.wait(2_000)
        application.put(_TUBE, ENDLESS_PAUSE_MS, unique=o.Unique("run", replaces=True))
    jobs = _reserve(application, 2)
    found = [(each.id, each.needs_cleanup) for each in jobs]
    require(found == [(id, True)], "I85", f"{found} run instead of the cleanup of job {id}")
    application.perform(o.Delete([(id, jobs[0].token)]))


def _check_handled_child(application: Application) -> None:
    application.put(_TUBE)
    (parent,) = _reserve(application, 1)
    application.perform(o.Checkpoint(key := (parent.id, parent.token), "child:a", child=_CHILD))
    (child,) = _reserve(application, 1)
    application.perform(o.DeadLetter([(child.id, child.token)]))
    application.perform(o.Checkpoint(key, "failure:a", b"{}"))
    application.perform(o.Delete([key]))
    reply = application.perform(o.Replay(o.Selection(_TUBE), "move"))
    require((reply.done, reply.skipped) == (0, 1), "I89", f"a handled child has got {reply}")


def _check_growth(application: Application) -> None:
    """Check that a backlog finishes, although it needs far more memory than it has room for."""
    machine = application.machine
    application.put(_TUBE, jobs=_BACKLOG)
    application.put("waiting")
    waiting = application.perform(o.Reserve(["waiting"])).jobs[0]
    application.apply(c.MemoryLimit(_LIMIT_BYTES, 1))
    # Other journals fill most of the memory, and never end.
    while machine.usage.stored_bytes < machine.space.memory_base_bytes - 16 * len(_VALUE):
        name = f"step:{machine.applied_index}"
        application.perform(o.Checkpoint((waiting.id, waiting.token), name, bytes(8_000)))
    running: list[r.Job] = []
    idle_rounds = 0
    while _TUBE in machine.tubes and machine.tubes[_TUBE].jobs:
        before = machine.workflows.journals.size_bytes, machine.jobs.count
        while True:
            jobs = running + _reserve(application, _CONCURRENCY - len(running))
            running = [job for job in jobs if not _advance(application, job)]
            if len(running) in (len(jobs), _CONCURRENCY):
                break
        is_idle = before == (machine.workflows.journals.size_bytes, machine.jobs.count)
        idle_rounds = idle_rounds + 1 if is_idle else 0
        require(idle_rounds < 3, "I86", f"workflows have stalled with {machine.usage}")
        application.wait(_SLEEP_MS)


def _advance(application: Application, job: r.Job) -> bool:
    """Run the next step of a workflow. Return False if the worker waits for room to store it.

    Every fourth workflow ends by waiting for a child, which has one step.
    """
    key, count = (job.id, job.token), job.checkpoints
    has_child = not job.parent and job.id % 4 == 0
    if count == (1 if job.parent else _STEPS + has_child):
        until = o.Wakeup("result:a", count, children=True)
        is_done = job.children is None or not job.children.pending
        application.perform(
            o.Delete([key]) if is_done else o.Release([key], ENDLESS_PAUSE_MS, until=until)
        )
        return True
    if count is None or job.must_pause:
        application.perform(o.Fail([key], lacks_room=True))
        return True
    step = o.Checkpoint(key, f"step:{count}", _VALUE)
    if count == _STEPS:
        step = replace(step, name="child:a", body=b"", child=_CHILD)
    if type(application.perform(step)) is not r.Checkpointed:
        return False
    application.perform(o.Release([key], _SLEEP_MS, until=o.Wakeup("signal:a", count + 1)))
    return True
