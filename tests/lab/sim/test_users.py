"""Seeds with users detect bugs in permissions, quotas and schedules, and name the invariant."""

import pytest

from raftd.lab.sim_runner import find_detecting_seed


@pytest.mark.load
@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("denial ignored", "I34"),
        ("put charged twice", "I35"),
        ("last credential of an operator removed", "I36"),
        ("rejected change of users takes effect", "I37"),
        # The wrong job shows in a reply or in the state, whichever is checked first.
        ("tube defaults ignored by schedules", ("I20", "I17 to I24")),
    ],
)
def test_mutant_violates_its_invariant(name, invariant):
    _, outcome = find_detecting_seed(name, 30)
    assert outcome is not None
    assert outcome.violation.startswith(invariant)
