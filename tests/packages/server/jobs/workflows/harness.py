"""A state machine for tests of groups, parents and atomic steps."""

from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.server.listeners.native.checkpoints import find_checkpoints
from raftd.server.listeners.native.reads import describe_job
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED, TTR_MS, Tracked

HOUR_MS = OPEN_MS = 3_600_000


def new_job(body: bytes = b"b", pri: int = JOB.pri, delay_ms: int = 0) -> o.NewJob:
    return o.NewJob(pri, delay_ms, TTR_MS, body)


class Flows(Tracked):
    """Each reserve and each read of a parent first restores the state from its snapshot."""

    def send(self, job: o.NewJob = JOB, tube: str = "mail", **options) -> r.Reply:
        return self.request(o.Put(tube, [job], **options))

    def ids(self, tube: str = "mail", count: int = 100) -> list[int]:
        """Reserve the available jobs, and return their ids."""
        self.restarted()
        return [id for id, _ in self.take(tube, count)]

    def change(self, kind: type, *ids: int, **fields) -> None:
        assert self.request(kind([(id, 0) for id in ids], **fields)) == CHANGED

    def finish(self, *ids: int) -> None:
        self.change(o.Delete, *ids)

    def drain(self, tube: str = "mail") -> list[int]:
        """Reserve and delete one job at a time, and return the ids."""
        done = []
        while ids := self.ids(tube, 1):
            self.finish(*ids)
            done += ids
        return done

    def open(self, **options) -> int:
        return self.add(tube="parents", open_ms=OPEN_MS, **options)

    def close(self, id: int) -> r.Reply:
        return self.request(o.CloseParents([id]))

    def children(self, id: int) -> r.Children:
        self.restarted()
        return self.machine.workflows.describe_children(id)

    def is_empty(self) -> bool:
        tables = vars(self.machine.workflows).values()
        has_groups = any(tube.groups for tube in self.machine.tubes.values())
        return super().is_empty() and not any(tables) and not has_groups


def to_release(job, name="signal:go", delay_ms=ENDLESS_PAUSE_MS, seen=0, children=False):
    return o.Release([job], delay_ms, None, True, o.Wakeup(name, seen, children))


class Journals(Flows):
    """The state is restored from its snapshot before each write and each read."""

    def store(self, id, name="step:a", body=b"1", **fields):
        self.restarted()
        return self.request(o.Checkpoint((id, 0), name, body, **fields))

    def spawn(self, id, name="a", tube="packs"):
        return self.store(id, f"child:{name}", b"", child=o.Put(tube, [JOB]))

    def signal(self, id, name="go", body=b"1"):
        self.restarted()
        return self.request(o.Signal(id, name, body))

    def suspend(self, id, **fields):
        fields.setdefault("seen", self.machine.workflows.journals.count_checkpoints(id))
        assert self.request(to_release((id, 0), **fields)) == CHANGED

    def sleeper(self, **options):
        id = self.add("reserved", **options)
        self.store(id)
        self.suspend(id)
        return id

    def read(self, id, **fields):
        self.restarted()
        request = w.CheckpointsRequest(1, id, **fields)
        return find_checkpoints(self.machine, request, self.now, ("mail", "dead"))

    def values(self, id):
        return {each.name: each.body for each in self.read(id).checkpoints}

    def info(self, id):
        return describe_job(self.machine, self.machine.jobs[id], self.now, ())
