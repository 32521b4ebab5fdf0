"""Unique keys that outlast their jobs."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.tracking.departures import Endings
from raftd.server.listeners.native.finished_jobs import find_finished, find_former_holder
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.capacity.harness import HOUR_MS, LIMIT, PRODUCER, Tenants
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.workflows.harness import Flows

KEY, PLAIN = o.Unique("order", is_lasting=True), o.Unique("order")
TUBES = ("mail", "dead")


class Runs(Flows):
    def start(self, **policy):
        self.set(mail=Policy(retain_ms=HOUR_MS, **policy))
        id = self.send(unique=KEY).first
        assert self.ids() == [id]
        return id

    def find_holder(self, unique=KEY):
        """Put the key again. Return the id of the job that has blocked the put, or 0."""
        self.restarted()
        reply = self.send(unique=unique)
        return reply.first if reply.is_repeat else 0


ENDS = {
    "done": lambda queue, id: queue.change(o.Delete, id, result=b"paid"),
    "cancelled": lambda queue, id: (queue.change(o.Release, id), queue.request(o.CancelJobs([id]))),
    "removed": lambda queue, id: (queue.change(o.Release, id), queue.finish(id)),
    "dead": lambda queue, id: (queue.change(o.DeadLetter, id), queue.finish(id)),
}


@pytest.mark.parametrize("outcome", ENDS)
def test_key_outcome_and_result_last_for_the_retention(outcome):
    queue = Runs()
    id = queue.start()
    ENDS[outcome](queue, id)
    queue.set(mail=None)
    queue.later(HOUR_MS - 1_000)
    assert queue.find_holder() == queue.find_holder(PLAIN) == id
    machine, result = queue.machine, b"paid" if outcome == "done" else None
    machine.tracking.endings = Endings()  # later jobs have displaced the ending
    end, info = (find(machine, id, queue.now, TUBES) for find in (find_outcome, find_finished))
    assert (end.outcome, end.result) == (info.outcome, info.result) == (outcome, result)
    assert find_former_holder(machine, "mail", "order", queue.now) == id
    assert not queue.request(o.Signal(id, "go", b"1")).is_stored
    queue.later(2_000)
    assert (
        not queue.machine.policies.lasting.size_bytes
        + queue.machine.policies.finished.lasting_bytes
    )
    assert not queue.find_holder(PLAIN)


def test_dead_letter_keeps_its_key_and_can_be_replayed():
    queue = Runs()
    id = queue.start(dead_letter="dead")
    queue.change(o.DeadLetter, id)
    queue.later(5 * HOUR_MS)
    assert queue.find_holder() == id
    assert queue.request(o.Replay(o.Selection("dead"), "move")).done == 1
    assert (queue.ids(), queue.find_holder()) == ([id], id)


def test_earlier_dead_job_is_not_replayed_beside_a_run_that_has_ended():
    queue = Runs()
    queue.set(mail=Policy(dead_letter="dead"))
    queue.send(unique=PLAIN)
    queue.change(o.DeadLetter, *queue.ids())
    queue.finish(queue.start(dead_letter="dead"))
    assert queue.request(o.Replay(o.Selection("dead"), "move")).skipped == 1


def test_successor_takes_over_the_key_which_still_lasts():
    queue = Runs()
    id = queue.start()
    put = o.Put("mail", [JOB], unique=PLAIN)
    heir = queue.request(o.DeleteAndPut((id, queue.machine.jobs[id].token), [put])).first
    assert queue.drain() == [heir]
    assert queue.find_holder() == heir
    other = queue.add("reserved")
    step = o.DeleteAndPut((other, queue.machine.jobs[other].token), [put])
    assert (
        queue.request(step) == queue.send(unique=o.Unique("order", replaces=True)) == r.KeyReused()
    )


@pytest.mark.parametrize("policy", [None, Policy(max_attempts=1), Policy(discards_results=True)])
def test_key_requires_a_retention(policy):
    queue = Runs()
    queue.set(mail=policy)
    id = queue.add("reserved")
    step = o.DeleteAndPut((id, queue.machine.jobs[id].token), [o.Put("mail", [JOB], unique=KEY)])
    assert queue.send(unique=KEY) == queue.request(step) == r.NotRetained("mail")


@pytest.mark.parametrize("option", ["until_reserved", "for_ms", "replaces"])
def test_options_that_free_a_key_early_are_invalid(option):
    assert "forgotten" in find_problem(o.Unique("order", is_lasting=True, **{option: True}))
    assert required_level(KEY) == 13


def test_full_cluster_rejects_puts_instead_of_forgetting_a_run():
    queue, ids = Tenants(), []

    def put(number):
        return queue.put(session=PRODUCER, unique=o.Unique(f"order {number}", is_lasting=True))

    while type(reply := put(len(ids))) is r.InsertedMany:
        ids.append(reply.first)
        queue.perform(o.Delete([queue.reserve()], bytes(100)))
    assert type(reply) is r.OutOfMemory
    assert LIMIT // 2_000 < len(ids) < LIMIT // 1_000
    assert [put(number).first for number in range(len(ids))] == ids
    assert all(queue.machine.policies.finished.find(id, queue.now) for id in ids)
    queue.later(HOUR_MS + 1_000)
    assert not put(0).is_repeat


def test_results_beyond_the_allowance_are_evicted_but_their_keys_stay():
    queue = Tenants()
    keys = [o.Unique(f"order {number}", is_lasting=True) for number in range(20)]
    ids = [queue.put(unique=key).first for key in keys]
    for _ in ids:
        queue.perform(o.Delete([queue.reserve()], bytes(LIMIT // 4)))
    assert LIMIT < queue.machine.policies.finished.lasting_bytes < 2 * LIMIT
    assert [queue.put(unique=key).first for key in keys] == ids
    ends = [find_outcome(queue.machine, id, queue.now, TUBES) for id in ids]
    assert ends[0].result
    assert "evicted" in ends[10].result_loss
