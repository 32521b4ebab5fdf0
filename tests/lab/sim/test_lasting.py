"""The phase with a lasting fault passes, and its mutants violate the expected invariants."""

import pytest
from msgspec.structs import replace

from raftd.lab.sim import mutants
from raftd.lab.sim.lasting.plan import SLOW_LINKS, SPEEDS, create_plan
from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.plan import LastingFault, draw
from raftd.lab.sim.seed import SeedRun
from raftd.lab.sim_runner import LASTING_MUTANTS, find_detecting_seed

pytestmark = pytest.mark.slow

INVARIANTS = {
    "lagging node keeps its clients": "I66",
    "leader with slow links stays": "I66",
    "long message not counted as contact": "I68",
    "leader steps down although all disks are slow": "I68",
    "election times out while votes are stored": "I68",
    "slow batches copied": "I69",
    "node lags although all disks are slow": "I70",
}


def test_seeds_draw_each_fault():
    assert {create_plan(seed).options.lasting_fault.kind for seed in range(200)} == set(SPEEDS)


def test_ordinary_seeds_include_the_phase():
    assert any(draw(seed).ends_with_lasting_fault for seed in range(4))


def test_clients_leave_a_node_whose_disk_hangs():
    plan = create_plan(1, ["hung disk"])
    run = SeedRun(plan.options, plan.events)
    assert run.run().violation == ""
    assert sum(client.departures for client in run._simulation.sessions) == 2


def test_time_to_leave_slow_links_counts_from_the_first_large_job():
    plan = create_plan(729579322)
    assert plan.options.lasting_fault == LastingFault(SLOW_LINKS, True, 0, 100_000)
    assert SeedRun(plan.options, plan.events).run().violation == ""


@pytest.mark.extended
def test_violation_in_the_last_phase_fails_the_seed():
    options = Focus({}, {"sessions": 0, "ends_with_lasting_fault": True}).create_plan(1).options
    seed, fault = 16, LastingFault("all disks slow", False, 400, 50_000_000)
    assert create_plan(seed).options.lasting_fault == fault
    with mutants.applied("leader steps down although all disks are slow"):
        assert SeedRun(replace(options, seed=seed), []).run().violation.startswith("I68")


@pytest.mark.extended
@pytest.mark.parametrize("name", LASTING_MUTANTS)
def test_mutant_violates_its_invariant(name):
    _, outcome = find_detecting_seed(name, 10)
    assert outcome is not None
    assert outcome.violation.startswith(INVARIANTS[name])
