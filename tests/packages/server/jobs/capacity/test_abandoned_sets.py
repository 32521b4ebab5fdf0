"""Abandoned result sets do not stop producers, and give way to jobs and to sets in use."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import BUDGETS_LEVEL, FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.capacity.eviction import MAX_REMOVALS
from tests.packages.server.jobs.auth.harness import ROOT
from tests.packages.server.jobs.capacity.harness import (
    ANN,
    BOB,
    HOUR_MS,
    LIMIT,
    PRODUCER,
    Tenants,
    member,
    open_parent,
    read_children,
    read_chord,
    value,
)

DAY_MS = 24 * HOUR_MS
RESULT = bytes(4_000)
REMINDER = o.NewJob(0, DAY_MS, 60_000, bytes(400))


def add_parents(queue, count=9, session=ANN):
    """Put parents whose children have finished, with results in a tenth of the limit each."""
    parents = [open_parent(queue, session) for _ in range(count)]
    for parent in parents:
        for _ in range(4):
            queue.finish(RESULT, session, parent=parent)
    queue.perform(o.CloseParents(parents), session)
    return parents


def stop_parents(queue, operation=o.DeadLetter, count=9):
    parents = add_parents(queue, count)
    jobs = queue.perform(o.Reserve(["albums"], count)).jobs
    assert queue.perform(operation([(job.id, job.token) for job in jobs])) == r.UnchangedJobs([])
    return parents


def dead_letter_parents(queue):
    queue.do(c.SetPolicies(ROOT, [PolicyChange("albums", Policy(dead_letter="dead"))]))
    return stop_parents(queue)


def leave_parents_waiting(queue):
    for _ in range(9):
        parent = open_parent(queue)
        for _ in range(4):
            queue.finish(RESULT, parent=parent)
        queue.perform(o.Put("later", [REMINDER], parent=parent))
        queue.perform(o.CloseParents([parent]))
    queue.later(HOUR_MS)


def leave_chords(queue, tube="results;celery;chord-unlock-{}"):
    for chord in range(55):
        queue.perform(value("chord-unlock-0", ttl_ms=DAY_MS, tube=tube.format(chord)))
    queue.later(HOUR_MS)


ABANDON = {
    "dead parents": stop_parents,
    "parents in a dead letter tube": dead_letter_parents,
    "buried parents": lambda queue: stop_parents(queue, o.Bury),
    "parents without a worker": lambda queue: (add_parents(queue), queue.later(HOUR_MS)),
    "waiting parents": leave_parents_waiting,
    "chords": leave_chords,
    "chords of many stores": lambda queue: leave_chords(queue, "results;{}"),
}


def put_reminders(queue):
    """Put delayed jobs until one is rejected, and return the share of the limit that jobs take."""
    while type(queue.perform(o.Put("reminders", [REMINDER]), PRODUCER)) is not r.OutOfMemory:
        pass
    return queue.machine.usage.job_bytes / LIMIT


@pytest.mark.parametrize("how", ABANDON)
def test_producers_continue_after_a_burst(how):
    queue = Tenants()
    ABANDON[how](queue)
    for _ in range(30):
        queue.perform(o.Put("reminders", [REMINDER], is_follow_up=True))
    queue.restart()
    queue.fill()
    while jobs := queue.perform(o.Reserve(["mail"], 100)).jobs:
        queue.perform(o.Delete([(job.id, job.token) for job in jobs]))
    assert type(queue.put(session=PRODUCER)) is r.InsertedMany


@pytest.mark.parametrize("how", ABANDON)
def test_jobs_take_the_space_of_abandoned_sets(how):
    queue = Tenants()
    ABANDON[how](queue)
    assert queue.machine.kept.evicted["set"] == 0
    assert put_reminders(queue) > 0.7
    assert queue.machine.kept.evicted["set"] > 0
    queue.restart()


@pytest.mark.parametrize("session", [ANN, BOB])
def test_abandoned_sets_are_dropped_before_a_larger_set_in_use(session):
    queue = Tenants()
    dead = stop_parents(queue, count=6)
    queue.perform(o.Put("reminders", [REMINDER] * 55))
    parent = open_parent(queue, session)
    for _ in range(29):
        queue.finish(RESULT, session, parent=parent, is_follow_up=True)
    put_reminders(queue)
    assert len(read_children(queue, parent).results) == 29
    assert any(read_children(queue, id).results is None for id in dead)


def test_small_abandoned_set_survives_the_excess_of_another_user():
    queue = Tenants()
    queue.perform(member("idle", 0, ttl_ms=DAY_MS), BOB)
    queue.later(HOUR_MS)
    queue.fill()
    for number in range(200):
        queue.perform(member("large", number))
    assert read_chord(queue, "large")[2] == b"memory"
    assert read_chord(queue, "idle")[1:] == [b"v", None]


@pytest.mark.parametrize("stop", [stop_parents, dead_letter_parents])
def test_replayed_parents_have_their_results_which_count_again(stop):
    queue = Tenants()
    parents = stop(queue)
    queue.later(1_000)
    assert queue.machine.usage.queue_bytes == queue.machine.usage.job_bytes
    queue.perform(o.Replay(o.Selection(queue.machine.jobs[parents[0]].tube.name), "move"))
    queue.restart()
    assert put_reminders(queue) < 0.3
    assert [len(read_children(queue, id).results) for id in parents] == [4] * 9


def test_chords_that_wait_in_a_long_backlog_are_not_dropped():
    queue = Tenants()
    for _ in range(5):
        while type(reply := queue.put(session=PRODUCER)) is r.InsertedMany:
            if reply.first % 4 == 0:
                queue.perform(member(reply.first, 0, ttl_ms=DAY_MS))
                queue.put(session=PRODUCER)
                queue.put(session=PRODUCER)
        queue.later(HOUR_MS)
    assert queue.machine.kept.evicted["set"] == 0


def test_set_is_idle_an_hour_after_its_last_result_in_any_order():
    queue = Tenants()
    parent = open_parent(queue)
    queue.perform(o.Put("mail", [o.NewJob(0, HOUR_MS // 2, 60_000, b"")], parent=parent))
    queue.finish(RESULT, parent=parent)
    queue.later(HOUR_MS // 2)
    queue.perform(o.Delete([queue.reserve()], RESULT))
    assert queue.machine.next_due_ms() == queue.now + HOUR_MS
    for wait_ms, is_counted in (HOUR_MS - 1, True), (1, False):
        queue.restart()
        queue.later(wait_ms)
        usage = queue.machine.usage
        assert (usage.queue_bytes > usage.job_bytes) == is_counted
    queue.finish(RESULT, parent=parent)
    assert queue.machine.usage.queue_bytes > queue.machine.usage.job_bytes


def test_many_sets_become_idle_over_several_entries():
    queue = Tenants(1 << 30)
    for chord in range(MAX_REMOVALS + 10):
        queue.do(c.Perform(ANN, member(chord, 0, ttl_ms=DAY_MS)), later=1)
    queue.later(2 * HOUR_MS)
    assert queue.machine.next_due_ms() <= queue.now
    queue.restart()
    queue.later(0)
    assert queue.machine.usage.queue_bytes == queue.machine.usage.job_bytes


@pytest.mark.parametrize("how", ["dead parents", "chords"])
def test_abandoned_sets_count_until_the_cluster_is_upgraded(how):
    queue = Tenants()
    queue.machine.level = BUDGETS_LEVEL
    ABANDON[how](queue)
    assert put_reminders(queue) < 0.3
    queue.entry(c.Features(FEATURE_LEVEL))
    assert type(queue.put(session=PRODUCER)) is r.InsertedMany
