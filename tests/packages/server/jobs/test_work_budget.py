"""The work of an entry is limited, for any content of the entry and of the queue.

The remaining work is done by later entries. Each scenario stopped or delayed a node before the
limits existed.
"""

import gc
import weakref

import msgspec
import pytest

from raftd.common.limits import MAX_JOBS_PER_PUT, MAX_KICKED_JOBS, MAX_WATCHED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.harness import Measured, Queue, put


def test_a_job_is_in_its_queue_only_once():
    queue = Measured()
    count = 2_000
    queue.in_batches([put() for _ in range(count)])
    units = []
    for _ in range(3):
        before = queue.machine.work_units
        queue.in_batches(
            [
                command
                for id in range(1, count + 1)
                for command in (c.ReserveJob(2, id), c.Release(2, id, 10, 0))
            ]
        )
        units.append(queue.machine.work_units - before)
        assert list(queue.machine.tubes["default"].ready) == [
            (10, id) for id in range(1, count + 1)
        ]
        assert len(queue.machine.timers) == 0
    assert units[1] == units[0] == units[2]


def test_kicks_of_an_entry_share_its_budget_and_each_kicks_a_job():
    queue = Measured()
    queue.in_batches([put(delay=3_600_000) for _ in range(5_000)])
    replies = [reply for _, reply in queue.do(*[c.Kick(1, 1_000_000)] * 73)]
    kicked = [reply.count for reply in replies]
    assert kicked[0] == (COSTS.entry - COSTS.commands) // COSTS.kick + 1
    assert kicked[1:] == [1] * 72
    assert sum(kicked) == len(queue.machine.tubes["default"].ready)
    assert queue.is_bounded()


def test_a_kick_is_limited_by_the_budget_of_the_entry():
    queue = Measured()
    queue.in_batches([put(delay=3_600_000) for _ in range(MAX_KICKED_JOBS + 10)])
    moved = []
    while (reply := queue.do(c.Kick(1, 1_000_000))[0][1]).count:
        moved.append(reply.count)
    assert sum(moved) == MAX_KICKED_JOBS + 10
    assert len(moved) <= 7


@pytest.mark.parametrize("held", [1, 16, 17, 4_000])
def test_cost_of_reserve_is_independent_of_reserved_jobs(held):
    queue = Measured()
    queue.in_batches([put(ttr=60_000 + number) for number in range(held)])
    queue.in_batches([c.Reserve(1, 0) for _ in range(held)])
    session = queue.machine.session(1, 1)
    assert session.first_deadline_ms(queue.machine.jobs) == queue.now + 60_000
    assert (session.deadlines is None) == (held <= 16)
    assert {reply for _, reply in queue.do(*[c.Reserve(1, 0)] * 100)} == {r.ReserveTimedOut()}
    queue.do(c.Touch(1, 1), later=1_000)
    assert session.first_deadline_ms(queue.machine.jobs) == (
        queue.now + 59_001 if held > 1 else queue.now + 60_000
    )
    queue.in_batches([c.Delete(1, id) for id in range(1, held + 1)])
    assert session.first_deadline_ms(queue.machine.jobs) is None
    assert session.deadlines is None


def test_deadline_soon_uses_the_earliest_of_many_deadlines():
    queue = Queue()
    queue.do(*[put(ttr=9_000 + number) for number in range(100)])
    queue.do(*[c.Reserve(1, 0) for _ in range(100)])
    queue.do(c.Release(1, 1, 10, 3_600_000), c.Touch(1, 2), c.Reserve(1, None), later=500)
    assert queue.later(8_000 + 2 - 500 - 1) == []  # now job 3 has the earliest deadline
    assert queue.later(1) == [(1, r.DeadlineSoon())]


def test_cancelled_timers_cost_no_units():
    queue = Measured()
    count = 5_000
    queue.in_batches([put(delay=1_000 + number) for number in range(count)])
    queue.in_batches([c.Delete(1, id) for id in range(1, count)])
    assert len(queue.machine.timers) == len(queue.machine.tubes["default"].delayed) == 1
    before = queue.machine.work_units
    queue.later(1_000 + count)
    assert queue.machine.work_units - before == COSTS.timer


