"""The budgets of keys, results and errors."""

import tracemalloc
from itertools import count

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Login
from raftd.server.jobs.capacity import eviction, framework_results
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from raftd.server.jobs.policies.unique_keys import read_unique_job
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.state import ignore_job_event
from raftd.server.jobs.tracking import departures
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.auth.harness import by_token
from tests.packages.server.jobs.capacity.harness import (
    ANN,
    BOB,
    DELETED,
    HOUR_MS,
    LIMIT,
    PRODUCER,
    RESULTS,
    Tenants,
    value,
)
from tests.packages.server.jobs.harness import JOB, Queue


def test_kept_data_is_evicted_before_a_put_is_rejected():
    queue = Tenants()
    for number in range(300):
        queue.finish(bytes(1_000), key=f"key {number}")
        assert type(queue.perform(value(f"task {number}"))) is r.InsertedMany
    kept = queue.machine.kept
    assert LIMIT * 0.45 < kept.results.size_bytes <= LIMIT / 2
    assert LIMIT * 0.4 < kept.keys.size_bytes <= LIMIT - kept.results.size_bytes
    assert all(kept.evicted[kind] for kind in ("key", "result", "value"))
    assert queue.fill() >= Tenants().fill() - 3  # the tube of the values remains
    assert LIMIT * 0.1 < queue.machine.kept.size_bytes <= LIMIT / 8
    queue.restart()
    assert (queue.read("task 0"), queue.read("task 299")) == (None, b"v")
    assert framework_results.was_evicted(queue.machine, RESULTS, "task 0")
    assert not framework_results.was_evicted(queue.machine, RESULTS, "task 300")


def put_with_keys(queue, numbers):
    for number in numbers:
        queue.put("other", key=f"key {number}")
        queue.perform(o.Clear("other", "ready"))


def test_keys_use_half_of_the_limit_until_other_data_needs_the_memory():
    queue = Tenants()
    kept = queue.machine.kept
    put_with_keys(queue, range(300))
    assert LIMIT * 0.49 < kept.keys.size_bytes <= LIMIT / 2
    queue.put("other", PRODUCER)
    while queue.machine.usage.job_bytes < LIMIT / 4:
        queue.put("backlog")
    for _ in range(100):
        queue.finish(bytes(1_000))
    assert LIMIT * 0.24 < kept.keys.size_bytes < LIMIT * 0.27
    assert kept.results.size_bytes > LIMIT * 0.45


@pytest.mark.parametrize("pool", ["keys", "results"])
def test_keys_or_results_alone_keep_an_eighth_of_the_limit_in_a_full_queue(pool):
    queue = Tenants()
    for number in range(100):
        put_with_keys(queue, [number]) if pool == "keys" else queue.finish(bytes(200))
    queue.fill()
    assert LIMIT * 0.11 < getattr(queue.machine.kept, pool).size_bytes <= LIMIT / 8


def test_the_user_who_holds_most_loses_their_oldest_data():
    queue = Tenants()
    kept = queue.finish(b"total: 42", BOB, key="invoice")
    queue.perform(value("bob"), BOB)
    ids = [queue.finish(bytes(4_000), key=f"key {number}") for number in range(100)]
    assert (queue.result(kept), queue.read("bob")) == (b"total: 42", b"v")
    assert queue.put(session=BOB, key="invoice") == r.InsertedMany(kept, 1, True)
    remaining = [id for id in ids if queue.result(id)]
    assert remaining == ids[-len(remaining) :] != ids
    waited = find_outcome(queue.machine, ids[0], queue.now, ["mail"])
    assert (waited.outcome, waited.result) == ("done", None)
    assert waited.error.startswith("the result was evicted")


@pytest.mark.parametrize("has_ended", [False, True])
def test_key_is_not_evicted_while_the_tube_that_it_names_exists(has_ended):
    queue, tube = Tenants(), "results;celery;chord-unlock-7"
    member = queue.perform(value("member", tube=tube, is_pinned=True)).first
    first = queue.finish(b"", key=f"{tube}/callback")
    if has_ended:
        queue.perform(o.Delete([(member, 0)]))
    for number in range(300):
        queue.finish(bytes(1_000), key=f"key {number}")
        queue.later(1)
    queue.restart()
    assert (queue.put(key=f"{tube}/callback") == r.InsertedMany(first, 1, True)) != has_ended


