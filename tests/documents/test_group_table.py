"""Each row of the table "Effects on a group" in docs/reference/workflow-behavior.md."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.harness import Policies

ORDERED = Policy(is_ordered=True)
HOLDING = Policy(is_ordered=True, holds_on_dead=True, dead_letter="dead")


class Group(Policies):
    """The jobs 1, 2 and 3 of one group in the tube `mail`."""

    def __init__(self, policy: Policy | None, **first: object) -> None:
        super().__init__(mail=policy)
        self.add(**first)
        self.add()
        self.add()

    def add(self, delay_ms: int = 0, **options: object) -> None:
        self.request(o.Put("mail", [o.NewJob(1, delay_ms, 60_000, b"")], group="g", **options))

    def finish(self, operation: type, id: int, *arguments: object) -> None:
        self.request(operation([(id, self.machine.jobs[id].token)], *arguments))

    def drain(self, tube: str = "mail") -> list[int]:
        """Reserve and delete one job at a time, and return the ids."""
        self.settle()
        ids = []
        while jobs := self.take(tube):
            ids.append(jobs[0][0])
            self.finish(o.Delete, ids[-1])
        return ids


def stop_first(policy: Policy, operation: type) -> Group:
    group = Group(policy)
    group.take()
    group.finish(operation, 1)
    return group


def test_delayed_job_joins_the_end_when_it_is_due():
    group = Group(ORDERED, delay_ms=100)
    assert group.take() == [(2, 0)]
    group.later(100)
    group.add()
    group.finish(o.Delete, 2)
    assert group.drain() == [3, 1, 4]


@pytest.mark.parametrize("is_kicked", [False, True])
@pytest.mark.parametrize("operation", [o.Fail, o.Release])
def test_retry_keeps_its_place(operation, is_kicked):
    group = Group(ORDERED)
    group.take()
    group.request(operation([(1, 1)], delay_ms=100))
    assert group.drain() == []
    if is_kicked:
        group.request(o.KickJobs([1]))
    else:
        group.later(100)
    assert group.drain() == [1, 2, 3]


def test_only_the_first_job_holds_its_group():
    group = Group(HOLDING)
    group.do(c.ReserveJob(1, 2), c.Bury(1, 2, 1))
    assert (group.where(2), group.drain()) == (("mail", "buried"), [1, 3])


def test_reserve_by_id_ignores_the_rules_but_counts():
    group = Group(ORDERED)
    group.do(c.ReserveJob(1, 3))
    assert (group.where(3), group.drain()) == (("mail", "reserved"), [])
    held = stop_first(HOLDING, o.Bury)
    held.do(c.ReserveJob(1, 2))
    assert held.where(2) == ("mail", "reserved")
    limited = Group(Policy(group_concurrency=1))
    limited.take()
    limited.do(c.ReserveJob(1, 3))
    limited.finish(o.Delete, 1)
    assert (limited.where(3), limited.drain()) == (("mail", "reserved"), [])


@pytest.mark.parametrize(("policy", "order"), [(HOLDING, [1, 2, 3]), (ORDERED, [2, 3, 1])])
def test_kick_of_a_buried_job(policy, order):
    group = stop_first(policy, o.Bury)
    group.request(o.KickJobs([1]))
    assert group.drain() == order


def test_kick_of_a_job_that_was_put_with_a_delay():
    group = Group(ORDERED, delay_ms=100)
    group.request(o.KickJobs([1]))
    assert group.drain() == [2, 3, 1]


@pytest.mark.parametrize(
    ("policy", "to", "order"),
    [
        (HOLDING, "", [1, 2, 3]),
        (HOLDING, "other", [2, 3]),
        (Policy(is_ordered=True, dead_letter="dead"), "", [2, 3, 1]),
    ],
)
def test_replay(policy, to, order):
    group = stop_first(policy, o.DeadLetter)
    assert group.machine.workflows.find_group_name(1) == "g"
    group.request(o.Replay(o.Selection("dead"), "move", to))
    assert group.drain() == order


def test_worker_that_deletes_the_dead_letter_releases_the_group():
    group = stop_first(HOLDING, o.DeadLetter)
    assert (group.drain(), group.drain("dead"), group.drain()) == ([], [1], [2, 3])


def test_expiry_of_the_dead_letter_releases_the_group():
    group = Group(HOLDING)
    group.set(dead=Policy(ttl_ms=100))
    group.take()
    group.finish(o.DeadLetter, 1)
    assert group.drain() == []
    group.later(100)
    assert group.drain() == [2, 3]


@pytest.mark.parametrize(("on_expire", "order"), [("discard", [2, 3]), ("dead_letter", [])])
def test_time_to_live(on_expire, order):
    policy = Policy(is_ordered=True, holds_on_dead=True, dead_letter="dead", on_expire=on_expire)
    group = Group(policy, ttl_ms=100)
    group.add(ttl_ms=50)
    group.later(50)
    assert ("mail", 4) not in {(job.tube.name, job.id) for job in group.machine.jobs.values()}
    group.later(50)
    assert group.drain() == order


def test_overflow_evicts_blocked_jobs():
    group = Group(Policy(is_ordered=True, max_jobs=3, overflow="drop_oldest"))
    group.take()
    group.add()
    group.finish(o.Delete, 1)
    assert group.drain() == [3, 4]


def test_first_job_holds_its_group_after_overflow_to_the_dead_letter_tube():
    limit = {"max_jobs": 3, "overflow": "dead_letter_oldest", "dead_letter": "dead"}
    group = Group(Policy(is_ordered=True, holds_on_dead=True, **limit))
    group.add()
    assert (group.where(1), group.drain()) == (("dead", "ready"), [])


@pytest.mark.parametrize("removal", [o.CancelJobs([1]), o.Delete([(1, 0)])])
@pytest.mark.parametrize("operation", [o.Bury, o.DeadLetter])
def test_cancel_or_delete_ends_the_hold(operation, removal):
    group = stop_first(HOLDING, operation)
    assert group.drain() == []
    group.request(removal)
    assert group.drain() == [2, 3]


def test_cancelled_job_counts_until_its_attempt_ends():
    group = Group(HOLDING)
    group.take()
    group.request(o.CancelJobs([1]))
    assert group.drain() == []
    group.finish(o.Bury, 1)
    assert group.drain() == [2, 3]


@pytest.mark.parametrize(("delay_ms", "order"), [(0, [1, 2, 3]), (100, [2, 3, 1])])
def test_replaced_job_returns_to_the_front_unless_it_is_delayed(delay_ms, order):
    group = Group(HOLDING, unique=o.Unique("key"))
    group.take()
    group.finish(o.Bury, 1)
    group.add(delay_ms, unique=o.Unique("key", replaces=True))
    group.later(100)
    assert group.drain() == order


@pytest.mark.parametrize(("policy", "count"), [(ORDERED, 1), (Policy(group_concurrency=2), 2)])
def test_prefetched_job_is_reserved(policy, count):
    group = Group(policy)
    group.put("busy")
    group.request(o.Subscribe(["busy", "mail"], 10, 1))
    assert (group.machine.tubes["mail"].reserved, group.drain()) == (count, [])


def test_new_limit_counts_existing_reservations():
    group = Group(None)
    group.take(count=2)
    group.set(mail=ORDERED)
    group.finish(o.Delete, 1)
    assert (group.where(2), group.drain()) == (("mail", "reserved"), [])


@pytest.mark.parametrize(("old", "new"), [(HOLDING, ORDERED), (ORDERED, HOLDING)])
def test_group_continues_after_a_change_of_on_dead(old, new):
    group = stop_first(old, o.Bury)
    group.set(mail=new)
    assert group.drain() == [2, 3]
