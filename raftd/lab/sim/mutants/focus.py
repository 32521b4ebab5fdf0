"""Plans that consist of the events that expose one mutant.

Few ordinary seeds combine the events that a rare mutant needs, and a recorded seed loses them when
`plan.py` or the timing of a run changes. A focused plan detects it within a few seeds.
"""

from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftd.lab.sim.environment.network import NetworkConditions
from raftd.lab.sim.lasting import plan as lasting
from raftd.lab.sim.model.policies import EXAMPLES
from raftd.lab.sim.plan import (
    CONTROL_VERBS,
    FAULT_MS,
    SESSION_VERBS,
    VERBS,
    Event,
    SimOptions,
    SimPlan,
)

#: The time at which the policy is set. The first leader has been elected by then.
_POLICY_MS = 1_500
#: A small cluster with exact clocks and a reliable network.
_OPTIONS = SimOptions(
    seed=0,
    nodes=3,
    spares=0,
    election_timeout_ms=250,
    heartbeat_ms=50,
    session_timeout_ms=1_500,
    conditions=NetworkConditions((200, 2_000)),
    faults={},
    max_fault_ms=1_000,
    disk_us=(200, 2_000),
    sector_bytes=512,
    survival_rate=0.5,
    clock_rates=(),
    wall_offsets_s=(),
    clients=3,
    pipeline=4,
    verbs={"put": 1},
    leader_bias=0.5,
    tubes=1,
    snapshot_log_bytes=1 << 40,
    limits={},
    broken_at_the_end=0,
    budget=0,
    sessions=2,
)
#: The events of session clients that put and process jobs.
SESSION_WORK = {"session put": 40, "session reserve": 80, "session finish": 80}


class Focus(NamedTuple):
    """The number of events of each kind, and the fields of `SimOptions` that the mutant needs.

    `policy` names a field that the policy of the clients' tube must set.
    """

    events: dict[str, int]
    options: dict[str, Any] = {}  # noqa: RUF012 - a default value, which is never changed
    policy: str = ""

    def create_plan(self, seed: int) -> SimPlan:
        """Return a plan with the events at random times."""
        random = Random(f"focus {seed}")
        events = [
            Event(random.randrange(FAULT_MS), kind, tuple(random.getrandbits(30) for _ in range(4)))
            for kind, count in self.events.items()
            for _ in range(count)
        ]
        if self.policy:
            number = next(at for at, fields in enumerate(EXAMPLES, 1) if self.policy in fields)
            events.append(Event(_POLICY_MS, "session policy", (0, 1, number, 1)))
        options = replace(_OPTIONS, seed=seed, **self.options)
        machines = options.nodes + options.spares
        options = replace(options, clock_rates=(1.0,) * machines, wall_offsets_s=(0,) * machines)
        return SimPlan(options, sorted(events, key=lambda event: event.at_ms))


class LastingFocus(NamedTuple):
    """The kind of lasting fault that the mutant needs."""

    kind: str

    def create_plan(self, seed: int) -> SimPlan:
        return lasting.create_plan(seed, [self.kind])


#: A little of everything. It detects most mutants in a fraction of the time of an ordinary seed.
GENERAL = Focus(
    {
        **{f"client {verb}": 2 + weight for verb, weight in VERBS.items()},
        **{
            f"session {verb}": 8 + 2 * weight
            for verb, weight in (SESSION_VERBS | CONTROL_VERBS).items()
        },
        "session workflow": 120,
        **dict.fromkeys(("power loss in a write", "kill", "fork", "power loss everywhere"), 2),
    },
    {
        "tubes": 2,
        "budget": 2,
        "snapshot_log_bytes": 5_000,
        "limits": {"segment_bytes": 1_000, "snapshot_min_bytes": 0},
    },
)
