"""A queue with a memory limit and several users."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.protocol.schema.users import Right
from raftd.server.jobs.policies.unique_keys import read_unique_job
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.listeners.native.workflows import find_child_results
from tests.packages.server.jobs.auth.harness import ROOT, Secured, only
from tests.packages.server.jobs.harness import JOB

LIMIT = 200_000
HOUR_MS = 3_600_000
HEADERS = (("padding", "x" * 4_000),)
ANN, BOB, PRODUCER = 1, 2, 3
DELETED = r.UnchangedJobs([])
RESULTS = "results;celery"
FROM_TASK = {"is_follow_up": True, "may_overfill": True}


def value(key, body=b"v", ttl_ms=HOUR_MS, tube=RESULTS, **options):
    job = o.NewJob(0, RECORD_DELAY_S * 1_000, 60_000, body)
    return o.Put(tube, [job], unique=o.Unique(key, replaces=True), ttl_ms=ttl_ms, **options)


def open_parent(queue, session=ANN):
    return queue.put("albums", session, open_ms=10 * HOUR_MS).first


def read_children(queue, parent, requires_all=False):
    return find_child_results(queue.machine, parent, 0, requires_all, queue.now, ["albums", "mail"])


def size(chord):
    return value(f"value chord-unlock-{chord} size", b"3")


def member(chord, number, body=b"v", **options):
    return value(f"value {number}", body, tube=f"{RESULTS};chord-unlock-{chord}", **options)


def read_chord(queue, chord):
    """Return the chord's size, its first member and the tombstone of its loss."""
    puts = size(chord), member(chord, 0)
    found = [queue.read(put.unique.key, put.tube) for put in puts]
    return [*found, queue.read(f"dropped chord-unlock-{chord}")]


class Tenants(Secured):
    """Two users who put and work, and one who only puts. The tube `mail` retains results."""

    def __init__(self, limit=LIMIT):
        super().__init__()
        rights = [(right, "*") for right in (Right.PUT, Right.WORK, Right.MANAGE)]
        self.as_user(ANN, self.user("ann", *rights))
        self.as_user(BOB, self.user("bob", *rights))
        self.as_user(PRODUCER, self.user("web", (Right.PUT, "*")))
        self.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(retain_ms=HOUR_MS))]))
        self.entry(c.MemoryLimit(limit, 1))

    def perform(self, operation, session=ANN):
        return only(self.do(c.Perform(session, operation)))

    def put(self, tube="mail", session=ANN, **options):
        return self.perform(o.Put(tube, [JOB], **options), session)

    def fill(self, session=PRODUCER, **options):
        """Put jobs until one is rejected, and return their number."""
        for number in range(10_000):
            if type(reply := self.put(session=session, **options)) is r.OutOfMemory:
                return number
            assert type(reply) is r.InsertedMany
        pytest.fail("no put was rejected")

    def reserve(self, session=ANN):
        (job,) = self.perform(o.Reserve(["mail"]), session).jobs
        return job.id, job.token

    def finish(self, result, session=ANN, **options):
        """Put a job, and delete it with a result. Return its id."""
        id = self.put(session=session, **options).first
        assert self.perform(o.Delete([self.reserve(session)], result), session) == DELETED
        return id

    def result(self, id):
        found = self.machine.policies.finished.find(id, self.now)
        return found and found.result

    def read(self, key, tube=RESULTS):
        job = read_unique_job(self.machine, tube, key, self.now)
        return job and job.body

    def restart(self):
        before = self.machine.digest(), self.machine.usage, self.machine.next_due_ms()
        self.machine = load(dump(self.machine))
        assert (self.machine.digest(), self.machine.usage, self.machine.next_due_ms()) == before