def watching(queue: Measured, sessions: int, tubes: int, waiting: bool) -> None:
    for session in range(2, sessions + 2):
        queue.in_batches([c.Watch(session, f"t{number}") for number in range(tubes)])
        if waiting:
            queue.do(c.Reserve(session, None))


@pytest.mark.extended
@pytest.mark.parametrize("waiting", [False, True])
def test_a_gateway_with_many_sessions_is_closed_by_several_entries(waiting):
    queue = Measured()
    watching(queue, sessions=100, tubes=600, waiting=waiting)
    queue.do(put(500, ttr=600_000)) if not waiting else None
    queue.entry(c.CloseGateway(1, 1))
    assert queue.machine.gateways[1].sessions == {}
    assert queue.machine.gateways[1].waiting == 0
    assert len(queue.machine.closing) > 50
    assert queue.settle() >= 2
    assert queue.is_bounded()
    assert set(queue.machine.tubes) == {"default"}
    assert queue.machine.default.watching == queue.machine.default.using == 0


def test_waiting_sessions_of_a_closed_gateway_receive_no_job():
    queue = Measured()
    watching(queue, sessions=100, tubes=600, waiting=True)
    queue.entry(c.OpenGateway(2, 1))
    queue.entry(c.Batch(2, 1, 1, [c.Watch(1, "t1"), c.Reserve(1, None)]))
    queue.entry(c.CloseGateway(1, 1))
    assert len(queue.machine.closing) > 50
    queue.entry(c.Batch(2, 1, 2, [c.Put(2, 1, 0, 60_000, b"for the living", "t1")]))
    queue.settle()
    assert queue.machine.jobs[1].activity.holder == (2, 1)


def test_a_new_incarnation_can_start_while_the_old_one_is_closed():
    queue = Measured()
    watching(queue, sessions=100, tubes=600, waiting=True)
    queue.entry(c.OpenGateway(1, 2))
    assert len(queue.machine.closing) > 50
    queue.entry(
        c.Batch(1, 2, 1, [c.Watch(2, "t5"), c.Reserve(2, 5_000)])
    )  # a session with the same number
    assert queue.machine.gateways[1].waiting == 1
    queue.settle()
    assert [session.id for session in queue.machine.tubes["t5"].waiters] == [(1, 2, 2)]
    assert queue.machine.gateways[1].waiting == 1
    assert queue.later(5_000) == [(2, r.ReserveTimedOut())]
    assert len(queue.machine.timers) == 0


def test_jobs_of_a_resumed_tube_are_dispatched_in_order_by_several_entries():
    queue = Measured()
    count = 3_000
    queue.do(c.Use(1, "t"), put(), c.PauseTube(1, "t", 10_000))
    queue.in_batches([put() for _ in range(count - 1)])
    for session in range(2, count + 2):
        queue.in_batches([c.Watch(session, "t"), c.Reserve(session, None)])
    queue.do(c.PauseTube(1, "t", 0))
    given = [session for session, reply in queue.answers if type(reply) is r.Reserved]
    assert list(queue.machine.undispatched) == ["t"]
    late = count + 5
    queue.do(c.Watch(late, "t"), c.Reserve(late, 0))
    given += [session for session, reply in queue.answers if type(reply) is r.Reserved]
    assert (late, r.ReserveTimedOut()) in queue.answers
    while queue.machine.undispatched:
        given += [session for session, _ in queue.later(0)]
    assert given == list(range(2, count + 2))
    assert queue.is_bounded()


