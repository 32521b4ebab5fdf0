"""The invariants that a pipeline drains (I53), and each job runs in its turn (I48, I49, I64).

A worker with one thread runs on a copy of the final state. The seed selects the scenario.
"""

from collections import Counter, deque
from itertools import count
from random import Random

from msgspec.structs import replace

from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as u
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.machine import StateMachine

_CONNECTION, _USER = 2, "pipeline"
_LIMITS = ("memory", "disk", "max_jobs", "max_bytes", "quota")
#: The number of first steps, and the bytes by which each successor is larger.
_STEPS, _GROWTH_BYTES = 40, 3_000
#: A large body is kept on disk, so the successors need headers to grow in memory.
_PADDING = (("padding", "x" * 1_000),)
#: The duration of a failing attempt, and of any other.
_SLOW_MS, _QUICK_MS = 30_000, 20
#: A bound on the time that the entries of one scenario add.
_SLACK_MS = 2_000


class _Worker:
    """A client session that subscribes as `raftd work` does, or with `prefetch` 0, reserves."""

    def __init__(
        self, application: Application, tubes: list[str], prefetch: int, takes_turns: bool = True
    ) -> None:
        self._application, self._tubes, self._prefetch = application, tubes, prefetch
        self._ids, self._received = count(1), 0
        self._jobs: deque[r.Job] = deque()
        rights = [u.AddGrant(_USER, u.Grant(right, "*")) for right in u.FULL_RIGHTS]
        token = u.AddToken(_USER, "first", bytes(32))
        application.send(c.ChangeAccess(1, [u.AddUser(_USER), *rights, token]))
        application.send(c.AttachAs(_CONNECTION, bytes(16), u.Login("certificate", _USER)))
        if prefetch:
            self.request(o.Subscribe(tubes, prefetch, 1, takes_turns=takes_turns))

    def request(self, operation: o.Operation) -> r.OperationReply:
        id = next(self._ids)
        self._application.send(c.SessionRequest(_CONNECTION, id, id, [], operation))
        return self._receive()[id]

    def _receive(self) -> dict[int, r.OperationReply]:
        """Queue the pushed jobs, and return the other replies by request id."""
        replies: dict[int, r.OperationReply] = {}
        for message in self._application.take_session_replies():
            if isinstance(message.reply, r.Pushed):
                self._jobs.append(message.reply.job)
                self._received = message.reply.number
            else:
                replies[message.id] = message.reply
        return replies

    def take(self) -> r.Job | None:
        self._receive()
        if not self._prefetch and isinstance(reply := self.request(o.Reserve(self._tubes)), r.Jobs):
            self._jobs += reply.jobs
        return self._jobs.popleft() if self._jobs else None

    def finish(self, *operations: o.Operation) -> None:
        """Try the operations until one ends the attempt, and ask for another job."""
        for operation in operations:
            if isinstance(self.request(operation), r.UnchangedJobs | r.InsertedMany):
                break
        if self._prefetch:
            self.request(o.Flow(1, self._received, 1))


def check_turns(original: StateMachine, seed: int) -> None:
    random = Random(f"turns {seed}")
    _check_pipeline(Application(original), _LIMITS[seed % len(_LIMITS)], random)
    _check_cycle(Application(original), random)
    _check_shared_time(Application(original), random, is_listed=False)
    _check_shared_time(Application(original), random, is_listed=True)
    _check_less_urgent_retry(Application(original), random)
    _check_owed_turn(Application(original))
    _check_hold(Application(original))
    _check_repeated_close(Application(original))


