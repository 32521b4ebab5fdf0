"""Runs with an aged cluster pass the boundary of each counter, and years of log time."""

import pytest
from msgspec.structs import replace

from raftd.lab.sim.plan import Event, draw, plan
from raftd.lab.sim.seed import SeedRun

YEAR_MS = 365 * 86_400_000


@pytest.mark.load
@pytest.mark.parametrize("age", [1 << 32, 1 << 53])
def test_counters_pass_the_boundary_and_log_time_advances_by_decades(age):
    options = replace(draw(210), age=age, faults={})
    outages = [
        Event(2_500 * number, "years without power", (0, 0, number, 0)) for number in range(4, 8)
    ]
    run = SeedRun(options, plan(options) + outages)
    assert run.run().violation == ""
    checks = run._simulation.checks
    model, entries = checks.model, checks.committed
    first = entries[entries.first_index]
    assert max(first.index, first.term) < age
    counters = [model.index, entries.last.term, model.last_id, model.last_token, model.total]
    assert min(*counters, *(row[0] for row in model.gateways.values())) >= age
    assert model.now_ms - first.time_ms > 100 * YEAR_MS
