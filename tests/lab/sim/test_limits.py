"""The invariants of the limits detect their mutants without the help of the model."""

import pytest

from raftd.lab.sim import mutants
from raftd.lab.sim.checks.final.draining import check_drains
from raftd.lab.sim.checks.final.keys import check_keys
from raftd.lab.sim.checks.final.pipelines import check_pipelines
from raftd.lab.sim.checks.final.turns import check_turns
from raftd.lab.sim.checks.final.workflows import check_workflows
from raftd.lab.sim.checks.records import Violation
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from tests.packages.server.jobs.harness import Queue

pytestmark = pytest.mark.slow


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("level", [MIN_LEVEL, FEATURE_LEVEL])
def test_a_full_queue_drains(level, seed):
    machine = Queue(level).machine
    before = machine.digest()
    check_drains(machine, seed)
    assert machine.digest() == before


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("started work has no limit", "I52"),
        ("kept data is never evicted", "I76"),
        ("headers cost nothing", "I52"),
        ("follow-up treated as a producer", "I53"),
        ("tasks overfill a tube without limit", "I28"),
        ("full tube has no allowance", "I53"),
        ("errors have no budget", "I52"),
        ("kept data has no limit on disk", "I52"),
        ("sets stop all producers", "I53"),
        ("result rejected for lack of space", "I53"),
        ("dropped set leaves no mark", "I53"),
        ("parent receives partial results", "I53"),
        ("expired results wait for a command", "I53"),
        ("low memory never ends", "I53"),
    ],
)
def test_mutant_violates_its_invariant(name, invariant):
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        # With the second seed, the disk is larger than the memory.
        check_drains(Queue().machine, seed=2 if "sets" in name else 0)


@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("full tubes wait for each other", "I53"),
        ("urgent job uses up the turn that retries owe", "I64"),
    ],
)
@pytest.mark.parametrize("seed", range(2))
def test_mutant_of_the_order_violates_its_invariant(name, invariant, seed):
    check_turns(Queue().machine, seed)
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        check_turns(Queue().machine, seed)


@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("chosen keys are evicted at once", "I78"),
        ("protected keys have no limit", "I78"),
        ("successor shares a unique key with another job", "I82"),
        ("successor loses the key of its job", "I82"),
    ],
)
def test_mutant_of_keys_violates_its_invariant(name, invariant):
    check_keys(Queue().machine)
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        check_keys(Queue().machine)


@pytest.mark.parametrize(
    ("name", "invariant", "seed"),
    [
        ("cancelled job absorbs a unique put", "I30", 1),
        ("dead workflow is cancelled without a cleanup", "I85", 1),
        ("workflow expires between its steps", "I85", 2),
        ("replaced workflow is removed", "I85", 2),
        ("handled failure is replayed", "I89", 2),
    ],
)
def test_mutant_of_workflows_violates_its_invariant(name, invariant, seed):
    check_workflows(Queue().machine, seed)
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        check_workflows(Queue().machine, seed)


@pytest.mark.parametrize("seed", range(4))
def test_growing_pipeline_drains(seed):
    check_pipelines(Queue().machine, seed)


@pytest.mark.parametrize(
    "name",
    [
        "first stage takes the room of later stages",
        "jobs of running tasks have no depth",
        "steps of a child grow its parent",
    ],
)
@pytest.mark.parametrize("seed", [0, 3])
def test_mutant_stalls_a_pipeline(name, seed):
    with mutants.applied(name), pytest.raises(Violation, match="I53"):
        check_pipelines(Queue().machine, seed)
