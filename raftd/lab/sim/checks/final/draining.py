"""The invariant that a full queue drains, whatever its jobs return (I53).

An application runs on a copy of the final state. Its backlog replaces the jobs of the simulation,
whose tubes, users and kept data remain.
"""

from functools import partial
from itertools import count
from typing import Any

from raftd.lab.sim.checks.limits import check_memory
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S, to_tombstone_key
from raftd.protocol.schema.users import Login
from raftd.server.jobs.capacity import framework_results, sizes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import ResultRecord
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump

#: The room that the backlog receives, and the node of its gateway.
_BACKLOG_BYTES = 40_000
_NODE = 9_999
_BODY = bytes(200)
#: A result that is kept in memory if it is retained, and on disk if it is a result record.
_LARGE_RESULT = bytes(8_000)
_FROM_TASK: dict[str, Any] = {"is_follow_up": True, "may_overfill": True}
#: The number of jobs that a small tube accepts beyond its limit (docs/reference/job-behavior.md).
_TUBE_ALLOWANCE = 1_000
_STORE, _CHORD = "results;drain", "chord-unlock-drain"


class Application:
    """A producer and a worker on a copy of the state, without its jobs and limits.

    Each request is an entry.
    """

    def __init__(self, original: StateMachine) -> None:
        self.machine = machine = load(dump(original), original.level)
        self._sequence = count(1)
        self._session_replies: list[r.RequestReply] = []
        for gateway in list(machine.gateways.values()):
            self.apply(c.CloseGateway(gateway.node, gateway.incarnation))
        self.apply(c.OpenGateway(_NODE, 1))
        self.send(c.LogIn(1, Login("node", "drain")))
        self.apply(c.Settings(len(_LARGE_RESULT), 1))
        self.apply(c.DiskSpace(False))
        self.apply(c.MemoryLimit(0, 0))
        for job in list(machine.jobs.values()):
            if type(job) is not ResultRecord:
                self.perform(o.CancelJobs([job.id]))
            if job.id in machine.workflows.cleanups:
                self.perform(o.Delete([(job.id, 0)]))

    def apply(self, payload: c.Payload | None, later_ms: int = 1) -> list[Any]:
        machine, data = self.machine, b"" if payload is None else c.encode_payload(payload)
        stored_bytes = machine.usage.stored_bytes
        effects = machine.apply(machine.applied_index + 1, machine.now_ms + later_ms, data)
        check_memory(machine, stored_bytes, data)
        replies = [reply for node, _, reply in effects.replies if node == _NODE]
        self._session_replies += (reply for reply in replies if type(reply) is r.RequestReply)
        return replies

    def wait(self, duration_ms: int) -> None:
        self.apply(None, duration_ms)

    def take_session_replies(self) -> list[r.RequestReply]:
        replies, self._session_replies = self._session_replies, []
        return replies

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

    def store(self, key: str, body: bytes, tube: str = _STORE) -> bool:
        job = o.NewJob(1, RECORD_DELAY_S * 1_000, 60_000, body)
        put = o.Put(tube, [job], unique=o.Unique(key, replaces=True), ttl_ms=60_000)
        return type(self.perform(put)) is r.InsertedMany

    def run_next(self, tube: str) -> bool:
        """Run a task as Celery does, after a failed attempt. Return whether there was one."""
        jobs = self.perform(o.Reserve([tube])).jobs
        for job in jobs:
            name = f"task {job.id}"
            if job.id % 4 == 0:
                self.perform(o.Fail([(job.id, job.token)], 1, "failed", traceback="x" * 4_000))
                job = self.send(c.ReserveJob(1, job.id))
            result = _LARGE_RESULT if job.id % 3 == 0 else _BODY
            is_sent = tube != "first" or self.put("second", key=name, **_FROM_TASK)
            is_stored = self.store(name, result)
            is_done = self.perform(o.Delete([(job.id, job.token)], result)) == r.UnchangedJobs([])
            require(is_sent and is_stored and is_done, "I53", f"a task of {tube} cannot finish")
        return bool(jobs)


