"""Tubes that take turns, retries that share the time, and steps that lack room."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.queries import peek_ready
from tests.packages.server.jobs.workflows.harness import Flows, new_job

ATTEMPT_MS = 30_000
IN_LINES = pytest.mark.parametrize("group", ["", "g"])


def fill(queue, **counts):
    for tube, count in counts.items():
        queue.add(tube=tube, count=count)


def subscribe(queue, tubes, credit, takes_turns=True):
    """Return the tubes of the jobs that a new subscription receives."""
    queue.restarted()
    queue.request(o.Subscribe(list(tubes), credit, takes_turns=takes_turns))
    pushed = [message.reply for _, message in queue.answers]
    return "".join(reply.job.tube for reply in pushed if type(reply) is r.Pushed)


def reserve(queue, tubes, count, **options):
    queue.restarted()
    return "".join(job.tube for job in queue.request(o.Reserve(list(tubes), count, **options)).jobs)


def run(queue, kind=o.Fail, duration_ms=ATTEMPT_MS, **fields):
    """Run the next job. It fails, and is ready immediately. Return its id."""
    (id,) = queue.ids(count=1)
    queue.later(duration_ms)
    queue.change(kind, id, **(fields or {"unless_backoff": True}))
    return id


# -- tubes --------------------------------------------------------------------------------------


def test_tubes_of_a_subscription_take_turns_within_a_priority():
    queue = Flows()
    fill(queue, a=3, b=2)
    queue.send(new_job(pri=0), "c")
    assert subscribe(queue, "abc", 10) == "cababa"


def test_turns_outlast_a_subscription():
    queue = Flows()
    fill(queue, a=3, b=3)
    assert [subscribe(queue, "ab", 1) for _ in range(4)] == list("abab")


def test_reserve_takes_the_oldest_job_unless_it_asks_for_turns():
    queue = Flows()
    fill(queue, b=5, a=2)
    assert reserve(queue, "ab", 2) == "bb"
    assert reserve(queue, "ab", 5, takes_turns=True) == "babab"


@pytest.mark.parametrize(("level", "takes_turns"), [(10, True), (11, False)])
def test_other_subscriptions_keep_the_listed_order(level, takes_turns):
    queue = Flows()
    queue.machine.level = level
    queue.send(new_job(pri=0), "b")
    fill(queue, a=2)
    queue.request(o.Subscribe(["a", "b"], 3, takes_turns=takes_turns))
    assert [message.reply.job.tube for _, message in queue.answers[1:]] == list("aab")


# -- retries ------------------------------------------------------------------------------------


@IN_LINES
@pytest.mark.parametrize("ending", [{}, {"kind": o.Release, "is_snooze": True}])
def test_retries_yield_for_as_long_as_their_attempt_took(group, ending):
    queue = Flows()
    queue.add(count=9, group=group)
    assert [run(queue, **ending) for _ in range(3)] == [1, 1, 1]
    queue.do(c.Use(1, "mail"))
    assert peek_ready(queue.machine, queue.now, 1, 1).id == 2
    for id in 2, 3, 4:
        assert queue.ids(count=1) == [id]
        queue.later(ATTEMPT_MS // 3)
        queue.finish(id)
    assert queue.ids(count=1) == [1]


@pytest.mark.parametrize(("tube", "group"), [("mail", ""), ("mail", "g"), ("other", "")])
def test_retries_yield_to_one_job_if_the_worker_is_slow_to_ask(tube, group):
    queue = Flows()
    queue.add(group=group)
    queue.add(tube=tube, count=2, group=group)
    run(queue), run(queue), run(queue)
    queue.later(2 * ATTEMPT_MS)
    queue.restarted()
    assert [job.id for job in queue.request(o.Reserve(["mail", "other"], 3)).jobs] == [2, 1, 3]


@IN_LINES
def test_retries_go_by_the_end_of_their_last_attempt(group):
    queue = Flows()
    queue.add(count=3, group=group)
    for _ in range(2):
        assert queue.ids() == [1, 2, 3]
        for id in 3, 1, 2:
            queue.later(1)
            queue.change(o.Fail, id, unless_backoff=True)
    assert [run(queue) for _ in range(6)] == [3, 1, 2] * 2


def work(queue, count, failing, order="age", tubes="abc"):
    """Run jobs with one thread that is slow to ask. Return their ids. The `failing` jobs snooze."""
    ids = []
    for _ in range(count):
        if order == "age":
            reserve(queue, tubes, 1)
        else:
            subscribe(queue, tubes, 1, order == "turns")
            queue.request(o.StopReserving(queue.machine.clients.sessions[1].last_id))
        (id,) = (job.id for job in queue.machine.jobs.values() if job.state is JobState.RESERVED)
        queue.later(10)
        queue.change(o.Release, id, is_snooze=True) if id in failing else queue.finish(id)
        queue.later(11)
        ids.append(id)
    return ids


@pytest.mark.parametrize("order", ["age", "turns", "listed"])
@pytest.mark.parametrize("pri", [1, 2])
@pytest.mark.parametrize(
    ("failing_group", "tube", "group"),
    [("", "a", ""), ("g", "a", "g"), ("g", "a", "h"), ("", "a", "g"), ("g", "b", "")],
)
def test_retries_yield_to_any_other_job(order, pri, failing_group, tube, group):
    queue = Flows()
    queue.send(new_job(pri=1), "a", group=failing_group)
    work(queue, 3, {1})
    queue.request(o.Put(tube, [new_job(pri=pri)] * 3, group=group))
    assert work(queue, 6, {1}, order) == [2, 1, 3, 1, 4, 1]


@pytest.mark.parametrize("order", ["age", "turns", "listed"])
@pytest.mark.parametrize("tubes", ["aaa", "abb", "aab", "abc"])
def test_urgent_job_does_not_use_up_the_turn_that_retries_owe(order, tubes):
    queue, (urgent, failing, healthy) = Flows(), tubes
    queue.send(new_job(pri=1), failing)
    work(queue, 3, {1})
    queue.send(new_job(pri=1), healthy)
    queue.send(new_job(pri=0), urgent)
    assert work(queue, 3, {1}, order) == [3, 2, 1]


@pytest.mark.extended
@pytest.mark.parametrize("order", ["age", "turns", "listed"])
@pytest.mark.parametrize("group", ["", "g"])
@pytest.mark.parametrize("tubes", ["aaaa", "aaab", "abab", "abcc", "abbc"])
def test_urgent_retries_starve_neither_a_backlog_nor_a_less_urgent_retry(order, group, tubes):
    queue = Flows()
    queue.send(new_job(pri=3), tubes[2], group=group)
    work(queue, 3, {1})
    for pri, tube in zip((1, 2), tubes, strict=False):
        queue.send(new_job(pri=pri), tube, group=group)
    queue.request(o.Put(tubes[3], [new_job(pri=3)] * 30, group=group))
    last = set(work(queue, 20, {1, 2, 3}, order)[-10:])
    assert last > {1, 2, 3}


@pytest.mark.parametrize("failures", [1, 2])
@IN_LINES
def test_urgent_job_does_not_wait_because_a_less_urgent_job_keeps_failing(group, failures):
    queue = Flows()
    queue.add(count=9, group=group)
    run(queue), run(queue), run(queue)
    queue.send(new_job(pri=0), group=group)
    assert [run(queue, duration_ms=1) for _ in range(failures)] == [10] * failures
    assert queue.ids(count=2) == [10, 2]


def test_yielding_retry_holds_back_no_other_group_of_its_tube():
    queue = Flows(mail=Policy(is_ordered=True))
    queue.add(group="bad")
    run(queue), run(queue), run(queue)
    queue.add(group="one"), queue.add(group="two"), fill(queue, other=3)
    assert run(queue, duration_ms=1) == 2
    assert reserve(queue, ["mail", "other"], 4, takes_turns=True) == "mailother" * 2
    assert queue.where(1) == ("mail", "ready")


def test_retry_does_not_use_up_the_turns_of_its_group():
    queue = Flows()
    queue.add(tube="a", count=3, group="g"), queue.add(tube="a", count=9, group="h")
    assert {2, 3} < set(work(queue, 14, {1}))


def test_urgent_retry_does_not_use_up_the_turns_of_other_retries_of_its_group():
    queue = Flows()
    for pri, group in (1, "g"), (2, "g"), (2, "h"), (2, ""):
        queue.send(new_job(pri=pri), "a", group=group)
    assert set(work(queue, 30, {1, 2, 3, 4})[-12:]) == {1, 2, 3, 4}


@pytest.mark.parametrize("failures", [1, 2])
def test_retry_of_a_new_job_holds_no_other_retry_behind_a_backlog(failures):
    queue = Flows()
    queue.add(count=9)
    for id in [9] * failures + [1] * failures:
        queue.later(1)
        queue.do(c.ReserveJob(1, id))
        queue.request(o.Fail([(id, queue.machine.jobs[id].token)], unless_backoff=True))
    assert queue.ids(count=2) == ([1, 2] if failures == 1 else [9, 1])


def test_retries_yield_to_other_tubes_and_for_at_most_five_minutes():
    queue = Flows()
    queue.send(o.NewJob(7, 0, 3_600_000, b"slow"))
    fill(queue, other=3)
    assert [run(queue, duration_ms=600_000) for _ in range(3)] == [1, 1, 1]
    queue.later(299_000)
    assert reserve(queue, ["mail", "other"], 1) == "other"
    queue.later(1_000)
    assert reserve(queue, ["mail", "other"], 1) == "mail"


def test_released_job_and_first_job_of_an_ordered_group_keep_their_places():
    queue = Flows(mail=Policy(is_ordered=True))
    queue.add(count=2)
    assert [run(queue, o.Release, delay_ms=0) for _ in range(3)] == [1, 1, 1]
    queue.drain()
    queue.add(count=2, group="g")
    assert [run(queue) for _ in range(3)] == [3, 3, 3]


def test_retries_keep_their_places_at_level_10():
    queue = Flows()
    queue.machine.level = 10
    queue.add(count=2)
    for _ in range(3):
        assert run(queue) == 1


@pytest.mark.parametrize(("policy", "next_id"), [(None, 1), (Policy(max_jobs=9), 2)])
def test_beanstalkd_client_keeps_its_order_without_a_policy(policy, next_id):
    queue = Flows(mail=policy)
    queue.add(count=2)
    for _ in range(3):
        queue.do(c.ReserveJob(1, 1), c.Release(1, 1, 7, 1))
        queue.later(1)
    assert queue.ids(count=1) == [next_id]


@pytest.mark.parametrize("dead_letter", ["", "dead"])
def test_dead_job_is_no_longer_a_retry(dead_letter):
    queue = Flows(mail=Policy(max_attempts=2, dead_letter=dead_letter))
    queue.add()
    run(queue), run(queue)
    assert not queue.machine.jobs[1].is_retry
    assert not queue.machine.ready_retries


# -- steps --------------------------------------------------------------------------------------


def try_step(queue):
    """Run a step that is rejected, and report an error. Return the step's job."""
    job = queue.reserve()
    step = o.DeleteAndPut((job.id, job.token), [o.Put("full", [new_job()])])
    assert queue.request(step) == r.TubeFull()
    queue.restarted()
    queue.change(o.Fail, job.id, error="no room", default_backoff=True)
    return queue.machine.jobs[job.id]


