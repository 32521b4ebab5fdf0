"""Jobs with several waits or failed tries, and what the cluster tells their workers."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import required_level
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals


@pytest.mark.parametrize("level", [12, 13])
def test_worker_learns_of_signals_and_deaths_from_level_13(level):
    queue, is_new = Journals(), level == 13
    queue.machine.level = level
    job = (queue.add(), queue.reserve().token)
    assert queue.request(o.Checkpoint(job, "step:a")).count == is_new
    queue.request(o.Signal(job[0], "go", b"1"))
    assert ((11, r.RequestReply(0, r.JournalNotice(*job, 2))) in queue.answers) is is_new
    queue.change(o.Bury, job[0])
    assert queue.info(job[0]).checkpoints == 2 + is_new


def test_new_names_and_single_children_require_level_13():
    waits = o.Wakeup("signal#2:a", 0), o.Wakeup("result:a", 0, child_ids=(1,))
    operations = [o.Checkpoint((1, 1), name) for name in ("step#2:a", "error/1:a", "cancel:")]
    assert set(map(required_level, [*operations, *waits])) == {13}
    race = o.Wakeup("signal:a", 0, others=("signal#2:b",))
    assert required_level(o.Release([(1, 1)], until=race, is_unfinished=True)) == 12


@pytest.mark.parametrize("end", [o.Delete, o.DeadLetter])
def test_job_wakes_only_with_the_child_that_it_awaits(end):
    queue = Journals()
    id = queue.add("reserved")
    other, awaited, _ = (queue.spawn(id, name).child for name in "abc")
    until = o.Wakeup("deadline:b", 3, others=("result:b",), child_ids=(awaited,))
    queue.change(o.Release, id, delay_ms=HOUR_MS, until=until)
    queue.ids("packs")
    assert queue.info(id).other_awaits == ("result:b",)
    queue.finish(other)
    assert queue.ids() == []
    queue.change(end, awaited)
    assert (queue.ids(), queue.info(id).other_awaits) == ([id], ())
    queue.change(o.Release, id, delay_ms=HOUR_MS, until=until)
    assert queue.ids() == [id]


def test_job_can_await_a_child_that_was_revived():
    queue = Journals(packs=Policy(max_attempts=1))
    id = queue.add("reserved")
    child, _ = (queue.spawn(id, name).child for name in "ab")
    queue.ids("packs")
    queue.change(o.DeadLetter, child)
    queue.request(o.KickJobs([child]))
    until = o.Wakeup("result:a", 2, child_ids=(child,))
    queue.change(o.Release, id, delay_ms=HOUR_MS, until=until)
    assert (queue.ids(), queue.ids("packs")) == ([], [child])
    queue.restarted()
    queue.finish(child)
    assert queue.ids() == [id]


def test_failed_try_is_recorded_but_not_counted_and_a_kick_ends_its_backoff():
    queue = Journals(mail=Policy(max_attempts=1, backoff_ms=(5,)))
    id = queue.add("reserved")
    for count, kick in enumerate(["kick:", "kick#2:"]):
        until = o.Wakeup("signal:go", count, others=("error/1:a",))
        queue.change(o.Fail, id, delay_ms=HOUR_MS, error="down", until=until)
        info = queue.info(id)
        assert (info.failures, info.error, info.left_ms) == (0, "down", HOUR_MS)
        assert (info.awaits, len(info.failed_attempts)) == ("signal:go", count + 1)
        queue.request(o.KickJobs([id]))
        assert (queue.ids(), list(queue.values(id))[-1]) == ([id], kick)
