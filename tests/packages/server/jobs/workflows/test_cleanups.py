"""Jobs that are cancelled, replaced or overdue after their steps have begun."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals


def start_cleanup(queue, **options):
    queue.cancel(id := queue.sleeper(**options))
    queue.restarted()
    job = queue.reserve()
    assert (job.id, job.is_cancelled, job.needs_cleanup) == (id, True, True)
    return id


def test_job_is_pending_until_it_has_cleaned_up_and_then_has_no_result():
    queue = Journals(mail=Policy(retain_ms=HOUR_MS))
    id = start_cleanup(queue, unique=o.Unique("a"))
    assert (queue.outcome(id), queue.info(id).is_cancelled) == ("pending", True)
    assert not queue.send(unique=o.Unique("a")).is_repeat
    queue.cancel(id)
    queue.change(o.Touch, id)
    assert queue.stop_notices == []
    queue.change(o.Delete, id, result=b"shipped")
    assert queue.outcome(id) == "cancelled"
    assert queue.machine.policies.finished.find(id, queue.now) is None


def test_lasting_key_stays_with_the_cancelled_job():
    queue, key = Journals(mail=Policy(retain_ms=HOUR_MS)), o.Unique("a", is_lasting=True)
    id = start_cleanup(queue, unique=key)
    assert queue.send(unique=key) == r.InsertedMany(id, 1, True)
    queue.finish(id)
    assert queue.send(unique=key) == r.InsertedMany(id, 1, True)


def test_job_that_has_only_received_signals_is_removed():
    queue = Journals()
    queue.request(o.Signal(id := queue.add(), "a", b"1", repeats=True))
    queue.cancel(id)
    assert (queue.outcome(id), queue.is_empty()) == ("cancelled", True)


@pytest.mark.parametrize("end", [o.Release, o.Fail, o.DeadLetter, o.Bury, None])
def test_running_job_cleans_up_after_any_end_of_its_attempt(end):
    queue = Journals(mail=Policy(max_attempts=1))
    queue.cancel(id := queue.add("reserved"))
    queue.store(id)
    if end is None:
        queue.lose_worker()
        queue.do(c.Attach(11, b"worker", "alpha"))
    else:
        queue.change(end, id)
    job = queue.reserve()
    assert (job.needs_cleanup, job.failures, job.checkpoints) == (True, 0, 1)


def test_running_job_that_finishes_is_done():
    queue = Journals()
    queue.store(id := queue.add("reserved"))
    queue.cancel(id)
    queue.finish(id)
    assert (queue.outcome(id), queue.is_empty()) == ("done", True)


@pytest.mark.parametrize("fields", [{}, {"is_unfinished": True}, {"is_snooze": True}])
def test_only_the_plain_release_of_an_old_worker_ends_the_cleanup(fields):
    queue = Journals()
    queue.change(o.Release, id := start_cleanup(queue), **fields)
    assert queue.outcome(id) == ("pending" if fields else "cancelled")


def test_cleanup_has_no_successors():
    queue = Journals()
    id = start_cleanup(queue)
    assert queue.request(o.DeleteAndPut((id, 0), [o.Put("mail", [JOB])])) == r.UnchangedJobs([id])
    assert (queue.outcome(id), queue.is_empty()) == ("cancelled", True)


def test_each_job_of_a_bulk_delete_has_its_own_outcome():
    queue = Journals()
    ids = [queue.add("reserved"), start_cleanup(queue), queue.add("reserved")]
    queue.finish(*ids)
    assert [queue.outcome(id) for id in ids] == ["done", "cancelled", "done"]


def test_failed_cleanup_is_an_ordinary_dead_letter_until_its_replay():
    queue = Journals(mail=Policy(max_attempts=1, dead_letter="dead"))
    queue.fail(id := start_cleanup(queue))
    assert queue.outcome(id) == "dead"
    assert not queue.reserve("dead").is_cancelled
    queue.change(o.Release, id)
    queue.request(o.Replay(o.Selection("dead"), "move"))
    assert queue.reserve().needs_cleanup


@pytest.mark.parametrize("end", [o.DeadLetter, o.Bury])
def test_cancelling_a_stopped_cleanup_removes_it_with_its_children(end):
    queue = Journals()
    queue.spawn(id := start_cleanup(queue))
    queue.change(end, id)
    queue.cancel(id)
    queue.later(1)
    assert queue.is_empty()


def test_descendants_are_cancelled_alike_but_not_the_children_of_the_cleanup():
    queue = Journals()
    id = queue.add("reserved")
    begun = queue.spawn(id, "begun", "other").child
    queue.reserve("other")
    grandchild, ready = queue.spawn(begun, tube="other").child, queue.spawn(id, tube="other").child
    for each in id, begun:
        queue.suspend(each)
    queue.cancel(id)
    assert [queue.outcome(each) for each in (ready, grandchild)] == ["cancelled"] * 2
    assert (queue.reserve().needs_cleanup, queue.reserve("other").needs_cleanup) == (True, True)
    refund = queue.spawn(id, "refund", "other").child
    queue.finish(id, begun)
    queue.later(1)
    assert queue.drain("other") == [refund]
    queue.later(1)
    assert queue.is_empty()


def test_damaged_job_is_not_set_aside_while_its_children_are_cancelled():
    queue = Journals()
    child = queue.spawn(id := queue.add("reserved"), tube="other").child
    queue.suspend(id)
    queue.do(c.Perform(1, o.CancelJobs([id])), c.SetAside(1, id, queue.machine.jobs[id].token, 0))
    assert (queue.outcome(child), queue.reserve().needs_cleanup) == ("cancelled", True)


def test_cancelled_child_cannot_continue_in_a_sibling():
    queue = Journals()
    child = queue.spawn(id := queue.add("reserved")).child
    queue.suspend(id)
    queue.reserve("packs")
    queue.cancel(id)
    sibling = o.Put("packs", [JOB], parent=id, running_job=child)
    assert queue.request(sibling) == r.NotFound()
    assert queue.request(o.DeleteAndPut((child, 0), [sibling])) == r.NotFound()


def test_parent_and_group_wait_for_the_cleanup():
    queue = Journals(mail=Policy(is_ordered=True))
    parent = queue.open()
    id = start_cleanup(queue, parent=parent, group="a")
    later = queue.add(group="a")
    queue.close(parent)
    queue.suspend(id)
    assert (queue.ids(), queue.ids("parents")) == ([], [])
    queue.signal(id)
    assert queue.drain() == [id, later]
    assert (queue.ids("parents"), queue.children(parent).cancelled) == ([parent], 1)


def test_replacement_waits_for_the_cleanup():
    queue = Journals()
    queue.store(id := queue.add("reserved", unique=o.Unique("a")))
    new = queue.add(unique=o.Unique("a", replaces=True))
    queue.cancel(id)
    for _ in range(2):
        queue.change(o.Fail, id, unless_backoff=True)
        assert queue.ids() == [id]
    queue.finish(id)
    assert queue.ids() == [new]


@pytest.mark.parametrize("state", ["suspended", "reserved", "buried"])
def test_replaced_job_cleans_up_first(state):
    queue, key = Journals(), o.Unique("a", replaces=True)
    queue.store(id := queue.add("reserved", unique=key))
    if state == "suspended":
        queue.suspend(id)
    elif state == "buried":
        queue.change(o.Bury, id)
    new = queue.add(unique=key)
    assert queue.send(unique=key).first == new != id
    if state == "reserved":
        queue.suspend(id)
    job = queue.reserve()
    assert (job.id, job.needs_cleanup, queue.ids()) == (id, True, [])
    queue.finish(id)
    assert (queue.outcome(id), queue.ids()) == ("cancelled", [new])


def test_replacement_does_not_wait_for_a_job_that_it_has_evicted():
    queue = Journals(mail=Policy(max_jobs=1, overflow="drop_oldest"))
    queue.signal(queue.sleeper(unique=o.Unique("a")))
    queue.later(1)
    new = queue.add(unique=o.Unique("a", replaces=True))
    assert queue.drain() == [new]
    assert queue.is_empty()


@pytest.mark.parametrize("dead_letter", ["", "dead"])
def test_dead_job_cleans_up_in_its_tube_and_at_the_front_of_its_group(dead_letter):
    policy = Policy(max_attempts=1, dead_letter=dead_letter, is_ordered=True, holds_on_dead=True)
    queue = Journals(mail=policy)
    queue.store(id := queue.add("reserved", group="a", unique=o.Unique("a")))
    later = queue.add(group="a")
    queue.fail(id)
    queue.cancel(id)
    queue.restarted()
    job = queue.reserve()
    assert (job.id, job.needs_cleanup, job.failures) == (id, True, 0)
    queue.finish(id)
    assert (queue.outcome(id), queue.drain(), queue.is_empty()) == ("cancelled", [later], True)
    assert "dead" not in queue.machine.tubes


def test_dead_letter_whose_task_has_stored_a_step_does_not_clean_up():
    queue = Journals(mail=Policy(max_attempts=1, dead_letter="dead"))
    queue.store(id := queue.add("reserved"))
    queue.fail(id)
    queue.reserve("dead")
    queue.store(id, "step:refund")
    queue.suspend(id)
    queue.cancel(id)
    assert queue.is_empty()


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("first_step_ms", [0, 2_000])
def test_time_to_live_ends_when_the_steps_begin(is_own, first_step_ms):
    queue = Journals(mail=Policy(ttl_ms=0 if is_own else 1_000))
    id = queue.add("reserved", ttl_ms=1_000 * is_own)
    queue.later(first_step_ms)
    queue.store(id)
    queue.suspend(id)
    queue.later(2_000)
    assert (queue.outcome(id), queue.info(id).ttl_ms) == ("pending", None)
    queue.cancel(id)
    queue.later(2_000)
    job = queue.reserve()
    assert (job.needs_cleanup, job.ttl_left_ms) == (True, None)


def test_dead_letter_with_steps_expires():
    queue = Journals(mail=Policy(max_attempts=1, dead_letter="dead"), dead=Policy(ttl_ms=1_000))
    queue.store(id := queue.add("reserved"))
    queue.fail(id)
    queue.later(2_000)
    assert queue.is_empty()


@pytest.mark.parametrize("end", ["expiry", "replacement", "death"])
def test_job_ends_without_a_cleanup_at_level_12(end):
    queue = Journals()
    queue.machine.level = 12
    queue.store(id := queue.add("reserved", ttl_ms=1_000, unique=o.Unique("a")))
    if end == "death":
        queue.change(o.DeadLetter, id)
        queue.cancel(id)
    else:
        queue.suspend(id)
    if end == "replacement":
        assert queue.send(unique=o.Unique("a", replaces=True)).first == id
    else:
        queue.later(2_000)
    assert id not in queue.machine.workflows.journals