def with_full_tube(max_attempts):
    queue = Flows(mail=Policy(max_attempts=max_attempts), full=Policy(max_jobs=1))
    fill(queue, mail=1, full=1)
    return queue


def test_step_without_room_is_postponed_with_growing_delays():
    queue = with_full_tube(max_attempts=2)
    for delay_s in 1, 2, 4, 8, 16, 32, 60, 60:
        job = try_step(queue)
        assert (queue.machine.attempts(job), queue.machine.clients.errors[1]) == (0, "no room")
        assert job.due_ms - queue.now == pytest.approx(delay_s * 1_000, rel=0.11)
        queue.later(job.due_ms - queue.now)
    run(queue)  # the next attempt is judged afresh
    assert queue.machine.attempts(queue.machine.jobs[1]) == 1


def test_tube_with_max_attempts_does_not_discard_a_postponed_step():
    queue = Flows(mail=Policy(max_attempts=2, ttl_ms=5_000), full=Policy(max_jobs=1))
    fill(queue, mail=1, full=1)
    try_step(queue)
    queue.later(10_000)
    assert queue.where(1) == ("mail", "ready")


def test_step_with_a_single_attempt_dies():
    queue = with_full_tube(max_attempts=1)
    try_step(queue)
    assert queue.where(1) == ("mail", "buried")


