"""Parent jobs."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.search import Search
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.tracking.search import select_jobs
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED
from tests.packages.server.jobs.workflows.harness import OPEN_MS, Flows


def with_child(policy=None, **options):
    """Return a queue in which the closed parent 1 has the child 2."""
    queue = Flows(mail=policy)
    queue.add(parent=queue.open(), **options)
    assert queue.close(1) == CHANGED
    return queue


@pytest.mark.parametrize("closes_first", [False, True])
def test_a_parent_becomes_ready_once_when_it_is_closed_and_its_children_have_ended(closes_first):
    queue = Flows()
    queue.add(count=2, parent=queue.open())
    steps = [lambda: queue.finish(*queue.ids(count=1))] * 2
    steps.insert(0 if closes_first else 2, lambda: queue.close(1))
    for step in steps:
        assert queue.ids("parents") == []
        step()
    assert queue.reserve("parents").children == r.Children(False, 2, 0, 0, done=2)
    assert queue.close(1) == CHANGED
    queue.finish(1)
    assert queue.count_events(JobEventKind.DELAY_EXPIRED) == 1
    assert queue.is_empty()


def test_a_parent_without_children_is_ready_at_once():
    queue = Flows()
    queue.close(queue.open())
    assert queue.where(1) == ("parents", "ready")


def fail_twice(queue):
    for _ in range(2):
        queue.fail(*queue.ids())


@pytest.mark.parametrize(
    ("policy", "end", "outcome"),
    [
        (Policy(3, backoff_ms=(0,)), lambda queue: (fail_twice(queue), queue.drain()), "done"),
        (Policy(2), fail_twice, "dead"),
        (Policy(2, dead_letter="dead"), fail_twice, "dead"),
        (None, lambda queue: queue.cancel(2), "cancelled"),
        (None, lambda queue: (queue.ids(), queue.cancel(2), queue.lose_worker()), "cancelled"),
        (Policy(ttl_ms=100), lambda queue: queue.later(100), "expired"),
        (Policy(expires_ms=1_000), lambda queue: queue.later(1_000), "expired"),
        (None, lambda queue: queue.finish(2), "removed"),
        (None, lambda queue: queue.request(o.Clear("mail", "ready")), "removed"),
        (Policy(max_jobs=1, overflow="drop_oldest"), lambda queue: queue.put(), "removed"),
    ],
)
def test_each_end_of_a_child_counts_once(policy, end, outcome):
    queue = with_child(policy)
    end(queue)
    assert queue.children(1) == r.Children(False, 1, 0, 0, **{outcome: 1})
    assert queue.where(1) == ("parents", "ready")


def test_a_buried_child_keeps_its_parent_waiting():
    queue = with_child()
    queue.change(o.Bury, *queue.ids())
    assert queue.children(1) == r.Children(False, 1, 1, 1)
    assert queue.ids("parents") == []
    queue.request(o.KickJobs([2]))
    assert queue.children(1) == r.Children(False, 1, 1, 0)
    assert queue.drain() + queue.drain("parents") == [2, 1]


def test_a_replay_does_not_reopen_a_parent():
    queue = with_child(Policy(2, dead_letter="dead"))
    fail_twice(queue)
    queue.request(o.Replay(o.Selection("dead"), "move"))
    assert queue.where(1) == ("parents", "ready")
    assert queue.drain() == [2]
    assert queue.children(1) == r.Children(False, 1, 0, 0, dead=1)


def find(queue, state, tube="mail", parent=1):
    queue.restarted()
    search = Search(tube, state, parent=parent)
    return [job.id for job in select_jobs(queue.machine, search, queue.machine.tubes, 0, 9).jobs]


@pytest.mark.parametrize("dead_letter", ["", "dead"])
def test_a_search_finds_the_dead_children_of_a_parent_even_after_it_has_run(dead_letter):
    queue = with_child(Policy(1, dead_letter=dead_letter))
    queue.add()
    queue.change(o.Fail, *queue.ids())
    assert (queue.children(1).dead, find(queue, "dead")) == (1, [2])
    assert queue.drain("parents") == [1]
    assert (find(queue, "dead"), find(queue, "dead", parent=3)) == ([2], [])
    assert find(queue, "", dead_letter or "mail") == []
    queue.finish(2, 3)
    assert queue.is_empty()


def test_a_replayed_child_is_found_if_it_dies_again():
    queue = with_child(Policy(1, dead_letter="dead"))
    queue.fail(*queue.ids())
    queue.request(o.Replay(o.Selection("dead"), "move"))
    assert (find(queue, "dead"), find(queue, ""), queue.reserve().parent) == ([], [], 0)
    queue.fail(2)
    assert (queue.children(1).dead, find(queue, "dead")) == (1, [2])


def test_a_dead_child_forgets_its_parent_at_level_8():
    queue = with_child(Policy(1))
    queue.machine.level = 8
    queue.fail(*queue.ids())
    assert find(queue, "dead") == []


def test_children_can_be_added_only_while_the_parent_waits():
    queue = with_child()
    sibling = queue.add(parent=queue.reserve().parent)
    queue.finish(2)
    assert queue.ids("parents") == []
    assert queue.drain() == [sibling]
    plain = queue.add("delayed")
    assert [queue.send(parent=id) for id in (1, plain, 99)] == [r.NotFound()] * 3
    assert queue.close(plain) == r.UnchangedJobs([plain])


def put_back(queue, id, **options):
    command = c.PutBack(1, id, "mail", JOB.pri, JOB.ttr_ms, JOB.body, **options)
    assert queue.do(command) == [(1, r.Inserted(id))]


def test_a_parent_waits_again_for_a_child_that_is_put_back():
    queue = with_child(count=2)
    queue.finish(*queue.ids(count=1))
    put_back(queue, 2, parent=1)
    assert queue.children(1) == r.Children(False, 2, 2, 0)
    queue.finish(queue.ids()[1])
    assert queue.ids("parents") == []
    queue.finish(2)
    assert queue.children(1) == r.Children(False, 2, 0, 0, done=2)
    assert queue.drain("parents") == [1]


def test_a_child_that_is_put_back_does_not_reopen_a_parent():
    queue = with_child()
    queue.drain()
    put_back(queue, 2, parent=1)
    assert queue.children(1) == r.Children(False, 1, 0, 0, done=1)
    assert queue.drain("parents") + queue.drain() == [1, 2]


@pytest.mark.parametrize(("level", "order"), [(8, [2, 1]), (9, [1, 2])])
def test_a_job_that_is_put_back_returns_to_the_front_of_its_group(level, order):
    queue = Flows(mail=Policy(is_ordered=True))
    queue.machine.level = level
    queue.add(count=2, group="g")
    queue.finish(*queue.ids())
    put_back(queue, 1, group="g")
    assert queue.drain() == order


def test_a_child_can_be_a_parent():
    queue = Flows()
    queue.add(parent=queue.open(parent=queue.open()))
    queue.close(1)
    queue.close(2)
    assert queue.drain("parents") + queue.drain() + queue.drain("parents") == [3, 2, 1]
    assert queue.is_empty()


def test_a_parent_that_is_not_closed_expires_and_its_children_run():
    queue = Flows()
    queue.add(parent=queue.open())
    queue.restarted()
    queue.later(OPEN_MS - 1)
    assert queue.where(1) == ("parents", "delayed")
    queue.later(1)
    assert queue.outcome(1, ["parents"]) == "expired"
    assert queue.drain() == [2]
    assert queue.is_empty()


@pytest.mark.parametrize("end", [lambda queue: queue.later(100), lambda queue: queue.finish(1)])
def test_a_child_puts_jobs_without_a_parent_after_its_parent_has_expired_or_been_deleted(end):
    queue = Flows()
    queue.add(parent=queue.add(tube="parents", open_ms=100))
    job = queue.reserve()
    end(queue)
    assert queue.send(parent=job.parent) == r.InsertedMany(3, 1, False)
    step = o.DeleteAndPut((job.id, job.token), [o.Put("mail", [JOB], parent=job.parent)])
    assert queue.request(step) == r.InsertedMany(4, 1, False)
    queue.restarted()
    assert [queue.reserve().parent for _ in range(2)] == [0, 0]
    queue.finish(3, 4)
    assert queue.is_empty()


def test_a_cancelled_or_finished_parent_accepts_no_children():
    queue = with_child()
    queue.reserve()
    queue.cancel(1)
    queue.close(finished := queue.open())
    assert queue.drain("parents") == [finished]
    assert [queue.send(parent=id) for id in (1, finished)] == [r.NotFound()] * 2


def test_a_deleted_parent_accepts_no_children_at_level_8():
    queue = with_child()
    queue.machine.level = 8
    queue.finish(1)
    assert queue.send(parent=1) == r.NotFound()


def test_a_waiting_parent_looks_delayed_and_cannot_be_made_ready():
    queue = with_child()
    assert (queue.job(1)["state"], queue.job(1)["time-left"]) == ("delayed", 0)
    assert queue.request(o.Kick("parents", 5)) == r.Kicked(0)
    assert queue.request(o.KickJobs([1])) == r.UnchangedJobs([1])
    assert queue.do(c.ReserveJob(2, 1)) == [(2, r.NotFound())]


def test_the_time_to_live_of_a_parent_starts_when_its_wait_ends():
    queue = Flows()
    queue.open(ttl_ms=100)
    queue.later(1_000)
    queue.close(1)
    queue.later(99)
    assert queue.where(1) == ("parents", "ready")
    queue.later(1)
    assert queue.is_empty()


def test_cancelling_a_parent_cancels_its_descendants():
    queue = with_child()
    queue.ids()
    queue.request(o.Put("mail", [JOB] * 2, parent=queue.open(parent=1)))
    queue.cancel(1)
    assert queue.stop_notices == [(2, "cancelled")]
    queue.change(o.Release, 2)
    assert {queue.outcome(id, ["mail", "parents"]) for id in range(1, 6)} == {"cancelled"}
    assert queue.is_empty()


@pytest.mark.parametrize(("level", "unchanged"), [(10, [1, 2]), (11, [2])])
def test_closing_can_be_repeated_after_the_parent_has_run(level, unchanged):
    queue = Flows()
    queue.machine.level = level
    queue.close(queue.open())
    queue.cancel(queue.open())
    queue.later(1)
    assert queue.drain("parents") == [1]
    assert queue.request(o.CloseParents([1, 2])) == r.UnchangedJobs(unchanged)