def test_remaining_tubes_are_dispatched_in_order():
    queue = Measured()
    count = 1_000
    for first, tube in ((2, "a"), (2 + count, "b")):
        queue.do(c.Use(1, tube), put(), c.PauseTube(1, tube, 10_000))
        queue.in_batches([put() for _ in range(count - 1)])
        for session in range(first, first + count):
            queue.in_batches([c.Watch(session, tube), c.Reserve(session, None)])
    queue.do(c.PauseTube(1, "a", 0), c.PauseTube(1, "b", 0))
    given = [session for session, reply in queue.answers if type(reply) is r.Reserved]
    assert list(queue.machine.undispatched) == ["a", "b"]
    while queue.machine.undispatched:
        given += [session for session, _ in queue.later(0)]
    assert given == list(range(2, 2 + 2 * count))


def restored(queue: Queue) -> StateMachine:
    loader = Loader()
    for piece in dump(queue.machine):
        loader.feed(piece)
    machine = loader.finish()
    assert machine.digest() == queue.machine.digest()
    assert machine.next_due_ms() == queue.machine.next_due_ms()
    return machine


@pytest.mark.extended
def test_remaining_tubes_are_dispatched_in_order_after_a_restore():
    queue = Measured()
    count = 2_000
    queue.do(c.Use(1, "t"), put(), c.PauseTube(1, "t", 10_000))
    queue.in_batches([put() for _ in range(count - 1)])
    for session in range(2, count + 2):
        queue.in_batches([c.Watch(session, "t"), c.Reserve(session, None)])
    queue.do(c.PauseTube(1, "t", 0))
    slices = 0
    while queue.machine.undispatched:
        machine = restored(queue)
        assert list(machine.undispatched) == ["t"]
        assert machine.apply(machine.applied_index + 1, queue.now, b"") == queue.entry()
        assert machine.digest() == queue.machine.digest()
        slices += 1
    assert slices > 1


@pytest.mark.extended
def test_many_jobs_for_sessions_with_long_watch_lists():
    queue = Measured()
    watching(queue, sessions=120, tubes=MAX_WATCHED_TUBES - 1, waiting=True)
    jobs = [operations.NewJob(1, 0, 60_000, b"b")] * MAX_JOBS_PER_PUT
    assert queue.do(c.PutMany(1, "t3", jobs))[-1] == (1, r.InsertedMany(1, MAX_JOBS_PER_PUT, False))
    assert queue.machine.undispatched
    queue.settle()
    assert queue.machine.counts.reserved == 120
    assert queue.is_bounded()


def test_many_reservations_are_released_by_several_entries():
    queue = Measured()
    count = 4_000
    queue.in_batches([put() for _ in range(count)])
    queue.in_batches([c.Reserve(2, 0) for _ in range(count)])
    queue.do(c.CloseSession(2))
    assert queue.machine.counts.reserved > 0
    queue.settle()
    assert queue.machine.counts.ready == count
    assert queue.is_bounded()


@pytest.mark.extended
def test_remaining_work_is_restored_from_a_snapshot():
    """A node that is restored in between does the same work in each entry."""
    queue = Measured()
    watching(queue, sessions=200, tubes=600, waiting=True)
    for session in range(2, 50):
        queue.do(
            c.Watch(session, "mine"),
            c.Put(session, 1, 0, 3_000, b"", f"own{session}"),
            c.ReserveJob(session, session - 1),
        )
    queue.do(c.Reserve(60, 4_000))
    queue.entry(c.OpenGateway(1, 2))
    seq = 0
    while queue.machine.closing:
        machine = restored(queue)
        seq += 1
        batch = c.Batch(
            1, 2, seq, [c.Watch(2, "t7"), c.Reserve(2, 1_500), c.Put(3, 1, 0, 1_000, b"", "t9")]
        )
        effects = queue.entry(batch, later=700)
        assert (
            machine.apply(queue.machine.applied_index, queue.now, c.encode_payload(batch))
            == effects
        )
        assert machine.digest() == queue.machine.digest()
    assert seq > 2


