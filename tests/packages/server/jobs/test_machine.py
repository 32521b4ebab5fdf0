"""The state machine, with a test for each rule of the protocol."""

import os
import subprocess
import sys
from typing import Any

import pytest

from raftd.common.limits import MAX_WATCHED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.server.jobs import queries
from raftd.server.jobs.containers.idempotency_keys import KEY_WINDOW_MS
from raftd.server.jobs.levels.old_limits import MAX_EVICTIONS
from raftd.server.jobs.work_budget import COSTS, COSTS_BEFORE_LEVEL_2
from tests.packages.server.jobs.harness import NOW, Queue, put


def test_reserve_selects_the_lowest_priority_and_id_of_all_tubes():
    queue = Queue()
    queue.do(
        c.Use(1, "a"),
        put(pri=5),
        c.Use(1, "b"),
        put(pri=1),
        put(pri=5),
        c.Use(1, "default"),
        put(pri=5),
    )
    queue.do(c.Watch(2, "a"), c.Watch(2, "b"))
    order = [queue.do(c.Reserve(2, 0))[0][1].id for _ in range(4)]
    assert order == [2, 1, 3, 4]


def test_waiting_sessions_of_all_nodes_receive_jobs_in_order():
    queue = Queue()
    queue.entry(c.OpenGateway(2, 7))
    queue.do(c.Reserve(5, None))
    queue.entry(c.Batch(2, 7, 1, [c.Reserve(1, None)]))
    queue.seq += 1
    effects = queue.entry(c.Batch(1, 1, queue.seq, [put(9), put(9)]))
    assert [(node, session, type(reply)) for node, session, reply in effects.replies] == [
        (1, 5, r.Reserved),
        (1, 9, r.Inserted),
        (2, 1, r.Reserved),
        (1, 9, r.Inserted),
    ]
    assert effects.notified_nodes == {1}


def test_a_put_reserves_its_job_for_a_waiting_session():
    queue = Queue()
    assert queue.do(c.Reserve(2, None)) == []
    assert queue.do(put()) == [(2, r.Reserved(1, b"b", 1)), (1, r.Inserted(1))]
    assert queue.job(1)["state"] == "reserved"


def test_tokens_increase_and_identify_a_reservation():
    queue = Queue()
    queue.do(put(ttr=1_000))
    ((_, first),) = queue.do(c.Reserve(2, 0))
    queue.later(1_000)
    ((_, second),) = queue.do(c.Reserve(3, 0))
    assert second.token > first.token
    assert queue.do(c.Delete(2, 1, first.token)) == [(2, r.NotFound())]
    assert queue.do(c.Touch(2, 1)) == [(2, r.NotFound())]
    assert queue.do(c.Delete(2, 1, second.token)) == [(2, r.Deleted())]


def test_an_expired_time_to_run_ends_the_reservation():
    queue = Queue()
    queue.do(put(ttr=1_000))
    queue.do(c.Reserve(2, 0))
    assert queue.later(999) == []
    assert queue.job(1)["state"] == "reserved"
    queue.later(1)
    assert (queue.job(1)["state"], queue.job(1)["timeouts"], queue.machine.job_timeouts) == (
        "ready",
        1,
        1,
    )
    for command in (c.Release(2, 1, 0, 0), c.Bury(2, 1, 0), c.Touch(2, 1)):
        assert queue.do(command) == [(2, r.NotFound())]
    assert queue.do(c.Delete(2, 1)) == [(2, r.Deleted())]


def test_the_minimum_time_to_run_is_one_second():
    queue = Queue()
    queue.do(put(ttr=0))
    assert queue.job(1)["ttr"] == 1


def test_deadline_soon_before_and_during_a_wait():
    queue = Queue()
    queue.do(put(ttr=3_000), c.Reserve(1, 0))
    assert queue.do(c.Reserve(1, None)) == []
    assert queue.later(1_999) == []
    assert queue.later(1) == [(1, r.DeadlineSoon())]
    assert queue.do(c.Reserve(1, None)) == [(1, r.DeadlineSoon())]
    assert queue.do(put(2), c.Reserve(1, None)) == [(2, r.Inserted(2)), (1, r.Reserved(2, b"b", 2))]


def test_a_reserve_times_out_exactly_at_its_timeout():
    queue = Queue()
    assert queue.do(c.Reserve(1, 2_000)) == []
    assert queue.machine.next_due_ms() == NOW + 2_000
    assert queue.later(1_999) == []
    assert queue.later(1) == [(1, r.ReserveTimedOut())]
    assert queue.machine.next_due_ms() is None


