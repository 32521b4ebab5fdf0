"""The invariants of the limits detect their mutants without the help of the model."""

import pytest

from raftd.lab.sim import mutants
from raftd.lab.sim.checks.limits import check_drains
from raftd.lab.sim.checks.records import Violation
from tests.jobs.harness import Queue


@pytest.mark.parametrize("is_disk_low", [False, True])
def test_a_full_queue_drains(is_disk_low):
    machine = Queue().machine
    before = machine.digest()
    check_drains(machine, is_disk_low)
    assert machine.digest() == before


@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("started work has no limit", "I52"),
        ("kept data is never evicted", "I52"),
        ("headers cost nothing", "I52"),
        ("follow-up treated as a producer", "I53"),
        ("tasks overfill a tube without limit", "I28"),
        ("full tube has no allowance", "I53"),
        ("values count as part of the queue", "I53"),
        ("low memory never ends", "I53"),
    ],
)
def test_mutant_violates_its_invariant(name, invariant):
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        check_drains(Queue().machine, is_disk_low=False)