def test_step_without_room_fails_at_level_10():
    queue = with_full_tube(max_attempts=2)
    queue.machine.level = 10
    assert queue.machine.attempts(try_step(queue)) == 1


def test_step_that_can_never_fit_fails():
    queue = with_full_tube(max_attempts=2)
    job = queue.reserve()
    step = o.DeleteAndPut((job.id, job.token), [o.Put("full", [new_job()] * 2)])
    assert queue.request(step) == r.JobTooBig()
    queue.change(o.Fail, job.id)
    assert queue.machine.attempts(queue.machine.jobs[1]) == 1


@pytest.mark.parametrize("takes_turns", [True, False])
def test_tube_without_room_gives_way_whatever_its_priority_or_place(takes_turns):
    queue = Flows(a=Policy(max_attempts=2), b=Policy(max_jobs=1))
    fill(queue, a=3)
    queue.send(new_job(pri=9_000), "b")
    (id,) = queue.ids("a", 1)
    queue.change(o.Fail, id, lacks_room=True)
    assert subscribe(queue, "ab", 2, takes_turns) == "ba"


def test_postponed_jobs_give_way_to_their_less_urgent_successors():
    queue = Flows()
    queue.add(count=2)
    queue.send(new_job(pri=9_000))
    assert [run(queue, lacks_room=True) for _ in range(3)] == [1, 2, 1]
    assert queue.ids(count=2) == [3, 2]


def test_steps_that_never_find_room_leave_time_to_their_own_tube():
    queue = Flows()
    fill(queue, mail=9, other=9)
    run(queue, lacks_room=True)
    queue.later(ATTEMPT_MS)
    assert run(queue, lacks_room=True) == 1
    for tube in "other", "mail":
        queue.later(ATTEMPT_MS * 2 // 3)
        jobs = queue.request(o.Reserve(["mail", "other"], 3)).jobs
        assert [(job.tube, job.id != 1) for job in jobs] == [(tube, True)] * 3
