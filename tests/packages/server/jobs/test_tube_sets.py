"""Subscriptions to many tubes, which share tube sets (I88)."""

from random import Random

import pytest

from raftd.common.limits import MAX_SUBSCRIBED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs import queries
from raftd.server.jobs.capacity.memory_estimate import estimate_shared_bytes
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.workflows import turns
from tests.packages.server.jobs.harness import JOB, Policies


def name_tubes(count, prefix="t"):
    return [f"{prefix}{number:04}" for number in range(count)]


def list_pushed(queue):
    """Return (connection, job) for the deliveries of the last entry."""
    replies = [(to, each.reply) for to, each in queue.answers if type(each) is r.RequestReply]
    return [(to, reply.job.id) for to, reply in replies if type(reply) is r.Pushed]


def add_workers(queue, count, tubes, credit=1):
    """Subscribe the connections from 100 on, each with the request 1."""
    for number in range(100, 100 + count):
        subscribe = o.Subscribe(tubes, credit, takes_turns=True)
        queue.do(c.Attach(number, b"%d" % number), c.SessionRequest(number, 1, 0, [], subscribe))


def test_more_than_100_tubes_require_level_13():
    counts = 100, 101, MAX_SUBSCRIBED_TUBES, MAX_SUBSCRIBED_TUBES + 1
    subscribes = [o.Subscribe(name_tubes(count), 1) for count in counts]
    assert list(map(required_level, subscribes)) == [0, 13, 13, 13]
    assert [bool(find_problem(each)) for each in subscribes] == [False, False, False, True]


@pytest.mark.parametrize(
    ("level", "count", "takes_turns", "sets"),
    [(12, 100, True, 0), (13, 16, True, 0), (13, 17, True, 1), (13, 100, False, 0)],
)
def test_subscriptions_that_have_a_set(level, count, takes_turns, sets):
    queue = Policies()
    queue.machine.level = level
    queue.request(o.Subscribe(name_tubes(count), 1, takes_turns=takes_turns))
    queue.restarted()
    assert len(queue.machine.clients.tube_sets) == sets


def test_session_can_subscribe_twice_to_the_maximum():
    queue, subscribe = Policies(), o.Subscribe(name_tubes(MAX_SUBSCRIBED_TUBES), 0)
    replies = [queue.request(subscribe) for _ in range(3)]
    assert replies == [r.Subscribed(), r.Subscribed(), r.TooMany()]


@pytest.mark.parametrize("has_backlog", [False, True])
def test_cost_of_a_job_is_independent_of_the_number_of_tubes(has_backlog, monkeypatch):
    examined, find_next = [], turns.find_next
    monkeypatch.setattr(turns, "find_next", lambda *args: examined.append(1) or find_next(*args))

    def measure(count):
        queue, tubes = Policies(), name_tubes(count)
        queue.in_batches([c.Put(1, 10, 0, 60_000, b"", tube) for tube in tubes * has_backlog])
        queue.request(o.Subscribe(tubes, 1, takes_turns=True))
        examined.clear()
        before = queue.machine.work_units
        for number in range(50):
            queue.put(tubes[-number])
            queue.request(o.Flow(1, number + 1, 1))
        assert queue.machine.counts.reserved == 50 + has_backlog
        return queue.machine.work_units - before, len(examined)

    assert measure(50) == measure(2_000)


def test_workers_share_the_state_of_their_tubes():
    def measure(workers, count):
        queue = Policies()
        add_workers(queue, workers, name_tubes(count))
        return estimate_shared_bytes(queue.machine), sum(map(len, dump(queue.machine)))

    def measure_growth(count):
        return [many - few for many, few in zip(measure(20, count), measure(1, count), strict=True)]

    assert measure_growth(101) == measure_growth(500)


def test_workers_of_a_set_take_turns_and_are_counted():
    queue, tubes = Policies(), name_tubes(200)
    add_workers(queue, 3, tubes, credit=2)
    receivers = []
    for tube in tubes[:4]:
        queue.put(tube)
        queue.restarted()
        receivers += [to for to, _ in list_pushed(queue)]
    assert receivers == [100, 101, 102, 100]
    stats = dict(queries.stats_tube(tubes[9])(queue.machine, queue.now, 1, 1))
    assert (stats["current-watching"], stats["current-waiting"]) == (3, 2)


def test_unused_set_is_removed_with_its_tubes():
    queue = Policies()
    before = estimate_shared_bytes(queue.machine)
    queue.request(o.Subscribe(name_tubes(200), 1))
    queue.request(o.StopReserving(1))
    queue.restarted()
    assert queue.settle() == 1
    assert (list(queue.machine.tubes), estimate_shared_bytes(queue.machine)) == (
        ["default"],
        before,
    )


def test_work_of_many_sets_is_divided_among_entries():
    queue, numbers = Policies(), range(100, 130)
    for number in numbers:
        subscribe = o.Subscribe([*name_tubes(2_000), f"own{number}"], 0)
        queue.do(c.Attach(number, b"%d" % number), c.SessionRequest(number, 1, 0, [], subscribe))
        queue.put(f"own{number}")
    for id, operation in enumerate([o.Flow(1, 0, 1), o.End()], 2):
        queue.do(*[c.SessionRequest(number, id, 0, [], operation) for number in numbers])
        assert queue.settle() > 1
    assert all(job.activity.reserves == 1 for job in queue.machine.jobs.values())
    assert queue.is_bounded()
    assert not queue.machine.clients.tube_sets


def test_worker_of_an_unreachable_node_is_served_when_it_returns():
    queue, tubes = Policies(), name_tubes(200)
    add_workers(queue, 1, tubes)
    queue.entry(c.Reachability(1, 1, False))
    queue.put(tubes[5], pri=9)
    urgent = queue.put(tubes[7], pri=1)
    assert not queue.machine.counts.reserved
    queue.restarted()
    queue.entry(c.Reachability(1, 1, True))
    assert list_pushed(queue) == [(100, urgent)]


@pytest.mark.parametrize("takes_turns", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_set_delivers_in_the_order_of_any_other_subscription(seed, takes_turns):
    tubes = name_tubes(6)[::-1]

    def list_deliveries(idle_tubes):
        random, pushed = Random(seed), []
        queue = Policies(t0000=Policy(concurrency=2), t0001=Policy(group_concurrency=1))
        queue.request(o.Subscribe(tubes + idle_tubes, 0, takes_turns=takes_turns))
        for _ in range(150):
            tube, pri = random.choice(tubes), random.randrange(3)
            held = [(id, token) for token, id in queue.machine.clients.sessions[1].reserved]
            jobs = [o.NewJob(pri, random.choice([0, 0, 30]), JOB.ttr_ms, b"")] * (1 + pri)
            put = o.Put(tube, jobs, group=random.choice("ab") if tube == "t0001" else "")
            flow = o.Flow(1, len(pushed), 1 + pri)
            others = [o.Pause(tube, 50), o.Reserve([tube]), o.Release(held[:1], 0, pri)]
            queue.request(random.choice([put, flow, o.Delete(held[:2])] * 2 + others), later=10)
            pushed += list_pushed(queue)
        return pushed

    assert len(expected := list_deliveries([])) > 20
    assert list_deliveries(name_tubes(100, "idle")) == expected
