"""Each way in which a job can leave the queue is documented, counted, and has an outcome."""

import re
from types import SimpleNamespace

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import ADMISSION_LEVEL
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.server.backups.saved_state import SavedState
from raftd.server.jobs.capacity import framework_results
from raftd.server.jobs.tracking.departures import Departure
from tests.packages.server.jobs.harness import Queue, put
from tests.packages.server.jobs.workflows.harness import Flows, new_job
from tests.support.paths import ROOT

DEPARTURES_LEVEL = 10
HELD = [(1, 0)]
RESULTS = "results;shop"
REPLACING = o.Unique("key", replaces=True)
RULES = ROOT / "docs/reference/rules.md"


def store(queue, **options):
    value = new_job(delay_ms=RECORD_DELAY_S * 1_000)
    queue.send(value, RESULTS, unique=REPLACING, is_pinned=False, **options)


def leave_out_of_backup(queue):
    SavedState._drop_jobs(SimpleNamespace(machine=queue.machine), {1}, "damaged", lambda _: None)


#: The policy of the tube, and the steps that put job 1 and remove it.
SCENARIOS = {
    "completed": (None, lambda q: (q.add("reserved"), q.request(o.Delete(HELD)))),
    "deleted": (None, lambda q: (q.add("buried"), q.request(o.Clear("mail", "buried")))),
    "cancelled": (None, lambda q: q.cancel(q.add())),
    "expired": (Policy(ttl_ms=5), lambda q: (q.add(), q.later(5))),
    "tube-expired": (Policy(expires_ms=1_000), lambda q: (q.add(), q.later(1_000))),
    "parent-expired": (None, lambda q: (q.add(open_ms=5), q.later(5))),
    "dead-expired": (Policy(1, dead_ttl_ms=5), lambda q: (q.fail(q.add("reserved")), q.later(5))),
    "dropped": (Policy(max_jobs=1, overflow="drop_oldest"), lambda q: (q.add(), q.add())),
    "replaced": (None, lambda q: (q.send(unique=REPLACING), q.send(unique=REPLACING))),
    "superseded": (
        None,
        lambda q: (q.add("reserved", unique=REPLACING), q.send(unique=REPLACING), q.fail(1)),
    ),
    "damaged": (None, lambda q: (q.add(), leave_out_of_backup(q))),
    "value-expired": (None, lambda q: (store(q, ttl_ms=5), q.later(60_000))),
    "value-evicted": (
        None,
        lambda q: (store(q), framework_results.evict(q.machine, q.machine.jobs[1])),
    ),
    "value-overwritten": (None, lambda q: (store(q), store(q))),
}


def count(queue):
    return {way: number for way, number in queue.machine.tracking.departures.items() if number}


@pytest.mark.parametrize("departure", Departure)
def test_each_departure_is_counted_and_has_an_event_and_an_outcome(departure):
    policy, run = SCENARIOS[departure]
    queue = Flows(mail=policy)
    run(queue)
    queue.settle()
    queue.restarted()
    assert count(queue) == {departure: 1}
    assert departure.event in [kind for kind, id, _ in queue.events if id == 1]
    assert queue.outcome(1, ["mail", RESULTS]) == (departure.outcome or "pending")


def test_reference_lists_the_departures_and_their_outcomes():
    section = RULES.read_text().partition("\n## Departures\n")[2]
    rows = re.findall(r"^\| `([a-z-]+)` \|.*\| (?:`(\w+)`|[^|]*) \|$", section, re.MULTILINE)
    assert rows == [(departure, departure.outcome or "") for departure in Departure]


def test_a_dead_letter_is_counted_when_it_leaves_and_stays_dead():
    queue = Flows(mail=Policy(1, dead_letter="dead"), dead=Policy(ttl_ms=5))
    queue.fail(queue.add("reserved"))
    assert count(queue) == {}
    queue.later(5)
    assert (count(queue), queue.outcome(1)) == ({"expired": 1}, "dead")


def test_loading_a_value_from_a_snapshot_is_no_departure():
    queue = Flows()
    store(queue)
    queue.restarted()
    assert (count(queue), len(queue.machine.jobs)) == ({}, 1)


def test_counting_starts_with_the_feature_level():
    """Older snapshots have no counts, so a node that restarted would differ from the others."""
    queue = Queue(ADMISSION_LEVEL)
    queue.do(put(), put(), c.Delete(1, 1))
    queue.entry(c.Features(DEPARTURES_LEVEL))
    queue.do(c.Delete(1, 2))
    assert count(queue) == {"deleted": 1}
