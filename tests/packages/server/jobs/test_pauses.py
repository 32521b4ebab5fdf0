"""Pauses of tubes that have neither jobs nor workers."""

import pytest

from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.auth.harness import ROOT, Secured, only
from tests.packages.server.jobs.harness import Policies, Queue

PAUSE = c.Perform(1, o.Pause("mail", ENDLESS_PAUSE_MS))


def pause_and_stop_the_worker(queue, pause=PAUSE):
    assert (1, r.Paused()) in queue.do(c.Watch(2, "mail"), pause, c.CloseSession(2))
    return queue


def is_removed(queue):
    return list(queue.machine.tubes) == ["default"] and not queue.machine.timers


def test_pause_applies_to_later_jobs_and_workers():
    queue = pause_and_stop_the_worker(Policies())
    queue.restarted()
    assert queue.take() == []
    id = queue.put()
    assert queue.take() == []
    assert queue.request(o.Pause("mail", 0)) == r.Paused()
    assert queue.take() == [(id, 0)]


@pytest.mark.parametrize("resume", [c.Perform(1, o.Pause("mail", 0)), c.PauseTube(1, "mail", 0)])
def test_unused_tube_is_removed_when_it_is_resumed(resume):
    queue = pause_and_stop_the_worker(Queue())
    assert queue.do(resume) == [(1, r.Paused())]
    assert is_removed(queue)


@pytest.mark.parametrize("pause", [c.Perform(1, o.Pause("mail", 50)), c.PauseTube(1, "mail", 50)])
def test_unused_tube_is_removed_when_a_shortened_pause_expires(pause):
    queue = pause_and_stop_the_worker(Queue())
    queue.do(pause)
    queue.later(49)
    assert "mail" in queue.machine.tubes
    queue.later(1)
    assert is_removed(queue)


def test_paused_tube_can_be_undeclared():
    queue = Queue()
    queue.do(c.Declare(1, "mail"), PAUSE, c.Undeclare(1, "mail"))
    assert is_removed(queue)


def test_paused_tube_expires():
    queue = pause_and_stop_the_worker(Policies(mail=Policy(expires_ms=5_000)))
    queue.later(5_000)
    assert is_removed(queue)


def test_pause_of_beanstalkd_keeps_no_tube():
    assert is_removed(pause_and_stop_the_worker(Queue(), c.PauseTube(1, "mail", 1_000)))


def test_pause_keeps_no_tube_below_level_10():
    assert is_removed(pause_and_stop_the_worker(Queue(level=9)))


@pytest.mark.parametrize(("max_tubes", "is_kept"), [(2, False), (3, True)])
def test_pause_keeps_a_tube_only_if_there_is_room(max_tubes, is_kept):
    queue = Queue()
    queue.machine.low_memory = c.LowMemory(True, max_tubes, 0)
    assert is_removed(pause_and_stop_the_worker(queue)) != is_kept


class Limited(Secured):
    """Session 1 belongs to a user with a quota of two tubes."""

    def __init__(self):
        super().__init__()
        self.as_user(1, self.user("ann", (g.Right.MANAGE, "*")))
        self.change(g.SetQuota("ann", g.Quota(tubes=2)))

    def pause(self, names, session=1, pause_ms=ENDLESS_PAUSE_MS):
        """Pause tubes while they are watched, restart, and return the tubes that remain."""
        for name in names:
            pause = c.Perform(session, o.Pause(name, pause_ms))
            assert (session, r.Paused()) in self.do(c.Watch(ROOT, name), pause)
            assert self.machine.tubes[name].pause_ms == pause_ms
            self.do(c.Ignore(ROOT, name))
        self.machine = load(dump(self.machine))
        return "".join(sorted(self.machine.tubes.keys() - {"default"}))

    def declare(self, name, session=1):
        return only(self.do(c.Declare(session, name)))


def test_paused_tubes_count_toward_the_quota():
    queue = Limited()
    assert queue.pause("aabc") == "ab"
    assert queue.declare("c") == r.OverQuota()
    assert queue.pause("d", ROOT) == "abd"
    assert queue.pause("ad") == "abd"
    assert queue.declare("d") == r.OverQuota()


@pytest.mark.parametrize(
    "end",
    [
        lambda queue: queue.pause("a", ROOT, 0),
        lambda queue: (queue.pause("a", 1, 50), queue.later(50)),
        lambda queue: (queue.declare("a", ROOT), queue.do(c.Undeclare(ROOT, "a"))),
    ],
    ids=["resumed", "expired", "undeclared"],
)
def test_tube_that_a_pause_no_longer_keeps_frees_the_quota(end):
    queue = Limited()
    queue.pause("ab")
    end(queue)
    assert queue.pause("cd") == "bc"


def test_tube_that_is_declared_and_paused_counts_once():
    queue = Limited()
    queue.declare("a")
    assert queue.pause("abc") == "ab"
    assert queue.declare("b") == r.Declared(True)
    queue.do(c.Undeclare(1, "a"))
    assert queue.pause("cd") == "bc"


def test_paused_tubes_do_not_count_below_level_11():
    queue = Limited()
    queue.machine.level = 10
    assert queue.pause("abc") == "abc"
    assert queue.declare("d") == r.Declared(True)