def test_jobs_of_a_closed_session_are_requeued():
    queue = Queue()
    queue.do(put(), put(), c.Reserve(2, 0), c.Reserve(2, 0))
    queue.do(c.CloseSession(2))
    for id in (1, 2):
        job = queue.job(id)
        assert (job["state"], job["releases"], job["timeouts"]) == ("ready", 0, 0)


def test_a_job_reserved_for_a_closing_session_is_requeued():
    queue = Queue()
    queue.do(c.Reserve(2, None))
    queue.do(put(), c.CloseSession(2))
    assert queue.job(1)["state"] == "ready"


def test_a_closed_session_receives_no_job():
    queue = Queue()
    queue.do(c.Reserve(2, 5_000))
    queue.do(c.CloseSession(2))
    assert queue.do(put()) == [(1, r.Inserted(1))]
    assert queue.later(10_000) == []


def test_jobs_of_a_closed_gateway_are_requeued():
    for payload in (c.OpenGateway(1, 2), c.CloseGateway(1, 1)):
        queue = Queue()
        queue.do(put(), c.Reserve(2, 0), c.Reserve(3, None))
        queue.entry(payload)
        assert queue.job(1)["state"] == "ready"
        assert queue.machine.tubes["default"].waiters == {}


def test_open_gateway_is_idempotent_and_a_lower_incarnation_has_no_effect():
    queue = Queue()
    queue.do(put(), c.Reserve(2, 0))
    queue.entry(c.OpenGateway(1, 1))
    queue.entry(c.OpenGateway(1, 0))
    assert queue.job(1)["state"] == "reserved"
    assert queue.machine.gateways[1].seq == 1


def test_jobs_of_a_paused_tube_are_dispatched_after_the_pause():
    queue = Queue()
    queue.do(c.PauseTube(1, "default", 1_000), put())
    assert queue.do(c.Reserve(2, None)) == []
    assert queue.later(1_000) == [(2, r.Reserved(1, b"b", 1))]
    queue.do(c.PauseTube(1, "default", 60_000), put(), c.Reserve(3, None))
    assert queue.do(c.PauseTube(1, "default", 0)) == [(3, r.Reserved(2, b"b", 2)), (1, r.Paused())]


def test_a_tube_exists_while_something_refers_to_it():
    queue = Queue()
    queue.do(c.Use(1, "t"), put(), c.Use(1, "default"))
    assert list(queue.machine.tubes) == ["default", "t"]
    queue.do(c.Delete(1, 1))
    assert list(queue.machine.tubes) == ["default"]


def test_the_replicated_size_limit_applies_on_all_nodes():
    queue = Queue()
    queue.entry(c.Settings(3, 5_000))
    assert queue.do(put(body=b"four")) == [(1, r.JobTooBig())]
    assert queue.machine.jobs == {}


def test_timers_fire_in_order_of_time_kind_and_id():
    queue = Queue()
    queue.do(put(delay=2_000), put(delay=1_000), put(delay=2_000))
    queue.do(c.Reserve(5, 2_000), c.Reserve(6, None))
    answers = queue.later(5_000)
    assert [(session, type(reply), getattr(reply, "id", None)) for session, reply in answers] == [
        (5, r.Reserved, 2),
        (6, r.Reserved, 1),
    ]


def test_before_level_2_the_number_of_timers_per_entry_is_limited():
    queue = Queue(level=1)
    extra, limit = 10, COSTS_BEFORE_LEVEL_2.entry
    queue.do(*[put(delay=1_000) for _ in range(limit + extra)])
    queue.later(1_000)
    assert len(queue.machine.tubes["default"].ready) == limit
    assert queue.machine.next_due_ms() <= queue.now
    queue.later(0)
    assert len(queue.machine.tubes["default"].ready) == limit + extra
    queue.do(*[c.Reserve(2, 0) for _ in range(limit + extra)])
    queue.do(c.CloseSession(2))
    assert queue.machine.tubes["default"].reserved == extra
    assert queue.machine.next_due_ms() <= queue.now
    queue.later(0)
    assert queue.machine.tubes["default"].reserved == 0
    assert queue.machine.next_due_ms() is None


def test_cancelled_timers_are_removed():
    queue = Queue()
    queue.do(put())
    queue.do(c.Reserve(1, 0))
    for _ in range(50):
        queue.do(c.Touch(1, 1), later=1)
    assert len(queue.machine.timers) == 1
    for _ in range(50):
        queue.do(c.Release(1, 1, 5, 0), c.Reserve(1, 0))
    queue.do(c.Release(1, 1, 5, 0))
    assert len(queue.machine.timers) == 0
    assert list(queue.machine.tubes["default"].ready) == [(5, 1)]


