"""Recent job events of a node."""

import gc

import pytest

from raftd.protocol.schema import commands as c
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.node.monitoring.job_events import JobEventBuffer
from tests.packages.server.jobs.harness import Queue, put


def remembered(recent: JobEventBuffer) -> list[tuple[JobEventKind, int]]:
    return [
        (recent[position].kind, recent[position].job)
        for position in range(recent.begin, recent.end)
    ]


def test_events_do_not_lengthen_garbage_collections():
    queue = Queue()
    recent = JobEventBuffer(queue.machine)
    gc.collect(1)
    before = len(gc.get_objects(2))
    for _ in range(1_000):
        queue.do(put())
    gc.collect(1)
    assert recent.end == 1_000
    assert len(gc.get_objects(2)) < before + 500


def test_job_events_are_reported_once_and_in_order():
    queue = Queue()
    recent = JobEventBuffer(queue.machine)
    queue.do(put(ttr=2_000), put(delay=1_000), c.Reserve(2, 0))
    queue.do(c.Touch(2, 1), later=1_000)
    queue.do(c.Release(2, 1, 5, 0), c.Reserve(2, 0), later=500)
    queue.later(2_000)
    queue.do(
        c.Reserve(3, 0),
        c.Bury(3, 1, 5),
        c.KickJob(1, 1),
        c.Reserve(4, 0),
        c.CloseSession(4),
        c.Delete(1, 1),
    )
    assert [what.value for what, job in remembered(recent) if job == 1] == [
        *("put", "reserved", "touched", "released", "reserved", "timed-out"),
        *("reserved", "buried", "kicked", "reserved", "given-back", "deleted"),
    ]
    assert [what.value for what, job in remembered(recent) if job == 2] == ["put", "delay-over"]
    assert [event.kind for event in recent.find_job_events(2)] == [
        JobEventKind.DELAY_EXPIRED,
        JobEventKind.PUT,
    ]


def test_put_is_reported_before_reservation_by_waiting_client():
    queue = Queue()
    recent = JobEventBuffer(queue.machine)
    queue.do(c.Reserve(2, None))
    queue.do(put(session=1))
    first, second = recent[0], recent[1]
    assert (first.kind, first.event_id, first.session) == (
        JobEventKind.PUT,
        (queue.machine.applied_index, 1),
        (1, 1),
    )
    assert (second.kind, second.event_id, second.session, second.token) == (
        JobEventKind.RESERVED,
        (queue.machine.applied_index, 2),
        (1, 2),
        1,
    )
    assert (first.until_ms, second.until_ms) == (0, queue.now + 60_000)


def test_buffer_is_bounded_and_reports_its_first_complete_entry():
    queue = Queue()
    recent = JobEventBuffer(queue.machine, max_events=4)
    assert recent.first_complete_entry == queue.machine.applied_index + 1
    for _ in range(6):
        queue.do(put())
    assert [recent[position].job for position in range(recent.begin, recent.end)] == [3, 4, 5, 6]
    assert recent.first_complete_entry == recent[recent.begin].entry
    assert [event.event_id for event in recent.find_job_events(6)] == [
        recent[recent.end - 1].event_id
    ]
    assert list(recent.find_job_events(1)) == []
    assert recent.may_have_gap_after((recent[recent.begin].entry - 1, 0))
    assert not recent.may_have_gap_after(recent[recent.begin].event_id)
    for position in (recent.begin - 1, recent.end, -1):
        with pytest.raises(IndexError):
            recent[position]


def test_events_can_be_read_from_any_position():
    queue = Queue()
    recent = JobEventBuffer(queue.machine)
    for _ in range(3):
        queue.do(put(), put())
    for position in range(6):
        assert recent.after(recent[position].event_id) == position + 1
    assert recent.after((0, 0)) == 0
    assert recent.after((1 << 60, 0)) == 6


def test_buffer_is_cleared_when_snapshot_replaces_state():
    queue, other = Queue(), Queue()
    recent = JobEventBuffer(queue.machine)
    queue.do(put())
    for _ in range(5):
        other.do(put())
    recent.follow(other.machine)
    assert remembered(recent) == []
    assert recent.first_complete_entry == other.machine.applied_index + 1
    other.do(put())
    assert remembered(recent) == [(JobEventKind.PUT, 6)]


def test_callback_for_next_event_is_called_once():
    queue = Queue()
    recent = JobEventBuffer(queue.machine)
    calls = []
    recent.on_next_event = lambda: calls.append(recent.end)
    queue.do(put(), put())
    assert calls == [1]
