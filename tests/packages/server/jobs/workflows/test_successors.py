"""Finishing a job with its successors, replacing a job, and the permissions of workflows."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.validation import find_problem
from tests.packages.server.jobs.auth.harness import ROOT, Secured, only
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import TTR_MS
from tests.packages.server.jobs.workflows.harness import OPEN_MS, Flows, new_job

KEY = o.Unique("key", replaces=True)


def step(job, *tubes, **options):
    return o.DeleteAndPut((job.id, job.token), [o.Put(tube, [JOB], **options) for tube in tubes])


def with_reserved_job(**policies):
    queue = Flows(**policies)
    queue.add()
    return queue, queue.reserve()


# -- successors ---------------------------------------------------------------------------------


def test_a_step_deletes_its_job_and_puts_its_successors_once():
    queue, job = with_reserved_job()
    assert queue.request(step(job, "other", "mail")) == r.InsertedMany(2, 2, False)
    assert queue.request(step(job, "other", "mail")) == r.UnchangedJobs([1])
    assert (queue.outcome(1), queue.drain("other"), queue.drain()) == ("done", [2], [3])


def test_a_lost_reservation_creates_no_successor():
    queue, job = with_reserved_job()
    queue.later(TTR_MS)
    assert queue.ids() == [1]
    assert queue.request(step(job, "other")) == r.UnchangedJobs([1])
    assert list(queue.machine.jobs) == [1]


@pytest.mark.parametrize(
    ("tubes", "options", "reply"),
    [
        (("mail", "full"), {}, r.TubeFull()),
        (("mail", "other", "other"), {}, r.JobTooBig()),
        (("other",), {"parent": 9}, r.NotFound()),
    ],
)
def test_a_rejected_step_changes_nothing(tubes, options, reply):
    queue, job = with_reserved_job(other=Policy(max_jobs=1), full=Policy(max_jobs=1))
    queue.add(tube="full")
    assert queue.request(step(job, *tubes, **options)) == reply
    assert (list(queue.machine.jobs), queue.where(1)) == ([1, 2], ("mail", "reserved"))


@pytest.mark.parametrize("key", ["own", "free"])
def test_a_successor_holds_the_unique_key_of_its_job_or_a_free_one(key):
    queue = Flows()
    queue.add(unique=o.Unique("own"))
    operation = step(queue.reserve(), "mail", unique=o.Unique(key))
    assert (required_level(operation), queue.request(operation)) == (
        13,
        r.InsertedMany(2, 1, False),
    )
    queue.restarted()
    assert queue.request(o.Put("mail", [JOB], unique=o.Unique(key))) == r.InsertedMany(2, 1, True)
    assert list(queue.machine.policies.unique) == [("mail", key)]


def test_a_successor_cannot_take_the_unique_key_of_another_job():
    queue, job = with_reserved_job()
    queue.add(unique=o.Unique("key"))
    assert queue.request(step(job, "mail", unique=o.Unique("key"))) == r.KeyReused()
    assert (list(queue.machine.jobs), queue.where(1)) == ([1, 2], ("mail", "reserved"))


@pytest.mark.parametrize(
    ("tubes", "unique", "problem"),
    [
        (("mail", "mail"), o.Unique("key"), "the same unique key"),
        (("mail",), KEY, "cannot replace"),
        (("results;celery",), o.Unique("key"), "or be a result"),
    ],
)
def test_invalid_unique_keys_of_successors(tubes, unique, problem):
    assert problem in find_problem(step(with_reserved_job()[1], *tubes, unique=unique))


def try_twice(queue, job, *tubes, **options):
    assert queue.request(step(job, *tubes, **options)) == r.TubeFull()
    queue.restarted()
    return type(queue.request(step(job, *tubes, **options))) is r.InsertedMany


@pytest.mark.parametrize("fan_out", [1, 2])
def test_full_tubes_that_wait_for_each_other_have_an_allowance(fan_out):
    queue = Flows(mail=Policy(max_jobs=2), other=Policy(max_jobs=2))
    queue.add(count=2)
    queue.add(tube="other", count=2)
    first, second, other = queue.request(o.Reserve(["mail", "other"], 3)).jobs
    assert not try_twice(queue, other, *["mail"] * fan_out, "audit")
    assert try_twice(queue, first, "other")
    assert not try_twice(queue, second, "other")  # the other tube may no longer wait


def test_full_tube_has_an_allowance_for_its_own_steps():
    queue, job = with_reserved_job(mail=Policy(max_jobs=2))
    queue.add()
    assert try_twice(queue, job, "mail", "mail")


@pytest.mark.parametrize("depth", [1, 2])
def test_tube_that_is_full_of_parents_has_an_allowance_for_their_children(depth):
    queue = Flows(parents=Policy(max_jobs=1))
    parent = queue.open()
    if depth == 2:
        parent = queue.add(tube="between", open_ms=OPEN_MS, parent=parent)
    queue.add(parent=parent)
    assert try_twice(queue, queue.reserve(), "parents", parent=parent)


def test_full_tubes_without_a_cycle_have_no_allowance():
    queue, job = with_reserved_job(**dict.fromkeys(("mail", "other", "last"), Policy(max_jobs=1)))
    queue.add(tube="other")
    queue.add(tube="last")
    (other,) = queue.request(o.Reserve(["other"])).jobs
    for _ in range(2):
        assert queue.request(step(job, "other")) == r.TubeFull()
        assert queue.request(step(other, "last")) == r.TubeFull()


def test_a_step_that_does_not_grow_a_full_tube_is_accepted():
    queue, job = with_reserved_job()
    queue.add(count=2)
    queue.set(mail=Policy(max_jobs=2))
    assert queue.request(step(job, "mail", "mail")) == r.TubeFull()
    assert queue.request(step(job, "mail")) == r.InsertedMany(4, 1, False)


def test_low_memory_accepts_only_a_step_that_does_not_grow_the_queue_at_level_8():
    queue, job = with_reserved_job()
    queue.machine.level = 8
    queue.entry(c.LowMemory(True))
    assert queue.request(step(job, "other", "other")) == r.OutOfMemory()
    assert queue.request(step(job, "other")) == r.InsertedMany(2, 1, False)


def test_a_parent_waits_for_the_successor_of_its_last_child():
    queue = Flows()
    queue.add(parent=queue.open())
    queue.close(1)
    queue.request(step(queue.reserve(), "mail", parent=1))
    assert queue.drain("parents") + queue.drain() + queue.drain("parents") == [3, 1]


# -- replacing ----------------------------------------------------------------------------------


def test_a_waiting_job_receives_the_new_body_and_delay():
    queue = Flows()
    assert queue.send(new_job(b"old" * 2_000), unique=KEY) == r.InsertedMany(1, 1, False)
    assert queue.send(new_job(b"new", delay_ms=500), unique=KEY) == r.InsertedMany(1, 1, True)
    assert (queue.machine.bodies.total_bytes, queue.machine.bodies.resident) == (3, {})
    queue.later(499)
    assert queue.ids() == []
    queue.later(1)
    assert queue.reserve().body == b"new"
    queue.finish(1)
    assert queue.is_empty()


def test_the_postponement_is_limited():
    queue, key = Flows(), o.Unique("key", replaces=True, max_delay_ms=1_000)
    for _ in range(4):
        queue.send(new_job(delay_ms=500), unique=key)
        assert queue.ids() == []
        queue.later(250)
    assert queue.ids() == [1]


@pytest.mark.parametrize(("level", "order"), [(9, [1, 4, 2, 5, 3, 6, 7]), (10, [1, 4, 7])])
def test_replacing_the_only_job_of_a_group_keeps_the_turn_of_the_group(level, order):
    queue = Flows()
    queue.machine.level = level
    queue.add(count=3, group="a")
    queue.add(count=3, group="b")
    served = []
    while 7 not in served:
        assert queue.send(unique=KEY, group="edited").first == 7
        served += queue.ids(count=1)
    assert served == order
    queue.finish(*range(1, 8))
    assert queue.is_empty()


@pytest.mark.parametrize(
    ("level", "options", "order"),
    [
        (9, {}, [2, 3, 1]),
        (10, {}, [1, 2, 3]),
        (10, {"job": new_job(delay_ms=100)}, [2, 3, 1]),
    ],
)
def test_a_replaced_job_keeps_its_place_in_an_ordered_group_unless_it_is_delayed(
    level, options, order
):
    queue = Flows(mail=Policy(is_ordered=True))
    queue.machine.level = level
    queue.send(unique=KEY, group="a")
    queue.add(count=2, group="a")
    queue.send(unique=KEY, **{"group": "a"} | options)
    queue.later(100)
    assert queue.drain() == order
    assert queue.is_empty()


@pytest.mark.parametrize(
    ("level", "options", "order"),
    [
        (9, {}, [2, 1]),
        (10, {}, [1, 2]),
        (10, {"job": new_job(delay_ms=100)}, [2, 1]),
    ],
)
def test_a_replaced_job_returns_to_the_front_of_the_group_that_it_holds(level, options, order):
    queue = Flows(mail=Policy(is_ordered=True, holds_on_dead=True))
    queue.machine.level = level
    queue.add("buried", unique=KEY, group="a")
    queue.add(group="a")
    queue.send(unique=KEY, group="a", **options)
    queue.later(100)
    assert queue.drain() == order
    assert queue.is_empty()


@pytest.mark.parametrize("end", [o.Delete, o.DeadLetter])
def test_a_reserved_job_keeps_one_successor_across_retries_at_level_8(end):
    queue = Flows()
    queue.machine.level = 8
    queue.add("reserved", unique=KEY)
    assert [queue.send(new_job(body), unique=KEY).first for body in (b"a", b"b")] == [2, 2]
    queue.fail(1)
    assert queue.ids() == [1]
    queue.change(end, 1)
    assert queue.reserve().body == b"b"


def with_replacement(**policies):
    """Return a queue in which job 2 waits for the reserved job 1, which it replaces."""
    queue = Flows(**policies)
    queue.add("reserved", unique=KEY)
    assert [queue.send(new_job(body), unique=KEY).first for body in (b"a", b"b")] == [2, 2]
    assert queue.ids() == []
    return queue


@pytest.mark.parametrize("policy", [None, Policy(5, backoff_ms=(60_000,), concurrency=1)])
@pytest.mark.parametrize(
    ("end", "outcome"),
    [
        (lambda queue: queue.fail(1), "removed"),
        (lambda queue: queue.later(TTR_MS), "removed"),
        (lambda queue: (queue.lose_worker(), queue.do(c.Attach(11, b"other"))), "removed"),
        (lambda queue: queue.change(o.Release, 1), "removed"),
        (lambda queue: (queue.cancel(1), queue.fail(1)), "cancelled"),
        (lambda queue: queue.finish(1), "done"),
    ],
)
def test_a_replacement_runs_instead_of_the_next_attempt(policy, end, outcome):
    queue = with_replacement(mail=policy)
    end(queue)
    assert queue.outcome(1) == outcome
    job = queue.reserve()
    assert (job.id, job.body, job.failures) == (2, b"b", 0)
    queue.finish(2)
    assert queue.is_empty()


def test_a_replaced_job_dies_after_its_last_attempt():
    queue = with_replacement(mail=Policy(1))
    queue.fail(1)
    assert (queue.outcome(1), queue.drain()) == ("dead", [2])


def replay(queue, tube="mail", action="move", to=""):
    """Return the numbers of replayed and skipped jobs."""
    queue.restarted()
    reply = queue.request(o.Replay(o.Selection(tube), action, to))
    return reply.done, reply.skipped


@pytest.mark.parametrize(("dead_letter", "action"), [("dead", "move"), ("", "move"), ("", "kick")])
def test_a_dead_job_is_replayed_only_after_its_replacements(dead_letter, action):
    queue = with_replacement(mail=Policy(1, dead_letter=dead_letter))
    queue.fail(1)
    for id in 2, 3:
        assert queue.ids() == [id]
        assert replay(queue, dead_letter or "mail", action) == (0, 1)
        if id == 2:
            queue.send(unique=KEY)
        queue.finish(id)
    assert replay(queue, dead_letter or "mail", action) == (1, 0)
    assert queue.ids() == [1]
    queue.send(unique=KEY)
    assert queue.ids() == []
    queue.finish(1)
    assert queue.drain() == [4]
    assert queue.is_empty()


def test_a_replaced_job_that_has_expired_is_not_replayed_beside_its_replacement():
    queue = with_replacement(mail=Policy(ttl_ms=1_000, on_expire="dead_letter", dead_letter="dead"))
    queue.later(1_000)
    queue.change(o.Release, 1)
    assert (queue.ids(), replay(queue, "dead")) == ([2], (0, 1))
    assert replay(queue, "dead", to="other") == (1, 0)


@pytest.mark.parametrize("kick", [o.KickJobs([1]), o.Kick("mail", 1)])
def test_a_kick_removes_a_dead_job_whose_replacement_runs(kick):
    queue = with_replacement(mail=Policy(1))
    queue.fail(1)
    assert queue.ids() == [2]
    queue.request(kick)
    assert (queue.ids(), queue.outcome(1)) == ([], "dead")
    queue.finish(2)
    assert queue.is_empty()


def test_a_kick_revives_a_dead_job_whose_replacement_has_ended():
    queue = with_replacement(mail=Policy(1))
    queue.fail(1)
    assert queue.drain() == [2]
    queue.request(o.KickJobs([1]))
    assert queue.drain() == [1]


@pytest.mark.parametrize("revive", [o.Kick("mail", 9), o.Replay(o.Selection("mail"), "move")])
def test_only_the_replacement_returns_if_both_jobs_have_died(revive):
    queue = with_replacement(mail=Policy(1))
    queue.fail(1)
    assert queue.ids() == [2]
    queue.fail(2)
    queue.request(revive)
    assert queue.ids() == [2]


def test_a_kick_ends_the_hold_of_a_replaced_job():
    queue = Flows(mail=Policy(1, is_ordered=True, holds_on_dead=True))
    queue.add("reserved", unique=KEY, group="g")
    queue.send(unique=KEY, group="g")
    queue.fail(1)
    assert queue.ids() == []
    queue.request(o.Kick("mail", 1))
    assert queue.drain() == [2]


@pytest.mark.parametrize("revive", [o.Kick("mail", 9), o.Replay(o.Selection("mail"), "move")])
def test_a_dead_job_returns_beside_its_replacement_below_level_11(revive):
    queue = with_replacement(mail=Policy(1))
    queue.machine.level = 10
    queue.fail(1)
    queue.request(revive)
    assert queue.ids() == [1, 2]


def test_a_replaced_job_is_retried_if_its_replacement_was_deleted():
    queue = with_replacement()
    queue.finish(2)
    queue.fail(1)
    assert queue.drain() == [1]


def test_replacing_obeys_the_size_limit_and_never_evicts():
    queue = Flows(mail=Policy(max_jobs=2, max_bytes=10, overflow="drop_oldest"))
    queue.put(body=b"x" * 5)
    queue.send(new_job(b"x"), unique=KEY)
    assert queue.send(new_job(b"x" * 6), unique=KEY) == r.TubeFull()
    assert queue.send(new_job(b"x" * 5), unique=KEY) == r.InsertedMany(2, 1, True)
    assert list(queue.machine.jobs) == [1, 2]


# -- permissions and quotas ---------------------------------------------------------------------


def as_worker(*rights):
    """Return a queue with the open parent 1, and the job 2 that session 1 has reserved."""
    queue = Secured()
    queue.do(c.Perform(ROOT, o.Put("parents", [JOB], open_ms=OPEN_MS)))
    queue.do(c.Perform(ROOT, o.Put("mail", [JOB])))
    queue.as_user(1, queue.user("worker", (Right.WORK, "mail"), *rights))
    return queue, only(queue.do(c.Perform(1, o.Reserve(["mail"])))).jobs[0]


def test_a_step_requires_put_on_each_tube():
    queue, job = as_worker((Right.PUT, "other"))
    assert only(queue.do(c.Perform(1, step(job, "other", "mail")))) == r.NotAuthorized()
    assert only(queue.do(c.Perform(1, step(job, "other")))) == r.InsertedMany(3, 1, False)


@pytest.mark.parametrize(
    ("right", "reply"),
    [(Right.WORK, r.NotFound), (Right.READ, r.NotAuthorized), (Right.PUT, r.InsertedMany)],
)
def test_adding_a_child_requires_put_on_the_tube_of_the_parent(right, reply):
    queue, job = as_worker((Right.PUT, "mail"), (right, "parents"))
    for operation in (o.Put("mail", [JOB], parent=1), step(job, "mail", parent=1)):
        assert type(only(queue.do(c.Perform(1, operation)))) is reply


def test_successors_and_replacements_are_charged_to_the_quota():
    queue, job = as_worker((Right.PUT, "mail"))
    queue.change(g.SetQuota("worker", g.Quota(jobs_per_s=2)))
    replace = o.Put("mail", [JOB], unique=KEY)
    assert type(only(queue.do(c.Perform(1, step(job, "mail"))))) is r.InsertedMany
    replies = [type(only(queue.do(c.Perform(1, replace)))) for _ in range(10)]
    assert (replies[0], replies[-1]) == (r.InsertedMany, r.OverQuota)
    job = only(queue.do(c.Perform(1, o.Reserve(["mail"])))).jobs[0]
    assert only(queue.do(c.Perform(1, step(job, "mail")))) == r.OverQuota()