def check_drains(original: StateMachine, seed: int) -> None:
    """Check that tasks with results and errors drain. `seed` selects the state of the disks."""
    application, is_disk_low = Application(original), seed % 2 == 1
    machine = application.machine
    _check_full_tube_drains(application)
    policies = [PolicyChange(tube, Policy(retain_ms=60_000)) for tube in ("first", "second")]
    application.perform(o.SetPolicies(policies))
    # The backlog must be large enough for the queue to fall below 90 % of the limit without it.
    used_bytes = machine.usage.queue_bytes
    limit_bytes = used_bytes + max(_BACKLOG_BYTES, used_bytes // 4)
    # The same holds beside the result sets that count toward the limit.
    limit_bytes = max(limit_bytes, 8 * machine.usage.job_bytes)
    application.apply(c.DiskLimit(limit_bytes * (1 + seed % 3) // 2, _BACKLOG_BYTES // 16))
    application.apply(c.MemoryLimit(limit_bytes, _NODE))
    tasks = application.fill(is_follow_up=False)
    application.apply(c.DiskSpace(is_disk_low, is_disk_low * limit_bytes // 4))
    runs = [sum(iter(partial(application.run_next, tube), False)) for tube in ("first", "second")]
    require(runs == [tasks, tasks] and tasks > 0, "I53", f"{tasks} workflows had {runs} runs")
    application.apply(c.DiskSpace(False))
    _check_large_parent(application)
    _check_large_chord(application)
    _check_idle(application)
    require(application.put("first"), "I53", "the drained queue rejects a put")
    # Tasks that multiply must stop at the allowance, which `check_memory` verifies.
    for jobs in (32, 1):
        application.fill(jobs=jobs, is_follow_up=True, headers=(("padding", "x" * 2_000),))
    require(machine.space.is_exhausted, "I53", "the allowance is used up, but that is not reported")


def _count_large_results(application: Application) -> int:
    """Return a number of large results that exceeds every budget."""
    return 2 * application.machine.space.limit_bytes // len(_LARGE_RESULT)


def _check_other_put(application: Application) -> None:
    require(application.put("other"), "I53", "a set of results stops the puts of another tube")
    application.perform(o.CancelJobs([application.machine.last_id]))


def _check_large_parent(application: Application) -> None:
    """Check that all children finish, and that the parent has all their results or an error."""
    machine = application.machine
    require(application.put("parents", open_ms=60_000), "I53", "the drained queue rejects a parent")
    id = machine.last_id
    for _ in range(_count_large_results(application)):
        require(application.put("second", parent=id), "I53", "a parent stops its own children")
        (job,) = application.perform(o.Reserve(["second"])).jobs
        reply = application.perform(o.Delete([(job.id, job.token)], _LARGE_RESULT))
        require(reply == r.UnchangedJobs([]), "I53", "a child cannot finish")
        parent, results = machine.workflows.parents[id], machine.policies.finished.jobs
        is_complete = all(child in results for child in parent.children)
        require(is_complete or parent.lacked != "", "I53", "a parent has partial results")
        _check_other_put(application)
    application.perform(o.CancelJobs([id]))


def _check_large_chord(application: Application) -> None:
    """Check that a chord has all its result records, or only the tombstone of its loss."""
    machine, members = application.machine, [(_STORE, f"{_CHORD} size")]
    application.store(members[0][1], b"1")
    for number in range(_count_large_results(application)):
        members.append((f"{_STORE};{_CHORD}", str(number)))
        is_stored = application.store(str(number), _LARGE_RESULT, members[-1][0])
        require(is_stored, "I53", "the member of a chord cannot finish")
        found = {bool(framework_results.find(machine, *key, machine.now_ms)) for key in members}
        tombstone = framework_results.find(
            machine, _STORE, to_tombstone_key(_CHORD), machine.now_ms
        )
        require(
            found == {tombstone is None}, "I53", "a chord has partial results, or none and no mark"
        )
        _check_other_put(application)


def _check_idle(application: Application) -> None:
    """Check that the entries that the state asks for remove all results and keys in time."""
    machine = load(dump(application.machine), application.machine.level)
    machine.close_all_sessions()

    def describe() -> tuple[int, ...]:
        return len(machine.jobs), machine.kept.size_bytes, machine.timers.count

    while (due_ms := machine.next_due_ms()) is not None:
        if due_ms > machine.now_ms:
            before = describe()
            machine.apply(machine.applied_index + 1, due_ms - 1, b"")
            require(describe() == before, "I53", "the state has waited for an entry without asking")
        machine.apply(machine.applied_index + 1, max(due_ms, machine.now_ms), b"")
    kept = machine.kept
    left_bytes = kept.size_bytes - kept.errors.size_bytes - kept.result_sets.size_bytes
    results = machine.policies.finished
    left_bytes -= sum(sizes.RESULT + len(results.jobs[id].result) for _, id in results.unpinned)
    extras = (results.extras.get(id) for _, id in results.unpinned)
    left_bytes -= sum(each.measure() for each in extras if each is not None)
    left_bytes += results.lasting_bytes + machine.policies.lasting.expiring.count
    drafts = (row for row in machine.policies.history.by_id.values() if not row.outcome)
    left_bytes -= sum(draft.measure() for draft in drafts if draft.number)
    is_empty = not left_bytes and not machine.result_records.by_tube
    require(is_empty, "I53", f"an idle cluster keeps {left_bytes} bytes of results and keys")


def _check_full_tube_drains(application: Application) -> None:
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