NO_PAYLOADS = {
    "no MessagePack": b"\xc1 no payload",
    "an unknown kind": b"\x91\x63",
    "text with invalid UTF-8": b"\x95\x01\x01\x01\x02\x91\x93\x02\x01\xa2\xff\xfe",
    "fields too many, and deep": b"\x94\x02\x01\x01" + b"\x91" * 100_000 + b"\x01",
}


@pytest.mark.parametrize("name", NO_PAYLOADS)
def test_an_invalid_entry_only_advances_log_time(name):
    queue = Queue()
    queue.do(put(delay=1_000))
    queue.now += 1_000
    effects = queue.machine.apply(queue.machine.applied_index + 1, queue.now, NO_PAYLOADS[name])
    assert effects.replies == []
    assert queue.machine.gateways[1].seq == 1
    assert queue.job(1)["state"] == "ready"


def test_waiting_sessions_keep_their_order_if_timers_exceed_the_step_limit():
    queue = Queue()
    queue.do(c.Use(1, "t"), c.PauseTube(1, "t", 1_000), put())
    queue.do(c.Watch(2, "t"), c.Ignore(2, "default"), c.Reserve(2, None))
    queue.do(c.Use(1, "default"), *[put(delay=500) for _ in range(COSTS.carryover // COSTS.timer)])
    queue.now += 1_000
    # in the same entry, the delays reach the work limit before the pause ends
    assert queue.do(c.Watch(3, "t"), c.Ignore(3, "default"), c.Reserve(3, 0))[-1] == (
        3,
        r.ReserveTimedOut(),
    )
    assert queue.later(0) == [(2, r.Reserved(1, b"b", 1))]


def test_no_deadline_soon_for_a_finished_job():
    queue = Queue()
    queue.do(put(ttr=3_000), put(ttr=10_000))
    (_, first), _ = queue.do(c.Reserve(1, 0), c.Reserve(1, 0))
    queue.do(c.Reserve(1, None))
    assert queue.do(c.Delete(2, 1, first.token)) == [(2, r.Deleted())]
    assert queue.later(2_500) == []
    assert queue.later(6_600) == [(1, r.DeadlineSoon())]  # for the second job


def test_removing_a_paused_tube_removes_its_timer():
    queue = Queue()
    queue.do(put(delay=1_000_000))
    for _ in range(1_000):
        queue.do(c.Use(1, "t"), c.PauseTube(1, "t", 4_000_000_000), c.Use(1, "default"))
    assert len(queue.machine.timers) == 1


def test_the_length_of_a_watch_list_is_limited():
    queue = Queue()
    queue.do(*[c.Watch(1, f"t{number}") for number in range(MAX_WATCHED_TUBES - 1)])
    assert queue.do(c.Watch(1, "one-more")) == [(1, r.OutOfMemory())]
    assert queue.do(c.Watch(1, "t0")) == [(1, r.Watching(MAX_WATCHED_TUBES))]
    assert "one-more" not in queue.machine.tubes


def test_r18_the_applied_index_changes_with_the_state_it_belongs_to():
    queue = Queue()
    before = queue.machine.applied_index
    queue.do(put())
    assert queue.machine.applied_index == before + 1
    with pytest.raises(AssertionError):
        queue.machine.apply(before + 1, queue.now, b"")  # the same entry again
    with pytest.raises(AssertionError):
        queue.machine.apply(before + 3, queue.now, b"")  # an entry is missing
    with pytest.raises(AssertionError):
        queue.machine.apply(before + 2, queue.now - 1, b"")  # log time decreased


def test_reads_use_the_tube_of_the_session_and_log_time():
    queue = Queue()
    queue.do(
        c.Use(1, "t"),
        put(pri=7, delay=5_000),
        put(pri=3),
        put(pri=9),
        c.Watch(1, "t"),
        c.Reserve(1, 0),
        c.Bury(1, 2, 1),
    )
    machine, later = queue.machine, queue.now + 1_500
    assert queries.peek_ready(machine, later, 1, 1).id == 3
    assert queries.peek_delayed(machine, later, 1, 1).id == 1
    assert queries.peek_buried(machine, later, 1, 1).id == 2
    assert queries.peek_ready(machine, later, 1, 99) is None
    found: Any = queries.peek(3)(machine, later, 1, 1)
    assert found.body == b"b"
    assert queries.list_tubes(machine, later, 1, 1) == ["default", "t"]
    assert queries.list_tubes_watched(machine, later, 1, 1) == ["default", "t"]
    assert queries.list_tube_used(machine, later, 1, 1) == "t"
    assert dict(queries.stats_job(1)(machine, later, 1, 1))["time-left"] == 3
    assert dict(queries.job_counts(machine)) == {
        "current-jobs-urgent": 1,
        "current-jobs-ready": 1,
        "current-jobs-reserved": 0,
        "current-jobs-delayed": 1,
        "current-jobs-buried": 1,
    }


SCRIPT = """
from raftd.protocol.schema import commands as c
from tests.packages.server.jobs.harness import Queue, put
queue = Queue()
for number in range(40):
    queue.do(
        c.Use(number % 7, "tube%d" % (number % 5)),
        c.Watch(number % 3, "tube%d" % (number % 4)),
        put(number % 7, delay=number % 3 * 700),
    )
    queue.do(c.Reserve(number % 3, 500), later=300)
print(queue.machine.digest())
"""


def test_the_state_does_not_depend_on_the_hash_seed():
    digests = {
        subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(digests) == 1


# -- declared tubes -----------------------------------------------------------------------------


def test_a_declared_tube_is_kept():
    queue = Queue()
    assert queue.do(c.Declare(1, "t"), c.Declare(1, "s"), c.Declare(2, "t")) == [
        (1, r.Declared(True)),
        (1, r.Declared(True)),
        (2, r.Declared(False)),
    ]
    assert list(queue.machine.declarations) == ["t", "s"]


def test_a_restored_job_keeps_its_position():
    queue = Queue()
    queue.do(*(c.Put(1, 5, 0, 60_000, body) for body in (b"one", b"two", b"three")))
    assert queue.do(c.Reserve(2, 0), c.Delete(2, 1), c.PutBack(2, 1, "default", 5, 60_000, b"one"))[
        -1
    ] == (2, r.Inserted(1))
    got = queue.do(c.Reserve(2, 0), c.Reserve(2, 0))
    assert [reply.body for _, reply in got] == [b"one", b"two"]
    assert queue.machine.total_jobs == 3


def test_only_deleted_jobs_can_be_restored():
    queue = Queue()
    queue.do(c.Put(1, 5, 0, 60_000, b"one"))
    for id in (1, 2, 0, -1):
        assert queue.do(c.PutBack(1, id, "default", 5, 60_000, b"x")) == [(1, r.NotFound())]


def test_a_job_can_be_restored_into_another_tube():
    """Regression: the old tube counted the job again (simulator seed 55)."""
    queue = Queue()
    queue.do(
        c.Use(1, "old"),
        c.Put(1, 5, 0, 60_000, b"one"),
        c.Delete(1, 1),
        c.Put(1, 5, 0, 60_000, b"two"),
    )
    queue.do(c.PutBack(1, 1, "new", 5, 60_000, b"one"))
    got = queue.do(c.Watch(2, "old"), c.Ignore(2, "default"), c.Reserve(2, 0), c.Reserve(2, 0))
    assert [type(reply) for _, reply in got[2:]] == [r.Reserved, r.ReserveTimedOut]
    assert got[2][1].body == b"two"


def test_a_declared_tube_exists_without_jobs_and_clients():
    queue = Queue()
    queue.do(c.Declare(1, "t"))
    assert "t" in queue.machine.tubes
    assert queue.do(c.PauseTube(1, "t", 5_000)) == [(1, r.Paused())]
    assert queue.do(c.Undeclare(1, "t"), c.Undeclare(1, "t")) == [
        (1, r.Deleted()),
        (1, r.NotFound()),
    ]
    assert "t" not in queue.machine.tubes
    assert queue.machine.next_due_ms() is None  # its pause neither


def test_a_declared_tube_with_jobs_cannot_be_undeclared():
    queue = Queue()
    queue.do(
        c.Declare(1, "t"),
        c.Put(1, 5, 0, 60_000, b"one", "t"),
        c.Put(1, 5, 9_000, 60_000, b"two", "t"),
    )
    assert queue.do(c.Undeclare(1, "t")) == [(1, r.NotEmpty(2))]
    assert queue.do(c.Delete(1, 1), c.Delete(1, 2), c.Undeclare(1, "t"))[-1] == (1, r.Deleted())


def test_only_topic_requires_a_declared_tube():
    queue = Queue()
    message = c.PutMany(1, "t", [operations.NewJob(5, 0, 60_000, b"m")], only_topic=True)
    assert queue.do(message, c.Declare(1, "t"), message)[::2] == [
        (1, r.NotFound()),
        (1, r.InsertedMany(1, 1, False)),
    ]
    assert queue.do(c.Delete(1, 1), c.Undeclare(1, "t"), message)[-1] == (1, r.NotFound())


# -- idempotency keys ---------------------------------------------------------------------------


def many(*bodies: bytes, key: str = "", fingerprint: bytes = b"f", session: int = 1) -> c.PutMany:
    return c.PutMany(
        session, "t", [operations.NewJob(5, 0, 60_000, body) for body in bodies], key, fingerprint
    )


def test_a_repeated_key_returns_the_first_reply():
    queue = Queue()
    assert queue.do(
        many(b"one", b"two", key="k"), put(), many(b"one", b"two", key="k", session=2)
    ) == [
        (1, r.InsertedMany(1, 2, False)),
        (1, r.Inserted(3)),
        (2, r.InsertedMany(1, 2, True)),
    ]
    queue.do(c.Delete(1, 1), c.Delete(1, 2))
    assert queue.do(many(b"one", b"two", key="k")) == [
        (1, r.InsertedMany(1, 2, True))
    ]  # the repeated put succeeds, even if the jobs were deleted
    assert queue.do(many(b"other", key="k", fingerprint=b"g")) == [(1, r.KeyReused())]
    assert queue.do(many(b"one"), many(b"one")) == [
        (1, r.InsertedMany(4, 1, False)),
        (1, r.InsertedMany(5, 1, False)),
    ]
    assert queue.machine.total_jobs == 5


def test_a_rejected_put_does_not_use_its_key():
    queue = Queue()
    too_big = b"x" * (queue.machine.settings.max_job_size + 1)
    assert queue.do(many(b"small", too_big, key="k")) == [(1, r.JobTooBig())]
    queue.entry(c.DiskSpace(True))
    assert queue.do(many(b"small", key="k")) == [(1, r.OutOfMemory("disk"))]
    queue.entry(c.DiskSpace(False))
    assert queue.do(many(b"small", key="k")) == [(1, r.InsertedMany(1, 1, False))]


@pytest.mark.parametrize(("level", "remaining"), [(8, 100 - MAX_EVICTIONS), (9, 1)])
def test_idempotency_keys_expire(level, remaining):
    queue = Queue(level)
    queue.do(*(many(b"x", key=f"k{n}") for n in range(100)))
    assert queue.do(many(b"x", key="k0"), later=KEY_WINDOW_MS - 1)[0][1].is_repeat
    assert not queue.do(many(b"x", key="k0"), later=1)[0][1].is_repeat
    assert len(queue.machine.keys.used) == remaining
    for n in range(100, 110):
        queue.do(many(b"x", key=f"k{n}"))
    assert list(queue.machine.keys.used) == ["k0", *(f"k{n}" for n in range(100, 110))]


def test_the_number_of_idempotency_keys_is_limited_below_level_9(monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.levels.old_limits.MAX_KEYS", 3)
    queue = Queue(8)
    queue.do(*(many(b"x", key=f"k{n}") for n in range(5)))
    assert list(queue.machine.keys.used) == ["k2", "k3", "k4"]
    assert not queue.do(many(b"x", key="k0"))[0][1].is_repeat


# -- reservations that outlive their session ----------------------------------------------------


def test_after_leave_jobs_stay_reserved_until_their_time_to_run_expires():
    queue = Queue()
    queue.do(put(ttr=5_000), put(ttr=5_000))
    (_, first), (_, second) = queue.do(c.Reserve(2, 0), c.Reserve(2, 0))
    queue.do(c.Leave(2))
    assert queue.do(c.Reserve(3, 0)) == [(3, r.ReserveTimedOut())]
    assert queue.do(c.Delete(3, first.id), c.Delete(3, first.id, first.token)) == [
        (3, r.NotFound()),
        (3, r.Deleted()),
    ]
    assert queue.do(c.Touch(3, second.id, second.token), later=3_000) == [(3, r.Touched())]
    assert queue.do(c.Reserve(3, 0), later=4_999) == [(3, r.ReserveTimedOut())]
    assert queue.do(c.Reserve(3, 0), later=1)[0][1].id == second.id
    assert queue.job(second.id)["timeouts"] == 1


def test_release_and_bury_can_keep_the_priority():
    queue = Queue()
    queue.do(put(pri=7))
    queue.do(c.Reserve(1, 0), c.Release(1, 1, None, 0), c.Reserve(1, 0), c.Bury(1, 1, None))
    assert queue.job(1)["pri"] == 7


def test_r28_the_first_directory_of_a_node_is_permanent():
    queue = Queue()
    queue.entry(c.Directory(2, b"first"))
    queue.entry(c.Directory(2, b"second"))
    assert queue.machine.directories == {2: b"first"}
