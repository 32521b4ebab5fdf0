"""Seeds with automatic membership pass, and their mutants violate the expected invariants."""

from collections import Counter

import pytest

from raftd.lab.sim_runner import find_detecting_seed, run_seed

pytestmark = pytest.mark.slow


def test_recovery_is_checked_after_a_pending_closure_of_a_gateway():
    assert run_seed(81261374, has_slots=True).violation == ""


@pytest.mark.load
def test_seeds_have_no_violations():
    outcomes = [run_seed(seed, has_slots=True) for seed in (3, 6, 16)]
    assert [outcome.violation for outcome in outcomes] == ["", "", ""]
    counts = sum((Counter(outcome.faults) for outcome in outcomes), Counter())
    assert counts.keys() >= {"(id issued)", "(outdated copy refused)", "cloned volume: refused"}
    assert run_seed(3, has_slots=True) == outcomes[0]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("data of other slots ignored", "I38"),
        ("own host name not checked", "I38"),
        ("directory id stored while waiting", "I39"),
        ("clone of a connected node accepted", "I40"),
        ("rolled-back disk accepted", "I41"),
    ],
)
def test_mutant_violates_its_invariant(name, invariant):
    _, outcome = find_detecting_seed(name, 30)
    assert outcome is not None
    assert outcome.violation.startswith(invariant)
