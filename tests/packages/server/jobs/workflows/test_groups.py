"""Fairness, limits and order of groups."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED, TTR_MS
from tests.packages.server.jobs.workflows.harness import Flows, new_job

ORDERED = Policy(is_ordered=True)


def test_groups_and_jobs_without_a_group_are_served_in_turn():
    queue = Flows()
    for group in ("a", "", "b"):
        queue.add(count=3, group=group)
    assert queue.drain() == [1, 4, 7, 2, 5, 8, 3, 6, 9]
    assert queue.is_empty()


@pytest.mark.parametrize(("busy", "quiet"), [("busy", "quiet"), ("", "quiet"), ("busy", "")])
def test_a_quiet_group_is_among_the_next_two(busy, quiet):
    queue = Flows()
    queue.add(count=50, group=busy)
    queue.ids(count=5)
    assert queue.add(group=quiet) in queue.ids(count=2)


def test_priority_comes_before_the_turn():
    queue = Flows()
    queue.add(group="a")
    queue.request(o.Put("mail", [new_job(pri=0)] * 2, group="b"))
    assert queue.drain() == [2, 3, 1]


def test_group_concurrency_limits_each_group_but_not_other_jobs():
    queue = Flows(mail=Policy(group_concurrency=2))
    for group in ("a", "b", ""):
        queue.add(count=3, group=group)
    counts = queue.machine.tubes["mail"].counts
    assert (counts.ready, counts.blocked) == (7, 2)
    assert sorted(queue.ids()) == [1, 2, 4, 5, 7, 8, 9]
    queue.finish(4)
    assert queue.ids() == [6]


def test_priorities_apply_only_between_the_first_jobs_of_ordered_groups():
    queue = Flows(mail=ORDERED)
    queue.request(o.Put("mail", [new_job(pri=9), new_job(pri=0)], group="a"))
    queue.send(new_job(pri=5), group="b")
    assert queue.drain() == [3, 1, 2]


@pytest.mark.parametrize(
    "interrupt",
    [
        lambda queue: queue.fail(1, delay=1_000),
        lambda queue: queue.change(o.Release, 1, delay_ms=1_000, pri=4_000),
        lambda queue: queue.later(TTR_MS),
    ],
    ids=["fail", "release", "timeout"],
)
def test_a_retry_blocks_its_group(interrupt):
    queue = Flows(mail=Policy(backoff_ms=(1_000,), is_ordered=True))
    queue.add(count=2, group="a")
    assert queue.ids() == [1]
    interrupt(queue)
    assert queue.ids() == []
    queue.later(2_000)
    assert queue.drain() == [1, 2]


def test_a_delayed_job_takes_its_place_when_it_is_due():
    queue = Flows(mail=ORDERED)
    queue.request(o.Put("mail", [new_job(delay_ms=500), JOB], group="a"))
    queue.later(500)
    queue.add(group="a")
    assert queue.drain() == [2, 1, 3]


def stop_first_job(how, holds):
    dead_letter = "dead" if how == "moved" else ""
    queue = Flows(mail=Policy(dead_letter=dead_letter, is_ordered=True, holds_on_dead=holds))
    queue.add(count=2, group="a")
    queue.change(o.Bury if how == "buried" else o.DeadLetter, *queue.ids())
    return queue


@pytest.mark.parametrize("how", ["buried", "dead", "moved"])
def test_a_group_continues_after_a_dead_job(how):
    assert stop_first_job(how, holds=False).drain() == [2]


@pytest.mark.parametrize("how", ["buried", "dead", "moved"])
@pytest.mark.parametrize("action", ["return", "delete", "cancel", "unset"])
def test_a_held_group_waits_for_an_operator(how, action):
    queue = stop_first_job(how, holds=True)
    assert queue.ids() == []
    replay = o.Replay(o.Selection("dead"), "move")
    operation = {
        "return": replay if how == "moved" else o.KickJobs([1]),
        "delete": o.Delete([(1, 0)]),
        "cancel": o.CancelJobs([1]),
        "unset": o.SetPolicies([PolicyChange("mail", ORDERED)]),
    }[action]
    queue.request(operation)
    assert queue.drain() == ([1, 2] if action == "return" else [2])
    assert action == "unset" or queue.is_empty()


@pytest.mark.parametrize("group", ["", "a"])
def test_jobs_that_are_put_as_buried_reach_no_worker_until_they_are_kicked(group):
    queue = Flows()
    assert queue.do(c.Watch(2, "mail"), c.Reserve(2, None)) == [(2, r.Watching(2))]
    queue.add(count=2, group=group, is_buried=True)
    assert [queue.job(id)["state"] for id in (1, 2)] == ["buried"] * 2
    queue.do(c.CloseSession(2))
    assert queue.ids() == []
    assert queue.request(o.Kick("mail", 2)) == r.Kicked(2)
    assert queue.drain() == [1, 2]


def test_a_job_that_is_put_as_buried_holds_its_group_only_if_it_is_first():
    queue = Flows(mail=Policy(is_ordered=True, holds_on_dead=True))
    for group, is_buried in [("a", True), ("a", False), ("b", False), ("b", True), ("b", False)]:
        queue.add(group=group, is_buried=is_buried)
    assert queue.drain() == [3, 5]
    assert queue.request(o.KickJobs([1])) == r.UnchangedJobs([])
    assert queue.drain() == [1, 2]


@pytest.mark.parametrize(("level", "started"), [(10, [2]), (11, [])])
def test_a_kick_in_the_dead_letter_tube_does_not_end_a_hold(level, started):
    queue = stop_first_job("moved", holds=True)
    queue.machine.level = level
    queue.change(o.DeadLetter, *queue.ids("dead"))
    assert queue.request(o.KickJobs([1])) == r.UnchangedJobs([])
    assert queue.drain() == started
    assert queue.drain("dead") + started + queue.drain() == [1, 2]


def test_a_hold_outlives_the_other_jobs_of_its_group():
    queue = stop_first_job("moved", holds=True)
    queue.cancel(2)
    later = queue.add(group="a")
    assert queue.ids() == []
    assert queue.drain("dead") == [1]
    assert queue.drain() == [later]


@pytest.mark.parametrize(("level", "started"), [(9, 3), (10, 4)])
@pytest.mark.parametrize(
    "operation", [o.CancelJobs([1]), o.CancelJobs([2, 3]), o.Delete([(2, 0), (3, 0)])]
)
def test_removing_several_jobs_of_a_held_group_starts_none_of_them(operation, level, started):
    queue = Flows(mail=Policy(is_ordered=True, holds_on_dead=True))
    queue.machine.level = level
    queue.add("buried", count=2, group="a", parent=queue.open())
    queue.add(group="a")
    queue.do(c.Watch(2, "mail"), c.Reserve(2, None))
    queue.request(operation)
    assert (2, r.Reserved(started, JOB.body, 2)) in queue.answers


def test_a_line_client_that_waits_receives_the_next_job_of_a_group():
    queue = Flows(mail=ORDERED)
    queue.add(count=2, group="a")
    assert queue.ids() == [1]
    assert queue.do(c.Watch(2, "mail"), c.Reserve(2, None)) == [(2, r.Watching(2))]
    assert queue.job(2)["state"] == "ready"
    queue.finish(1)
    assert (2, r.Reserved(2, JOB.body, 2)) in queue.answers


def test_reserve_by_id_ignores_the_rules_but_blocks_the_group():
    queue = Flows(mail=ORDERED)
    queue.add(count=2, group="a")
    assert type(queue.do(c.ReserveJob(2, 2))[-1][1]) is r.Reserved
    assert queue.ids() == []
    queue.do(c.Release(2, 2, 0, 0))
    assert queue.drain() == [1, 2]


@pytest.mark.parametrize("how", ["expired", "evicted", "cancelled"])
def test_a_removed_job_leaves_its_group(how):
    queue = Flows(mail=Policy(max_jobs=2, overflow="drop_oldest", is_ordered=True))
    queue.add(group="a", ttl_ms=100)
    queue.add(group="a")
    if how == "expired":
        queue.later(100)
    elif how == "evicted":
        queue.add(group="a")
    else:
        assert queue.cancel(1) == CHANGED
    assert queue.ids() == [2]


def test_a_new_policy_applies_to_the_next_command():
    queue = Flows()
    queue.add(count=3, group="a")
    set_ordered = c.SetPolicies(1, [PolicyChange("mail", ORDERED)])
    queue.do(set_ordered, c.Perform(2, o.Reserve(["mail"], 3, 0)), c.Watch(3, "mail"))
    queue.do(c.Reserve(3, None))
    assert queue.machine.counts.reserved == 1


def test_removing_the_policy_unblocks_a_waiting_worker():
    queue = Flows(mail=ORDERED)
    queue.add(count=2, group="a")
    queue.ids()
    queue.do(c.Watch(2, "mail"), c.Reserve(2, None))
    queue.set(mail=None)
    assert queue.where(2) == ("mail", "reserved")


def test_jobs_that_are_put_without_a_group_are_ordered_too():
    queue = Flows(mail=Policy(is_ordered=True))
    queue.request(o.Put("mail", [new_job()] * 2))
    queue.do(*[c.Put(1, 0, 0, 60_000, b"", "mail")] * 5)
    queue.add(unique=o.Unique("a"))
    queue.add()
    queue.add(unique=o.Unique("a", replaces=True))
    assert queue.ids() == [1]
    queue.request(o.DeleteAndPut((1, 0), [o.Put("mail", [new_job(pri=0)])]))
    assert queue.drain() == list(range(2, 11))
    assert queue.is_empty()


def test_jobs_without_a_group_are_not_ordered_at_level_12():
    queue = Flows(mail=Policy(is_ordered=True))
    queue.machine.level = 12
    assert [queue.add(), queue.add()] == queue.ids()


def test_retry_of_a_framework_keeps_the_place_in_its_group():
    queue = Flows(mail=Policy(is_ordered=True))
    failed, later = queue.add("reserved", group="a"), queue.add(group="a")
    other = queue.add(group="b")
    retry, stranger = (
        queue.send(new_job(delay_ms=1_000), group=name, is_retry=True, running_job=failed).first
        for name in "ab"
    )
    queue.finish(failed)
    assert queue.drain() == [other]
    queue.later(1_000)
    assert [id for id in queue.drain() if id != stranger] == [retry, later]


def test_child_in_the_ordered_tube_of_its_parent_joins_no_default_group():
    queue = Flows(mail=Policy(is_ordered=True), other=Policy(is_ordered=True))
    parent = queue.add(open_ms=60_000)
    near = [queue.send(parent=parent).first for _ in range(2)]
    far = [queue.send(tube="other", parent=parent).first for _ in range(2)]
    assert (queue.ids(), queue.ids("other")) == (near, far[:1])