def test_keys_that_name_a_tube_stay_within_the_share_of_kept_data():
    queue = Tenants()
    queue.perform(value("member", tube="results;chord-unlock-7", is_pinned=True))
    for number in range(300):
        queue.finish(b"", key=f"results;chord-unlock-7/{number}")
        queue.later(1)
    assert LIMIT * 0.4 < queue.machine.kept.keys.size_bytes <= LIMIT / 2


def test_one_user_does_not_evict_the_outcomes_of_another(monkeypatch):
    monkeypatch.setattr(departures, "MIN_ENDINGS", 20)
    queue = Tenants()
    kept = queue.finish(b"", BOB)
    first, *_ = (queue.finish(b"") for _ in range(300))
    assert queue.machine.tracking.endings.find(first) is None
    assert queue.machine.tracking.endings.find(kept) == ("mail", "empty")


def test_replaced_value_has_an_event_that_ends_the_waits_for_its_id():
    queue, ids = Tenants(), []
    old = queue.perform(value("key")).first
    queue.machine.on_job_event = lambda kind, jobs, session: ids.extend(job.id for job in jobs)
    new = queue.perform(value("key", b"new")).first
    assert ids == [old, new] != [new, new]


def test_record_is_replaced_only_if_it_has_the_expected_id():
    queue = Tenants()
    old, other = (queue.perform(value(key)).first for key in ("key", "other"))
    for id, body, is_stored in (other, b"1", False), (old, b"2", True), (old, b"3", False):
        record = o.StoreResultRecord(RESULTS, "key", body, if_absent=True, replaces_id=id)
        assert queue.perform(record) == r.ResultRecordStored(is_stored)
    assert (queue.read("key"), queue.read("other")) == (b"2", b"v")


def test_values_have_one_owner_until_the_cluster_has_users():
    queue = Queue()
    queue.do(c.LogIn(1, Login("node", "node 1")), c.Perform(1, value("key")))
    assert framework_results.find(queue.machine, RESULTS, "key", queue.now).keeper.owner == ""


