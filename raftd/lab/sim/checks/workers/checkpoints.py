"""Check checkpoints and wake-ups after each entry, independently of the model (I73, I74)."""

from collections.abc import Iterator

from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.checkpoint_names import CHILD, SIGNAL, join
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.workflows.journals import StoredCheckpoint


class CheckpointCheck:
    """The checks of one state machine. Call `entry_applied` after each entry."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        #: The checkpoints before the entry. A replacement has the same id, but is another `Job`.
        self._known: list[tuple[Job, dict[str, StoredCheckpoint]]] = []
        self._last_id = machine.last_id
        #: By reservation, the number of checkpoints that the worker has seen, and its wait.
        self._waits: dict[o.JobAndToken, tuple[int, o.Wakeup]] = {}

    def entry_applied(self, data: bytes) -> None:
        machine, journals = self._machine, self._machine.workflows.journals
        for id in journals:
            require(id in machine.jobs, "I73", f"the checkpoints of job {id} have outlived it")
        for job, known in self._known:
            if machine.jobs.get(job.id) is job:
                stored = journals[job.id].checkpoints if job.id in journals else {}
                text = f"a checkpoint of job {job.id} has changed"
                changed = {name for name, value in known.items() if stored.get(name) != value}
                require(not changed or changed <= _find_replaced(data, job.id), "I73", text)
                self._check_new_children(job, stored)
        self._known = [(machine.jobs[id], dict(row.checkpoints)) for id, row in journals.items()]
        self._last_id = machine.last_id
        for (id, token), until in _find_waits(data) if self._known else ():
            # A request has no effect if its batch follows a lost batch. It is sent again later.
            if id in journals and journals[id].token == token:
                seen = min(until.seen, journals.count_checkpoints(id))
                self._waits.setdefault((id, token), (seen, until))
        for job, stored in self._known:
            if journals.find_awaited(job) and job.due_ms > machine.now_ms:
                self._check_wait(job, len(stored))

    def _check_new_children(self, job: Job, stored: dict[str, StoredCheckpoint]) -> None:
        """Check that each new child has its checkpoint. Clients send its name as the body."""
        machine = self._machine
        for id in range(self._last_id + 1, machine.last_id + 1):
            body = machine.jobs[id].body if machine.workflows.parent_ids.get(id) == job.id else None
            if isinstance(body, bytes) and (name := body.decode()).startswith(CHILD):
                is_stored = name in stored and stored[name].body == b"%d" % id
                require(is_stored, "I73", f"job {id} is not the stored {name} of job {job.id}")

    def _check_wait(self, job: Job, count: int) -> None:
        seen, until = self._waits.get((job.id, job.token), (count, o.Wakeup("", count)))
        require(count <= seen, "I74", f"job {job.id} has missed a signal")
        workflows = self._machine.workflows
        pending = {id for id, parent in workflows.parent_ids.items() if parent == job.id}
        if (until.children and not pending) or not pending.issuperset(until.child_ids):
            parent = workflows.parents.get(job.id)
            is_due = parent is not None and parent.timer_ms is not None
            require(is_due, "I74", f"job {job.id} has missed the end of its children")


def _find_replaced(data: bytes, id: int) -> set[str]:
    """Return the signals of a job that an entry requests to replace."""
    payload = c.decode_payload(data) if data else None
    commands = payload.commands if isinstance(payload, c.Batch) else ()
    operations = (each.what for each in commands if isinstance(each, c.SessionRequest))
    signals = (each for each in operations if isinstance(each, o.Signal) and each.id == id)
    return {join(SIGNAL, each.name, each.replaces) for each in signals if each.replaces}


def _find_waits(data: bytes) -> Iterator[tuple[o.JobAndToken, o.Wakeup]]:
    """Return the reservations that an entry requests to suspend, with their waits."""
    payload = c.decode_payload(data) if data else None
    for command in payload.commands if isinstance(payload, c.Batch) else ():
        operation = command.what if isinstance(command, c.SessionRequest) else None
        if isinstance(operation, o.Release | o.Fail) and operation.until is not None:
            yield from ((key, operation.until) for key in operation.jobs)
