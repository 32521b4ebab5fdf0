"""Replays of jobs whose failure a parent or a dead letter task has handled."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.workflows.harness import Journals

WITH_DEAD_LETTERS = Policy(max_attempts=1, dead_letter="dead")


def replay(queue, tube, action="move", to=""):
    queue.restarted()
    reply = queue.request(o.Replay(o.Selection(tube), action, to))
    return reply.done, reply.skipped


@pytest.mark.parametrize(
    ("tube", "action"), [("packs", "move"), ("packs", "kick"), ("dead", "move")]
)
def test_only_the_handled_child_is_skipped_unless_its_tube_is_named(tube, action):
    queue = Journals(packs=Policy(max_attempts=1, dead_letter="dead" if tube == "dead" else ""))
    parent = queue.add("reserved")
    first = queue.spawn(parent).child
    second = queue.store(parent, "child#2:a", b"", child=o.Put("packs", [JOB])).child
    for id in queue.ids("packs"):
        queue.fail(id)
    queue.store(parent, "failure#2:a")
    queue.finish(parent)
    assert (replay(queue, tube, action), queue.drain("packs")) == ((1, 1), [first])
    assert (replay(queue, tube, to="packs"), queue.drain("packs")) == ((1, 0), [second])
    assert queue.is_empty()


@pytest.mark.parametrize("body", [b"1", b"", b"x", b"9" * 5_000])
def test_job_cannot_handle_the_failure_of_a_stranger(body):
    queue = Journals()
    queue.change(o.DeadLetter, queue.add("reserved"))
    queue.store(id := queue.add("reserved"), "child:a", body)
    queue.store(id, "failure:a")
    assert replay(queue, "mail") == (1, 0)


@pytest.mark.parametrize("has_steps", [False, True])
@pytest.mark.parametrize("is_handled", [False, True])
def test_dead_letter_is_skipped_once_its_task_has_stored_a_step(has_steps, is_handled):
    queue = Journals(mail=WITH_DEAD_LETTERS)
    id = queue.add("reserved")
    if has_steps:
        queue.store(id)
    queue.fail(id)
    queue.signal(id)
    queue.reserve("dead")
    if is_handled:
        queue.store(id, "step:refund")
    queue.change(o.Bury, id)
    assert replay(queue, "dead") == (not is_handled, is_handled)
    assert replay(queue, "dead", "kick") == (is_handled, 0)


def test_dead_letter_task_that_has_died_is_replayed():
    queue = Journals(mail=WITH_DEAD_LETTERS, dead=Policy(max_attempts=1))
    queue.fail(id := queue.add("reserved"))
    queue.reserve("dead")
    queue.store(id, "step:refund")
    queue.fail(id)
    assert (replay(queue, "dead"), queue.ids("dead")) == ((1, 0), [id])


def test_steps_before_a_death_at_level_12_do_not_count():
    queue = Journals(mail=WITH_DEAD_LETTERS)
    queue.machine.level = 12
    queue.store(id := queue.add("reserved"))
    queue.later(1)
    queue.fail(id)
    queue.machine.level = 13
    assert replay(queue, "dead") == (1, 0)
