"""A state machine for tests of groups, parents and atomic steps."""

from __future__ import annotations

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED, TTR_MS, Tracked

OPEN_MS = 3_600_000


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
