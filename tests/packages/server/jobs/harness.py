"""State machines to which tests apply commands, without a node."""

from raftd.common.limits import MAX_WATCHED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs import queries
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS

NOW = 1_700_000_000_000
#: The longest operation that can start just below the limit: closing a waiting session with the
#: longest watch list.
LONGEST = 4 * MAX_WATCHED_TUBES * COSTS.tube
JOB = operations.NewJob(7, 0, 60_000, b"hello")


class Queue:
    """A state machine with one gateway. `do` applies a batch and returns the replies."""

    def __init__(self, level: int = FEATURE_LEVEL) -> None:
        self.machine = StateMachine()
        self.machine.level = level
        self.now = NOW
        self.seq = 0
        self.entry(c.OpenGateway(1, 1))

    def entry(self, payload: c.Payload | None = None, later: int = 0):
        self.now += later
        data = c.encode_payload(payload) if payload is not None else b""
        return self.machine.apply(self.machine.applied_index + 1, self.now, data)

    def do(self, *commands: c.Command, later: int = 0) -> list[tuple[int, r.Reply]]:
        self.seq += 1
        effects = self.entry(c.Batch(1, 1, self.seq, list(commands)), later)
        return [(session, reply) for _, session, reply in effects.replies]

    def later(self, ms: int) -> list[tuple[int, r.Reply]]:
        return [(session, reply) for _, session, reply in self.entry(later=ms).replies]

    def job(self, id: int) -> dict:
        return dict(queries.stats_job(id)(self.machine, self.now, 1, 1))


def put(
    session: int = 1, pri: int = 10, delay: int = 0, ttr: int = 60_000, body: bytes = b"b"
) -> c.Put:
    return c.Put(session, pri, delay, ttr, body)


class Measured(Queue):
    """A queue that records the maximum number of work units of an entry."""

    def __init__(self) -> None:
        self.longest = 0
        super().__init__()

    def entry(self, payload=None, later=0):
        before = self.machine.work_units
        effects = super().entry(payload, later)
        self.longest = max(self.longest, self.machine.work_units - before)
        self.answers = [(session, reply) for _, session, reply in effects.replies]
        return effects

    def in_batches(self, commands: list[c.Command], size: int = 400) -> list[r.Reply]:
        """Send commands like a gateway: the commands of a batch do not exceed its work limit."""
        replies = []
        for first in range(0, len(commands), size):
            replies += [reply for _, reply in self.do(*commands[first : first + size])]
        return replies

    def settle(self) -> int:
        """Apply entries until no work remains, and return their number."""
        count = 0
        while (due := self.machine.next_due_ms()) is not None and due <= self.now:
            self.later(0)
            count += 1
        return count

    def is_bounded(self) -> bool:
        return self.longest <= COSTS.entry + LONGEST


class Policies(Measured):
    """Session 1 of the line protocol puts jobs, and the client at connection 11 processes them."""

    def __init__(self, **policies: Policy | None) -> None:
        super().__init__()
        self.asked = 0
        self.events: list[tuple[JobEventKind, int, str]] = []
        self.machine.on_job_event = lambda what, jobs, who, bulk=(): self.events.extend(
            (what, job.id, job.tube.name) for job in jobs
        )
        self.do(c.Attach(11, b"worker"))
        if policies:
            self.set(**policies)

    def set(self, **policies: Policy | None) -> r.Reply:
        return self.do(
            c.SetPolicies(1, [PolicyChange(tube, policy) for tube, policy in policies.items()])
        )[-1][1]

    def put(self, tube: str = "mail", body: bytes = b"b", pri: int = 10, delay: int = 0) -> int:
        """Put a job and return its id, or 0 if the tube is full."""
        reply = self.do(c.Put(1, pri, delay, 60_000, body, tube))[-1][1]
        assert isinstance(reply, r.Inserted | r.TubeFull)
        return reply.id if isinstance(reply, r.Inserted) else 0

    def request(self, operation: operations.Operation, later: int = 0) -> r.Reply:
        self.asked += 1
        replies = [
            reply.reply
            for _, reply in self.do(
                c.SessionRequest(11, self.asked, self.asked, [], operation), later=later
            )
            if type(reply) is r.RequestReply
        ]
        return replies[-1]

    def take(self, tube: str = "mail", count: int = 1) -> list[tuple[int, int]]:
        """Reserve jobs, and return (job, failed attempts) for each."""
        reply = self.request(operations.Reserve([tube], count, 0))
        assert isinstance(reply, r.Jobs)
        return [(job.id, job.failures) for job in reply.jobs]

    def fail(self, id: int, error: str = "it broke", delay: int = 0) -> None:
        job = self.machine.jobs[id]
        assert self.request(operations.Fail([(id, job.token)], delay, error)) == r.UnchangedJobs([])

    def where(self, id: int) -> tuple[str, str]:
        job = self.machine.jobs[id]
        return job.tube.name, job.state.name.lower()

    def restarted(self) -> None:
        """Replace the state machine by one that is restored from its snapshot."""
        before = self.machine.digest()
        listener = self.machine.on_job_event
        self.machine = load(dump(self.machine))
        self.machine.on_job_event = listener
        assert self.machine.digest() == before


class Schedules(Policies):
    def change(self, operation: operations.ScheduleOperation) -> r.ScheduleReply:
        return self.do(c.ChangeSchedule(1, operation))[-1][1]

    def plan(
        self, name: str = "daily", version: int | None = None, **more: object
    ) -> r.ScheduleReply:
        return self.change(
            operations.SetSchedule(
                name, operations.Plan("mail", JOB, every_ms=1_000, **more), version
            )
        )

    def tick(
        self, due_ms: int, next_ms: int, puts: bool = True, version: int = 1, name: str = "daily"
    ) -> int:
        """Apply a tick, and return the number of jobs that it puts."""
        before = self.machine.total_jobs
        self.entry(c.Tick(name, version, due_ms, next_ms, puts))
        return self.machine.total_jobs - before

    @property
    def daily(self):
        return self.machine.schedules.by_name["daily"]
