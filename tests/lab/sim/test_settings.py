"""The simulator's checks of rates and declarations."""

import pytest

from raftd.lab.sim import mutants
from raftd.lab.sim.checks.final.declarations import check_declarations
from raftd.lab.sim.checks.final.rates import check_rate
from raftd.lab.sim.checks.records import Violation
from tests.packages.server.jobs.harness import Queue


@pytest.mark.parametrize("seed", range(6))
def test_tube_reaches_its_rate_without_exceeding_it(seed):
    check_rate(Queue().machine, seed)


@pytest.mark.parametrize("seed", range(6))
def test_tube_has_the_options_of_its_task_and_the_overrides(seed):
    check_declarations(Queue().machine, seed)


@pytest.mark.parametrize(
    ("name", "check", "invariant"),
    [
        ("default burst added to the rate", check_rate, "I79"),
        ("default burst makes up for no delay", check_rate, "I80"),
        ("removed option stays in force", check_declarations, "I81"),
        ("override forgets the declaration", check_declarations, "I81"),
        ("replaced policy keeps its declaration", check_declarations, "I81"),
    ],
)
def test_mutant_violates_its_invariant(name, check, invariant):
    with mutants.applied(name), pytest.raises(Violation, match=invariant):
        check(Queue().machine, seed=5)
