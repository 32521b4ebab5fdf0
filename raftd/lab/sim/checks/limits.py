"""The invariants of the limits: the state stays within its allowances, and the queue drains.

Neither check uses the model, which shares the costs of the state machine.
"""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from raftd.jobs.capacity import sizes
from raftd.jobs.machine import StateMachine
from raftd.jobs.model.job import Value
from raftd.jobs.snapshot.read import load
from raftd.jobs.snapshot.write import dump
from raftd.lab.sim.checks.records import require
from raftd.limits import MAX_GROUP_LENGTH
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.levels import VERSION_0_4_LEVEL
from raftd.schema.policy import Policy, PolicyChange
from raftd.schema.tube_purposes import VALUE_DELAY_S
from raftd.schema.users import Login

#: The room that the backlog of `check_drains` receives, and the node of its gateway.
_BACKLOG_BYTES = 40_000
_NODE = 9_999
_BODY = bytes(200)
_FROM_TASK: dict[str, Any] = {"is_follow_up": True, "may_overfill": True}
#: The number of jobs that a small tube accepts beyond its limit (docs/queues.md: Limits).
_TUBE_ALLOWANCE = 1_000


def check_memory(machine: StateMachine, stored_before_bytes: int, data: bytes) -> None:
    """Check the state after the entry `data` against the limit and its allowances (I52)."""
    space, limit_bytes = machine.space, machine.space.limit_bytes
    if machine.level < VERSION_0_4_LEVEL or not limit_bytes:
        return
    kept_bytes, usage = machine.kept.size_bytes, machine.usage
    fits = kept_bytes <= limit_bytes // 8 or usage.queue_bytes + kept_bytes <= limit_bytes
    require(
        (fits and kept_bytes <= limit_bytes // 2) or machine.next_due_ms() == machine.now_ms,
        "I52",
        f"kept data uses {kept_bytes} bytes beside a queue of {usage.queue_bytes} bytes",
    )
    # No request can be rejected for the tubes of sessions, or the tube and group of a dead letter.
    connections = sum(len(gateway.sessions) for gateway in machine.gateways.values())
    dead_bytes = sizes.TUBE + sizes.GROUP + sizes.TUBE_GROUPS + MAX_GROUP_LENGTH
    exempt_bytes = (machine.watches + connections) * sizes.TUBE + machine.policies.dead * dead_bytes
    # Nor can the empty result of a child, which is slightly larger than the child.
    exempt_bytes += machine.workflows.child_count * (sizes.PINNED_RESULT - sizes.JOB)
    max_bytes = space.memory_base_bytes + limit_bytes // 4 + limit_bytes // 16 + exempt_bytes
    if usage.stored_bytes > max(max_bytes, stored_before_bytes):
        commands = getattr(c.decode_payload(data), "commands", ())
        require(
            any(type(command) is c.PutBack for command in commands),
            "I52",
            f"the queue has grown to {usage.stored_bytes} bytes under a limit of {limit_bytes}",
        )


class _Application:
    """A producer and a worker on a copy of the state. Each request is an entry."""

    def __init__(self, original: StateMachine) -> None:
        self.machine = machine = load(dump(original), original.level)
        self._sequence = count(1)
        for gateway in list(machine.gateways.values()):
            self.apply(c.CloseGateway(gateway.node, gateway.incarnation))
        self.apply(c.OpenGateway(_NODE, 1))
        self.send(c.LogIn(1, Login("node", "drain")))

    def apply(self, payload: c.Payload | None) -> list[Any]:
        machine, data = self.machine, b"" if payload is None else c.encode_payload(payload)
        stored_bytes = machine.usage.stored_bytes
        effects = machine.apply(machine.applied_index + 1, machine.now_ms + 1, data)
        check_memory(machine, stored_bytes, data)
        return [reply for node, _, reply in effects.replies if node == _NODE]

    def send(self, command: c.Command) -> Any:
        return self.apply(c.Batch(_NODE, 1, next(self._sequence), [command]))[-1]

    def perform(self, operation: o.ConnectionOperation) -> Any:
        return self.send(c.Perform(1, operation))

    def put(self, tube: str, delay_ms: int = 0, jobs: int = 1, **options: Any) -> bool:
        put = o.Put(tube, [o.NewJob(1, delay_ms, 60_000, _BODY)] * jobs, **options)
        return type(self.perform(put)) is r.InsertedMany

    def fill(self, **options: Any) -> int:
        """Put first steps until one is rejected, and return their number."""
        keys = (f"drain {number}" for number in count(self.machine.last_id))
        return sum(1 for _ in iter(lambda: self.put("first", key=next(keys), **options), False))

    def run_next(self, tube: str) -> bool:
        """Run a task as Celery does, and return whether there was one."""
        jobs = self.perform(o.Reserve([tube])).jobs
        for job in jobs:
            name = f"task {job.id}"
            is_sent = tube == "second" or self.put("second", key=name, **_FROM_TASK)
            unique = o.Unique(name, replaces=True)
            is_stored = self.put("results;drain", VALUE_DELAY_S * 1_000, unique=unique)
            is_done = self.perform(o.Delete([(job.id, job.token)], _BODY)) == r.UnchangedJobs([])
            require(is_sent and is_stored and is_done, "I53", f"a task of {tube} cannot finish")
        return bool(jobs)


def check_drains(original: StateMachine, is_disk_low: bool) -> None:
    """Check that two-step tasks with results drain from a full queue (I53).

    The backlog replaces the jobs of the simulation, whose tubes, users and kept data remain.
    """
    if original.level < VERSION_0_4_LEVEL:
        return
    application = _Application(original)
    machine = application.machine
    application.apply(c.Settings(len(_BODY), 1))
    application.apply(c.DiskSpace(False))
    application.apply(c.MemoryLimit(0, 0))
    for job in list(machine.jobs.values()):
        if type(job) is not Value:
            application.perform(o.CancelJobs([job.id]))
    _check_full_tube_drains(application)
    policies = [PolicyChange(tube, Policy(retain_ms=60_000)) for tube in ("first", "second")]
    application.perform(o.SetPolicies(policies))
    # The backlog must be large enough for the queue to fall below 90 % of the limit without it.
    used_bytes = machine.usage.queue_bytes
    application.apply(c.MemoryLimit(used_bytes + max(_BACKLOG_BYTES, used_bytes // 4), _NODE))
    tasks = application.fill(is_follow_up=False)
    application.apply(c.DiskSpace(is_disk_low, is_disk_low * _BACKLOG_BYTES // 4))
    runs = [sum(iter(partial(application.run_next, tube), False)) for tube in ("first", "second")]
    require(runs == [tasks, tasks] and tasks > 0, "I53", f"{tasks} workflows had {runs} runs")
    application.apply(c.DiskSpace(False))
    require(application.put("first"), "I53", "the drained queue rejects a put")
    # Tasks that multiply must stop at the allowance, which `check_memory` verifies.
    for jobs in (32, 1):
        application.fill(jobs=jobs, is_follow_up=True, headers=(("padding", "x" * 2_000),))
    require(machine.space.is_exhausted, "I53", "the allowance is used up, but that is not reported")


def _check_full_tube_drains(application: _Application) -> None:
    """Check that tasks can add to a full tube, but only within its allowance (I28, I53)."""
    application.perform(o.SetPolicies([PolicyChange("second", Policy(max_jobs=1))]))
    require(application.put("first", jobs=3), "I53", "the empty queue rejects a put")
    runs = sum(iter(partial(application.run_next, "first"), False))
    is_accepted = application.put("second", may_overfill=True) or application.put(
        "second", jobs=1 + _TUBE_ALLOWANCE - runs + 1, **_FROM_TASK
    )
    require(not is_accepted, "I28", "a full tube accepts a producer, or exceeds its allowance")
    runs += sum(iter(partial(application.run_next, "second"), False))
    require(runs == 6, "I53", f"3 workflows had {runs} runs")