def _check_pipeline(application: Application, limit: str, random: Random) -> None:
    """Check that steps with one larger successor drain at a limit, and that none of them fails."""
    machine, prefetch = application.machine, random.choice((0, 1, 1, 4))
    target = random.choice(("second", "second", "first")) if limit != "max_jobs" else "second"
    application.put("first", jobs=_STEPS)
    policies = {tube: Policy(max_attempts=2) for tube in ("first", target)}
    if limit == "max_jobs":
        policies[target] = Policy(max_attempts=2, max_jobs=3)
    elif limit == "max_bytes":
        max_bytes = machine.tube(target).bytes + 3 * _GROWTH_BYTES
        policies[target] = Policy(max_attempts=2, max_bytes=max_bytes)
    application.perform(o.SetPolicies([PolicyChange(*change) for change in policies.items()]))
    # Celery serves its tubes in the listed order, and successors can be less urgent.
    takes_turns, pri = random.choice(((True, 1), (True, 1), (False, 1), (True, 2)))
    worker = _Worker(application, list(policies), prefetch, takes_turns)
    if limit == "memory":
        application.apply(c.MemoryLimit(max(machine.usage.stored_bytes, 40_000), 1))
    elif limit == "disk":
        application.apply(c.DiskSpace(True, 5 * _GROWTH_BYTES))
    elif limit == "quota":
        application.send(c.ChangeAccess(1, [u.SetQuota(_USER, u.Quota(jobs_per_s=2))]))
    runs: Counter[bool] = Counter()
    first_step_ms = random.choice((_QUICK_MS, 2_000))  # slow steps outlast all delays
    # With turns, the second steps make room as fast as the first steps take it.
    is_balanced = (takes_turns, pri, prefetch, target) == (
        True,
        1,
        1,
        "second",
    ) and limit != "quota"
    max_runs, until_ms = _STEPS * (1 if is_balanced else 8), machine.now_ms + 1_800_000
    while runs[True] < _STEPS:
        text = f"at the limit {limit!r}, {runs[False]} first steps have led to {runs[True]} second"
        require(runs[False] <= max_runs and machine.now_ms < until_ms, "I53", text)
        if (job := worker.take()) is None:
            application.wait(1_000)
            continue
        require(not job.failures, "I53", f"the limit {limit!r} has made a step fail")
        runs[is_second := len(job.body) >= _GROWTH_BYTES] += 1
        application.wait(_QUICK_MS if is_second else first_step_ms)
        key, successor = (job.id, job.token), o.NewJob(pri, 0, 60_000, bytes(_GROWTH_BYTES))
        step = o.DeleteAndPut(key, [o.Put(target, [successor], headers=_PADDING)])
        worker.finish(o.Delete([key]) if is_second else step, o.Fail([key], error="no room"))


def _check_cycle(application: Application, random: Random) -> None:
    """Check that full tubes drain if the jobs of each have their successors in the next."""
    tubes = ["first", "second", "third"][: random.randint(1, 3)]
    successors = [o.NewJob(2, 0, 60_000, b"")] * (2 if len(tubes) == 1 else random.randint(1, 2))
    application.perform(o.SetPolicies([PolicyChange(tube, Policy(max_jobs=2)) for tube in tubes]))
    for tube in tubes:
        application.put(tube, jobs=2)
    for tube, target in 12 * list(zip(tubes, [*tubes[1:], tubes[0]], strict=True)):
        for job in application.perform(o.Reserve([tube])).jobs:
            key = job.id, job.token
            step = o.DeleteAndPut(key, [o.Put(target, successors)]) if job.body else o.Delete([key])
            for operation in step, step, o.Release([key]):  # the last two may find no job
                application.perform(operation)
    is_drained = not any(application.machine.tube(tube).jobs for tube in tubes)
    require(is_drained, "I53", "full tubes wait for each other")