@pytest.mark.extended
def test_removing_paused_tubes_costs_units():
    """Closing a session that watches paused tubes is expensive, since each has a timer."""
    queue = Measured()
    for session in range(2, 62):
        queue.in_batches([c.Watch(session, f"own{session}-{number}") for number in range(500)])
        queue.in_batches(
            [c.PauseTube(session, f"own{session}-{number}", 3_600_000) for number in range(500)]
        )
    before = queue.machine.work_units
    queue.do(*[c.CloseSession(session) for session in range(2, 62)])
    assert queue.settle() > 20
    assert queue.machine.work_units - before >= 60 * 500 * COSTS.paused_tube
    assert queue.longest <= COSTS.entry + MAX_WATCHED_TUBES * (COSTS.paused_tube + 4 * COSTS.tube)
    assert len(queue.machine.timers) == 0


def test_the_number_of_a_closing_session_cannot_be_reused():
    """Gateways never reuse it. But entries of a faulty gateway must not stop the nodes."""
    queue = Measured()
    watching(queue, sessions=100, tubes=600, waiting=True)
    queue.do(c.CloseSession(101))
    queue.do(*[c.CloseSession(session) for session in range(2, 101)])
    taken = list(queue.machine.closed)[-1][1]
    assert queue.do(c.Reserve(taken, 1_500)) == []
    assert queue.machine.session(1, taken) is None
    queue.settle()
    assert queue.machine.closed == {}
    assert queue.do(c.Reserve(taken, 0)) == [(taken, r.ReserveTimedOut())]


class OldClosing(msgspec.Struct, frozen=True, array_like=True, tag=9, forbid_unknown_fields=True):
    """The struct in feature level 1."""

    key: tuple[int, int]


def test_older_versions_can_load_snapshots_before_level_2():
    queue = Queue(level=1)
    queue.do(*[put() for _ in range(5_000)])
    queue.do(*[c.Reserve(2, 0) for _ in range(5_000)])
    queue.do(c.Watch(3, "t"), c.Reserve(3, None), c.CloseSession(3), c.CloseSession(2))
    assert queue.machine.closing
    pieces = list(dump(queue.machine))
    tags = [msgspec.msgpack.decode(piece)[0] for piece in pieces]
    assert set(tags) <= set(range(1, 13))
    closing = [piece for piece, tag in zip(pieces, tags, strict=True) if tag == 9]
    assert [msgspec.msgpack.decode(piece, type=OldClosing).key for piece in closing] == [(1, 2)]


def test_a_replaced_state_is_freed_despite_waiting_sessions():
    queue = Queue()
    queue.do(*[put() for _ in range(20_000)])
    queue.do(c.Watch(3, "t"), c.Ignore(3, "default"), c.Reserve(3, None))
    machine = weakref.ref(queue.machine)
    assert machine() is queue.machine
    parts = sum(1 for _ in queue.machine.clear_in_steps())
    assert parts > 2
    gc.disable()
    try:
        del queue.machine
        assert machine() is None
    finally:
        gc.enable()


def test_a_removed_tube_is_not_dispatched():
    """Otherwise a snapshot would refer to a missing tube, and no node could load it."""
    queue = Measured()
    count = 1_000
    queue.do(c.Use(1, "t"), put(), c.PauseTube(1, "t", 10_000))
    queue.in_batches([put() for _ in range(count - 1)])
    for session in range(2, count + 2):
        queue.in_batches([c.Watch(session, "t"), c.Reserve(session, None)])
    queue.do(c.PauseTube(1, "t", 0), c.Use(1, "default"))
    assert list(queue.machine.undispatched) == ["t"]
    queue.entry(c.CloseGateway(1, 1))
    while queue.machine.closing or queue.machine.undispatched:
        restored(queue)
        queue.entry(c.OpenGateway(2, 1))
        if queue.machine.counts.ready:
            ready = [id for _, id in queue.machine.tubes["t"].ready][:300]
            queue.entry(
                c.Batch(2, 1, queue.machine.gateways[2].seq + 1, [c.Delete(1, id) for id in ready])
            )
        assert queue.machine.undispatched.keys() <= queue.machine.tubes.keys()
    restored(queue)