def test_the_number_of_keys_depends_on_the_limit(monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.levels.old_limits.MAX_KEYS", 10)
    queue = Tenants()
    first, *_ = (queue.finish(b"", key=f"key {number}") for number in range(50))
    assert queue.put(key="key 0") == r.InsertedMany(first, 1, True)


def test_expired_data_is_removed_before_any_is_evicted():
    queue = Tenants()
    queue.perform(value("old"))
    for number in range(500):
        queue.perform(value(f"task {number}", ttl_ms=100))
        queue.later(1)
    assert queue.read("old") == b"v"
    assert not any(queue.machine.kept.evicted.values())
    assert queue.machine.next_due_ms() == queue.now + 1


def test_an_entry_removes_a_bounded_number_of_items():
    queue = Tenants(1 << 30)
    queue.do(*(c.Perform(ANN, value(f"task {number}")) for number in range(1_500)))
    queue.entry(c.MemoryLimit(LIMIT, 1))
    assert len(queue.machine.jobs) == 1_500 - eviction.MAX_REMOVALS
    queue.restart()
    while queue.machine.next_due_ms() == queue.now:
        queue.later(0)
    assert queue.machine.kept.size_bytes <= LIMIT / 2


def test_results_are_stored_although_the_allowance_is_used_up():
    queue = Tenants()
    parent = queue.put("albums", open_ms=HOUR_MS).first
    child = queue.put(parent=parent).first
    queue.fill()
    queue.fill(ANN, is_follow_up=True)
    assert type(queue.perform(value("task", tube="results;other"))) is r.InsertedMany
    assert type(queue.perform(value("value chord-unlock-7 size"))) is r.InsertedMany
    assert queue.perform(o.Delete([queue.reserve()], bytes(4_000))) == DELETED
    assert (queue.read("task", "results;other"), queue.result(child)) == (b"v", bytes(4_000))


def test_results_do_not_evict_keys():
    queue = Tenants()
    first = queue.finish(b"", key="invoice")
    for _ in range(100):
        queue.later(10)
        queue.finish(bytes(4_000))
    assert queue.put(key="invoice") == r.InsertedMany(first, 1, True)


@pytest.mark.parametrize("set_name", ["", "chord"], ids=["values", "sets"])
def test_values_in_many_stores_do_not_stop_producers(set_name):
    queue = Tenants()
    for number in range(500):
        queue.perform(o.StoreResultRecord(f"results;{number}", "key", b"", set_name=set_name))
    queue.restart()
    assert type(queue.put(session=PRODUCER)) is r.InsertedMany
    assert estimate_bytes(queue.machine) <= 1.5 * LIMIT


def test_the_tubes_of_values_count_for_their_owner():
    queue = Tenants()
    for number in range(10):
        queue.perform(value(f"key {number}", bytes(3_000)), BOB)
    for number in range(500):
        queue.perform(value("key", tube=f"results;{number}"))
    assert queue.read("key 0") is not None


def test_large_values_count_on_disk():
    queue = Tenants()
    for number in range(10):
        queue.perform(value(f"task {number}", bytes(40_000)))
    assert len(queue.machine.jobs) == 10
    queue.entry(c.DiskLimit(200_000, 1_000))
    assert [job.key for job in queue.machine.jobs.values()] == [b"task 8", b"task 9"]
    queue.perform(o.Put("other", [o.NewJob(0, 0, 1_000, bytes(50_000))] * 3))
    assert (queue.read("task 8"), queue.read("task 9")) == (None, bytes(40_000))


def test_on_disk_the_user_with_the_largest_bodies_loses_data():
    queue = Tenants()
    queue.entry(c.DiskLimit(200_000, 1_000))
    for number in range(20):
        queue.perform(value(f"small {number}"), BOB)
    for number in range(5):
        queue.perform(value(f"large {number}", bytes(40_000)))
    assert (queue.read("small 0"), queue.read("large 0")) == (b"v", None)


def test_an_idle_cluster_removes_expired_results_and_keys():
    queue = Tenants()
    queue.finish(bytes(1_000), key="invoice")
    queue.restart()
    due_ms = queue.machine.next_due_ms()
    assert HOUR_MS <= due_ms - queue.now < HOUR_MS + 1_000
    queue.later(due_ms - queue.now)
    assert (queue.machine.kept.size_bytes, queue.machine.next_due_ms()) == (0, None)


def test_states_of_unfinished_tasks_are_evicted_without_a_record():
    queue = Tenants()
    for number in range(1_400):
        assert type(queue.perform(value(f"task {number}", is_pinned=True))) is r.InsertedMany
    queue.restart()
    assert type(queue.put(session=PRODUCER)) is r.InsertedMany
    assert queue.read("task 0") is None
    assert not framework_results.was_evicted(queue.machine, RESULTS, "task 0")


def fail(queue, session=ANN, **options):
    id = queue.put(session=session, **options).first
    failure = o.Fail([queue.reserve(session)], HOUR_MS, "refused", traceback="x" * 4_000)
    assert queue.perform(failure, session) == DELETED
    return id


@pytest.mark.parametrize("limit", [c.MemoryLimit(LIMIT, 1), c.DiskLimit(LIMIT, 1_000)])
def test_tracebacks_of_the_user_who_holds_most_are_evicted_before_errors(limit):
    queue = Tenants(1 << 30)
    queue.entry(limit)
    other, first = fail(queue, BOB), fail(queue, headers=(("trace", "7"),))
    ids = [fail(queue) for _ in range(50)]
    queue.restart()
    machine = queue.machine
    assert LIMIT * 0.22 < machine.kept.errors.size_bytes <= LIMIT / 4
    assert set(machine.clients.errors) == {other, first, *ids}
    details = [machine.tracking.find_details(id) for id in (other, first, ids[-1])]
    assert [bool(each.traceback) for each in details] == [True, False, True]
    assert details[1].headers == (("trace", "7"),)


def crash(queue):
    queue.reserve(BOB)
    queue.do(c.CloseSession(BOB))


def fail_over_http(queue):
    queue.as_user(4, by_token("bob"))
    held = queue.reserve(4)
    queue.do(c.Leave(4))
    queue.perform(o.Fail([held], 0, "refused"), BOB)


@pytest.mark.parametrize("fail", [crash, fail_over_http])
def test_errors_belong_to_the_user_of_a_worker_whose_session_has_ended(fail):
    queue = Tenants()
    queue.put()
    fail(queue)
    assert list(queue.machine.kept.errors.holdings) == [queue.machine.access.users["bob"].identity]


@pytest.mark.parametrize("is_client", [False, True])
def test_user_of_a_closed_session_survives_a_restart(is_client):
    queue = Tenants(1 << 30)
    queue.perform(o.Put("mail", [JOB] * 1_000))
    reserves = [c.Perform(BOB, o.Reserve(["mail"], 100))] * 10
    if is_client:
        queue.do(c.AttachAs(4, b"token", by_token("bob")))
        reserves = [c.SessionRequest(4, n, 0, [], each.what) for n, each in enumerate(reserves, 1)]
    queue.do(*reserves)
    queue.do(c.Detach(4) if is_client else c.CloseSession(BOB))
    if is_client:
        queue.later(queue.machine.next_due_ms() - queue.now)  # the session expires
    assert queue.machine.counts.reserved > 0
    queue.restart()
    queue.later(0)
    queue.later(0)
    assert list(queue.machine.kept.errors.holdings) == [queue.machine.access.users["bob"].identity]


def test_errors_at_the_limit_replace_older_ones():
    queue = Tenants()
    for _ in range(count := queue.fill()):
        queue.perform(o.Fail([queue.reserve()], HOUR_MS, "e" * 1_000, traceback="x" * 4_000))
    assert list(queue.machine.clients.errors) == list(range(count - 8, count + 1))
    queue.perform(o.Delete([(id, 0) for id in queue.machine.clients.errors]))
    assert queue.machine.kept.size_bytes == 0


def test_tubes_have_a_bound_while_disk_space_is_low():
    queue = Tenants(0)
    queue.entry(c.DiskLimit(1, 1_000))
    queue.entry(c.DiskSpace(True, 4_000))
    replies = [queue.perform(o.Declare(f"tube-{number}")) for number in range(10)]
    assert replies.index(r.OutOfMemory("disk")) == 5


def test_values_of_level_8_are_found_and_become_evictable():
    queue = Queue(level=8)
    queue.do(*(c.Perform(1, value(f"task {number}")) for number in range(600)))
    queue.do(c.Perform(1, value("value chord-unlock-7 size", b"3", ttl_ms=0)))
    queue.entry(c.Features(9))
    queue.machine = load(dump(queue.machine))
    assert all(read_unique_job(queue.machine, RESULTS, f"task {n}", queue.now) for n in range(600))
    queue.later(0)
    assert not queue.machine.policies.policy_records
    queue.entry(c.MemoryLimit(LIMIT, 1))
    assert not queue.machine.is_memory_low
    assert read_unique_job(queue.machine, RESULTS, "task 599", queue.now)
    queue.later(HOUR_MS)
    assert [job.body for job in queue.machine.jobs.values()] == [b"3"]


@pytest.mark.extended
def test_a_celery_result_of_160_bytes_takes_at_most_700_bytes():
    queue, numbers, total = Queue(), count(), 4_000
    queue.machine.on_job_event = ignore_job_event
    before_bytes = estimate_bytes(queue.machine)
    tracemalloc.start()
    for _ in range(total):
        queue.machine.last_id += 1  # the task
        key = f"value celery-task-meta-{next(numbers):036}"
        queue.do(c.Perform(1, value(key, bytes(160))), later=1)
    used_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used_bytes <= 700 * total
    # The estimate also covers the larger job table of a state that was loaded from a snapshot.
    assert used_bytes <= estimate_bytes(queue.machine) - before_bytes <= 750 * total
