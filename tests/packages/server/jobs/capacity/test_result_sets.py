"""The results that a parent or a chord needs."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs.capacity import eviction, framework_results
from raftd.server.jobs.levels import upgrade_sweep
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.capacity.harness import (
    ANN,
    BOB,
    HOUR_MS,
    LIMIT,
    PRODUCER,
    RESULTS,
    Tenants,
    member,
    open_parent,
    read_children,
    read_chord,
    size,
    value,
)
from tests.packages.server.jobs.harness import JOB, Queue


@pytest.mark.parametrize("put", [size(7), value("chord-unlock-7", b"", is_pinned=True)])
def test_other_results_do_not_evict_the_state_of_a_chord(put):
    queue = Tenants()
    queue.fill()
    assert type(queue.perform(put)) is r.InsertedMany
    for number in range(300):
        queue.perform(value(f"task {number}"))
    assert queue.read(put.unique.key) == put.jobs[0].body


def test_results_of_children_are_kept_until_their_parent_is_deleted():
    queue = Tenants()
    parent = open_parent(queue)
    children = [queue.finish(b"small", parent=parent) for _ in range(3)]
    for _ in range(100):
        queue.finish(bytes(4_000))
    queue.later(2 * HOUR_MS)
    queue.restart()
    assert [result.id for result in read_children(queue, parent).results] == children
    queue.perform(o.Delete([(parent, 0)]))
    finished = queue.machine.policies.finished
    assert (len(finished.jobs), finished.pinned_bytes, queue.machine.kept.size_bytes) == (0, 0, 0)


def test_large_parent_fails_only_itself_and_only_when_memory_is_used_up():
    queue = Tenants()
    small, large = open_parent(queue), open_parent(queue)
    queue.finish(b"small", parent=small)
    for count in range(1, 100):
        last = queue.finish(bytes(4_000), parent=large)  # a producer's put is accepted
        if count * 4_750 < 1.2 * LIMIT:
            assert len(read_children(queue, large).results) == count
    queue.restart()
    found = read_children(queue, large)
    assert (found.results, "for lack of memory" in found.error) == (None, True)
    assert (queue.result(last), queue.machine.kept.evicted["set"]) == (bytes(4_000), 1)
    assert [result.result for result in read_children(queue, small).results] == [b"small"]


def test_the_user_who_holds_most_loses_a_set_although_another_has_a_larger_one():
    queue = Tenants()
    for number in range(60):
        queue.perform(member("bob", number), BOB)
    for chord in range(100):
        queue.perform(member(chord, 0))
    assert queue.machine.kept.evicted["set"] > 0
    assert read_chord(queue, "bob")[1:] == [b"v", None]


def test_small_chords_stop_producers_before_any_is_dropped():
    queue, chords = Tenants(), 0
    while type(queue.put(session=PRODUCER)) is not r.OutOfMemory:
        queue.put(session=PRODUCER)
        queue.put(session=PRODUCER)
        queue.perform(size(chords), PRODUCER)
        chords += 1
    assert (chords > 50, queue.machine.kept.evicted["set"]) == (True, 0)


def test_abandoned_chords_do_not_stop_producers():
    queue = Tenants()
    for chord in range(300):
        queue.perform(size(chord))
        queue.perform(member(chord, 0))
    assert queue.fill() > 100


def abandon_chords(queue):
    for chord in range(100):
        queue.perform(member(chord, 0, ttl_ms=24 * HOUR_MS))
    queue.later(HOUR_MS)
    return queue.machine.kept.evicted["set"]


def test_abandoned_chords_give_way_to_a_running_chord():
    queue = Tenants()
    abandon_chords(queue)
    queue.restart()
    for number in range(30):
        queue.perform(member("running", number))
    assert read_chord(queue, "running")[1:] == [b"v", None]


def test_large_chord_does_not_displace_all_idle_chords():
    queue = Tenants()
    dropped = abandon_chords(queue)
    for number in range(500):
        queue.perform(member("large", number))
    assert read_chord(queue, "large")[1:] == [None, b"memory"]
    assert queue.machine.kept.evicted["set"] - dropped < 20


def test_dropped_chord_is_gone_at_once_and_takes_no_further_members():
    queue, count = Tenants(1 << 30), 2 * eviction.MAX_REMOVALS
    queue.do(*(c.Perform(ANN, member(7, number)) for number in reversed(range(count))))
    queue.perform(size(7))
    queue.entry(c.MemoryLimit(LIMIT, 1))
    assert len(queue.machine.jobs) > count // 2
    queue.restart()
    assert read_chord(queue, 7) == [None, None, b"memory"]
    while queue.machine.next_due_ms() == queue.now:
        queue.later(0)
    assert [type(queue.perform(put)) for put in (size(7), member(7, 0))] == [r.InsertedMany] * 2
    assert (read_chord(queue, 7), len(queue.machine.jobs)) == ([None, None, b"memory"], 1)
    queue.later(HOUR_MS)
    assert (len(queue.machine.jobs), queue.machine.kept.size_bytes) == (0, 0)


def test_chord_of_another_store_is_another_set():
    queue = Tenants()
    queue.perform(size(7), BOB)
    for number in range(600):
        queue.perform(value(str(number), tube="results;other;chord-unlock-7"))
    assert queue.read("dropped chord-unlock-7", "results;other") == b"memory"
    assert read_chord(queue, 7) == [b"3", None, None]


def test_member_of_a_set_needs_the_right_to_put_into_its_store():
    queue, tube = Tenants(), f"{RESULTS};own"
    queue.as_user(4, queue.user("guest", (Right.PUT, tube)))
    assert queue.perform(o.StoreResultRecord(tube, "key", b""), 4) == r.ResultRecordStored(True)
    joining = o.StoreResultRecord(tube, "key", b"", set_name="chord-unlock-7")
    assert queue.perform(joining, 4) == r.NotAuthorized()


def test_restore_continues_the_conversion_of_an_upgrade(monkeypatch):
    monkeypatch.setattr(upgrade_sweep, "MAX_SWEPT_JOBS", 1)
    queue = Queue(9)
    queue.do(*(c.Perform(1, member(7, number)) for number in range(3)))
    queue.entry(c.Features(10))
    queue.machine.close_all_sessions()
    while queue.machine.is_converting:
        queue.later(0)
    assert len(queue.machine.result_sets.by_key[RESULTS, "chord-unlock-7"].ids) == 3


def test_on_disk_sets_give_way_to_jobs_only_while_space_is_low():
    queue = Tenants()
    queue.entry(c.DiskLimit(200_000, 10_000))
    for number in range(3):
        queue.perform(member(7, number, bytes(50_000)))
    queue.perform(o.Put("other", [o.NewJob(0, 0, 1_000, bytes(50_000))] * 6))
    queue.entry(c.DiskSpace(True, 20_000))
    queue.perform(member(7, 3, bytes(25_000)))
    assert read_chord(queue, 7)[2] is None
    queue.perform(member(7, 4, bytes(10_000)))
    assert read_chord(queue, 7) == [None, None, b"disk"]


@pytest.mark.parametrize("level", [8, 9])
def test_upgrade_turns_pins_into_sets_and_errors_into_kept_data(level, monkeypatch):
    monkeypatch.setattr(upgrade_sweep, "MAX_SWEPT_JOBS", 2)
    queue = Queue(level)
    puts = [size(7), member(7, 0), member(7, 1), value("state", is_pinned=level == 9 or None)]
    queue.do(*(c.Perform(1, put) for put in [*puts, o.Put("mail", [JOB])]))
    queue.do(c.Perform(1, o.Reserve(["mail"])), c.Perform(1, o.Bury([(5, 1)], 0, "refused")))
    queue.entry(c.Features(10))
    while queue.machine.is_converting:
        queue.machine = load(dump(queue.machine))
        queue.later(0)
    machine = queue.machine
    assert {key: len(found.ids) for key, found in machine.result_sets.by_key.items()} == {
        (RESULTS, "chord-unlock-7"): 3
    }
    assert framework_results.find(machine, RESULTS, "state", queue.now).keeper.owner == ""
    assert list(machine.kept_errors) == [5]
