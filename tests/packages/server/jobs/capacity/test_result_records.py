"""The jobs that become result records, and the data that a new result record replaces."""

import pytest
from msgspec.structs import replace

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.levels import upgrade_sweep
from raftd.server.jobs.model.job import ResultRecord
from tests.packages.server.jobs.auth.harness import ROOT, only
from tests.packages.server.jobs.capacity.harness import HOUR_MS, RESULTS, Tenants, value
from tests.packages.server.jobs.harness import Queue

CHORD = f"{RESULTS};chord-unlock-7"


def test_job_in_another_tube_is_not_evictable_however_long_its_delay():
    queue = Tenants()
    id = queue.perform(value("key", tube="mail")).first
    assert type(queue.machine.jobs[id]) is not ResultRecord


@pytest.mark.parametrize(
    "put",
    [
        replace(value("key"), jobs=[o.NewJob(0, HOUR_MS, 60_000, b"soon")]),
        replace(value("key"), unique=None),
    ],
)
def test_upgrade_does_not_make_other_jobs_in_a_result_tube_evictable(put):
    queue = Queue(8)
    queue.do(c.Perform(1, put))
    queue.entry(c.Features(9))
    queue.later(0)
    assert not queue.machine.result_records.unconverted
    assert type(queue.machine.jobs[1]) is not ResultRecord


def test_upgrade_keeps_the_owner_of_an_evictable_value():
    queue = Queue(9)
    queue.do(c.Perform(1, value("key")))
    before = queue.machine.jobs[1].keeping
    queue.entry(c.Features(10))
    assert upgrade_sweep.has_ended(queue.machine)
    assert queue.machine.jobs[1].keeping == before


def test_set_is_not_dropped_before_the_upgrade_has_found_all_its_members(monkeypatch):
    monkeypatch.setattr(upgrade_sweep, "MAX_SWEPT_JOBS", 1)
    queue = Queue(9)
    queue.do(*(c.Perform(1, value(f"value {number}", tube=CHORD)) for number in range(4)))
    queue.entry(c.Features(10))
    queue.entry(c.DiskLimit(1, 1))
    while queue.machine.is_converting:
        assert not upgrade_sweep.has_ended(queue.machine)
        assert not queue.machine.kept.evicted["set"]
        queue.later(0)
    assert queue.machine.kept.evicted["set"] == 1


@pytest.mark.parametrize("level", [9, 10])
def test_member_of_a_chord_keeps_its_id_when_it_is_stored_again(level):
    queue, put = Queue(level), c.Perform(1, value("value 1", tube=CHORD))
    assert only(queue.do(put)).first == only(queue.do(put)).first


def test_value_ends_only_the_signal_of_its_own_key():
    queue = Tenants()
    queue.perform(value("signal task"))
    queue.perform(value("other task"))
    assert queue.read("signal task") == b"v"
    queue.perform(value("value task"))
    assert queue.read("signal task") is None


def test_overwritten_value_needs_room_only_for_its_growth():
    queue = Tenants()
    queue.perform(value("key", bytes(20)))
    for max_bytes, size, reply_type in [
        (10, 15, r.InsertedMany),
        (20, 20, r.InsertedMany),
        (20, 21, r.TubeFull),
    ]:
        policy = Policy(max_jobs=1, max_bytes=max_bytes)
        queue.do(c.SetPolicies(ROOT, [PolicyChange(RESULTS, policy)]))
        assert type(queue.perform(value("key", bytes(size)))) is reply_type
