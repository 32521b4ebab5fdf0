"""A state machine with a named worker, and jobs in each state."""

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.harness import JOB, Schedules

TTR_MS = JOB.ttr_ms
SESSION_TIMEOUT_MS = 5_000
HEADERS = (("tenant", "17"), ("Ünï", "ço∂é"))
CHANGED = r.UnchangedJobs([])


class Tracked(Schedules):
    """The client at connection 11 is the worker "alpha". `stop_notices` are its stop notices."""

    def __init__(self, **policies: Policy | None) -> None:
        self.stop_notices: list[tuple[int, r.StopReason]] = []
        super().__init__(**policies)
        self.do(c.Attach(11, b"worker", "alpha"))

    def entry(self, payload=None, later=0):
        effects = super().entry(payload, later)
        for _, reply in self.answers:
            if type(reply) is r.RequestReply and type(reply.reply) is r.StopNotice:
                assert reply.id == 0
                self.stop_notices.append((reply.reply.job, reply.reply.reason))
        return effects

    def add(self, state: str = "ready", tube: str = "mail", count: int = 1, **options) -> int:
        """Put jobs, and return the first id. For a reserved or buried job, none may be ready."""
        job = o.NewJob(JOB.pri, 3_600_000 if state == "delayed" else 0, TTR_MS, JOB.body)
        id = self.machine.last_id + 1
        assert type(self.request(o.Put(tube, [job] * count, **options))) is r.InsertedMany
        if state in ("reserved", "buried"):
            assert self.take(tube) == [(id, 0)]
        if state == "buried":
            assert self.request(o.Bury([(id, 0)])) == CHANGED
        return id

    def reserve(self, tube: str = "mail") -> r.Job:
        (job,) = self.request(o.Reserve([tube], 1, 0)).jobs
        return job

    def cancel(self, *ids: int) -> r.Reply:
        return self.do(c.Perform(1, o.CancelJobs(list(ids))))[-1][1]

    def lose_worker(self) -> None:
        self.do(c.Detach(11))
        self.later(SESSION_TIMEOUT_MS)

    def outcome(self, id: int, readable=("mail", "dead", "other")) -> str:
        """Return the outcome that a wait finds."""
        return find_outcome(self.machine, id, self.now, readable).outcome

    def failures(self, id: int) -> list[tuple[str, str]]:
        """Return the worker and the error of each failed attempt in the job's history."""
        return [failure[1:] for failure in self.machine.tracking.find_details(id).failures]

    def count_events(self, kind: JobEventKind) -> int:
        return sum(event[0] is kind for event in self.events)

    def is_empty(self) -> bool:
        """Whether nothing but their endings remains of the jobs."""
        machine, tracking = self.machine, self.machine.tracking
        tables = (tracking.details, tracking.attempts, tracking.cancelled, machine.clients.errors)
        return not (
            machine.jobs or len(machine.timers) or tracking.details.size_bytes or any(tables)
        )
