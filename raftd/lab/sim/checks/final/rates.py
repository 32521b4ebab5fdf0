"""The invariants of a rate without a burst (I79, I80)."""

from math import ceil
from random import Random

from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.wire.policy_document import PolicyDocument, to_policy
from raftd.server.jobs.machine import StateMachine

_TUBE = "limited"
_RATES = (0.4, 1, 2.5, 13, 40, 70)
_DURATION_MS = 2_500
#: The longest time between two entries, as on a slow disk.
_MAX_COMMIT_MS = 75


def check_rate(original: StateMachine, seed: int) -> None:
    """Reserve from a backlog with commits of random durations. `seed` selects the rate."""
    application, random, rate = Application(original), Random(seed), _RATES[seed % len(_RATES)]
    machine = application.machine
    application.perform(o.SetPolicies([PolicyChange(_TUBE, to_policy(PolicyDocument(rate=rate)))]))
    application.put(_TUBE, jobs=ceil(rate * _DURATION_MS / 1000) + 10)
    times_ms: list[int] = []
    start_ms = machine.now_ms
    while machine.now_ms < start_ms + _DURATION_MS:
        application.wait(random.randrange(_MAX_COMMIT_MS - 1))
        jobs = application.perform(o.Reserve([_TUBE], 100)).jobs
        times_ms += [machine.now_ms] * len(jobs)
    count = ceil(rate)
    spans_ms = (last - first for first, last in zip(times_ms, times_ms[count:], strict=False))
    is_limited = all(span_ms >= 1000 * count / rate for span_ms in spans_ms)
    require(is_limited, "I79", f"a tube exceeds its rate of {rate}: {times_ms}")
    is_reached = len(times_ms) >= 0.9 * rate * _DURATION_MS / 1000
    require(is_reached, "I80", f"a tube stays below its rate of {rate}: {times_ms}")