def _check_shared_time(application: Application, random: Random, is_listed: bool) -> None:
    """Check the bounds of the order (I64) beside jobs that never succeed.

    A healthy job waits for at most four attempts of each failing job that is not a retry yet, plus
    one. Despite a backlog, the first retry that is due waits for at most the duration of the last
    failed attempt, plus one job.
    """
    machine, failing = application.machine, random.randint(1, 6)
    tube = "second" if is_listed else random.choice(("first", "second"))
    pri = random.choice((1, 2))
    failing_group, group = random.choice(("", "one")), random.choice(("", "one", "two"))
    kind, fields = random.choice(
        (
            (o.Fail, {"default_backoff": True}),
            (o.Fail, {"unless_backoff": True}),
            (o.Fail, {"delay_ms": 1_000}),
            (o.Release, {"is_snooze": True}),
        )
    )
    urgent = o.NewJob(1, 0, 10 * _SLOW_MS, b"")  # the time to run outlasts the worker's pauses
    application.perform(o.Put("first", [urgent] * failing, group=failing_group))
    last_failing = machine.last_id
    prefetch = 1 if is_listed else random.choice((0, 1))
    worker = _Worker(application, ["first", "second"], prefetch, takes_turns=not is_listed)
    pause_ms = random.choice((0, 0, 2 * _SLOW_MS))  # a worker can be slow to ask again

    def wait_for_turn(is_healthy: bool, bound_ms: int) -> None:
        """Run jobs until a healthy job has started, or else a failing job."""
        until_ms, has_started = machine.now_ms + bound_ms + _SLACK_MS, False
        while not has_started:
            name = "healthy job" if is_healthy else "retry"
            require(machine.now_ms <= until_ms, "I64", f"a {name} has waited over {bound_ms} ms")
            if (job := worker.take()) is None:
                application.wait(1_000)
                continue
            has_started, keys = is_healthy == (job.id > last_failing), [(job.id, job.token)]
            application.wait(_SLOW_MS if job.id <= last_failing else _SLOW_MS // 10)
            worker.finish(kind(keys, **fields) if job.id <= last_failing else o.Delete(keys))
            application.wait(pause_ms)
            until_ms += pause_ms

    healthy = replace(urgent, pri=pri)
    application.perform(o.Put(tube, [healthy], group=group))
    wait_for_turn(True, 4 * failing * _SLOW_MS)
    for _ in range(4 * failing):
        application.perform(o.Kick("first", failing, "delayed"))
        wait_for_turn(False, _SLOW_MS + 1_000)
    application.perform(o.Put(tube, [healthy] * 50, group=group))
    for _ in range(2):
        wait_for_turn(True, _SLOW_MS)
        application.perform(o.Kick("first", failing, "delayed"))
        wait_for_turn(False, _SLOW_MS + _SLOW_MS // 10)


def _check_less_urgent_retry(application: Application, random: Random) -> None:
    """Check that urgent jobs that snooze forever let a less urgent retry run."""
    worker = _Worker(application, ["first", "second"], 0)

    def put(pri: int) -> int:
        tube, group = random.choice(("first", "second")), random.choice(("", "one", "two"))
        application.perform(o.Put(tube, [o.NewJob(pri, 0, 60_000, b"")], group=group))
        return application.machine.last_id

    def snooze() -> int:
        job = worker.take()
        assert job is not None, "a snoozed job is ready"
        application.wait(_QUICK_MS)
        worker.finish(o.Release([(job.id, job.token)], is_snooze=True))
        return job.id

    id = put(3)
    snooze(), snooze(), put(1), put(2)
    for _ in range(3):
        require(any(snooze() == id for _ in range(12)), "I64", "urgent retries starve another")


def _check_owed_turn(application: Application) -> None:
    """Check that a healthy job runs although urgent jobs take all the time that retries yield."""
    application.put("first", jobs=2)
    healthy = application.machine.last_id
    for _ in range(5):
        (job,) = application.perform(o.Reserve(["first"])).jobs
        if job.id == healthy:
            return
        application.perform(o.Release([(job.id, job.token)], is_snooze=True))
        application.perform(o.Put("first", [o.NewJob(0, 0, 60_000, b"")]))
        (job,) = application.perform(o.Reserve(["first"])).jobs
        application.wait(_SLOW_MS)
        application.perform(o.Delete([(job.id, job.token)]))
    require(False, "I64", "a failing job and urgent jobs together starve a healthy job")


def _check_hold(application: Application) -> None:
    """Check that a dead letter holds its group, even if it dies again and is kicked."""
    policy = Policy(is_ordered=True, holds_on_dead=True, dead_letter="second")
    application.perform(o.SetPolicies([PolicyChange("first", policy)]))
    application.put("first", jobs=2, group="one")
    for tube in "first", "second":
        (job,) = application.perform(o.Reserve([tube])).jobs
        application.perform(o.DeadLetter([(job.id, job.token)]))
    application.perform(o.KickJobs([job.id]))
    require(not application.perform(o.Reserve(["first"])).jobs, "I48", "a kick has ended a hold")


def _check_repeated_close(application: Application) -> None:
    application.put("first", open_ms=60_000)
    close = o.CloseParents([application.machine.last_id])
    application.perform(close)
    application.wait(1)
    (job,) = application.perform(o.Reserve(["first"])).jobs
    application.perform(o.Delete([(job.id, job.token)]))
    is_closed = application.perform(close) == r.UnchangedJobs([])
    require(is_closed, "I49", "a parent that has run cannot be closed again")
