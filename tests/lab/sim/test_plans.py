"""Stored plans: minimal runs that show a bug.

Each plan passes, and fails with the mutant that it names. A plan without a mutant was a false
alarm.
"""

from pathlib import Path

import msgspec
import pytest

from raftd.common.errors import CommandRefused
from raftd.lab.sim import mutants
from raftd.lab.sim.seed import SeedRun
from raftd.lab.sim_runner import load_plan

pytestmark = pytest.mark.slow

PLANS = sorted((Path(__file__).parent / "plans").glob("*.json"))


WORLDS = 40


@pytest.mark.load
@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_plan(path):
    """The plan shows the bug in at least one of several worlds with different delays.

    This way, a change of a few milliseconds does not make the plan useless.
    """
    plan = load_plan(path)
    if not plan.about:
        assert SeedRun(plan.options, plan.events).run().violation == ""
        return
    for world in range(plan.options.seed, plan.options.seed + WORLDS):
        options = msgspec.structs.replace(plan.options, seed=world)
        with mutants.applied(plan.about):
            shows = SeedRun(options, plan.events).run().violation
        if shows:
            assert SeedRun(options, plan.events).run().violation == ""
            return
    raise AssertionError(f"{plan.about}: caught in none of {WORLDS} worlds")


def test_invalid_plan_file_is_rejected(tmp_path):
    path = tmp_path / "plan.json"
    path.write_text('{"options": 1}')
    with pytest.raises(CommandRefused, match="is not a valid plan"):
        load_plan(path)
