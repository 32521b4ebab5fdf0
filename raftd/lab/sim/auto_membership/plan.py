"""Generate the options and events of a run with automatic membership."""

from random import Random

from msgspec.structs import replace

from raftd.lab.sim import plan as swarm
from raftd.lab.sim.environment.network import NetworkConditions
from raftd.lab.sim.plan import FAULT_MS, Event, SimOptions

#: Faults and their base rates per simulated second.
FAULTS: dict[str, float] = {
    "power loss": 0.3,
    "power loss in a write": 0.2,
    "power loss everywhere": 0.05,
    "partition": 0.15,
    "scale up": 0.4,
    "scale down": 0.2,
    "empty volume": 0.4,
    "old volume": 0.5,  # a volume is rolled back to an image
    "cloned volume": 0.2,  # a second machine starts from a copy of a running node's volume
    "swapped volumes": 0.2,  # volumes are attached to other slots
    "late DNS": 0.2,  # for a moment, machines resolve only their own names
    "absent DNS": 0.2,  # the resolver answers that no name exists
    "failing DNS": 0.2,
}
_PUTS = 60
#: The period in which the initial nodes usually receive their ids.
_BOOTSTRAP_MS = (600, 1_600)


def draw(seed: int) -> SimOptions:
    """Generate the options for a seed. `nodes` are the initial slots, and `spares` the others."""
    random = Random(f"slot options {seed}")
    nodes, spares = random.choice(((1, 2), (1, 4), (2, 1), (3, 0), (3, 0), (3, 2), (3, 2), (5, 0)))
    faults = {
        name: round(rate * random.uniform(0.3, 2), 3)
        for name, rate in FAULTS.items()
        if name == "scale up" or random.random() < 0.5
    }
    options = swarm.draw(seed)
    return replace(
        options,
        has_slots=True,
        ends_with_lasting_fault=False,
        nodes=nodes,
        spares=spares,
        faults=faults,
        heartbeat_ms=50,
        conditions=NetworkConditions(options.conditions.delay_us, holds=options.conditions.holds),
        max_fault_ms=random.choice((500, 2_000, 6_000)),
        limits={"segment_bytes": 2_000, "position_report_ms": 250, "position_store_ms": 500},
    )


def plan(options: SimOptions) -> list[Event]:
    """Generate the events, in chronological order."""
    random = Random(f"slot plan {options.seed}")
    times = [(random.randrange(FAULT_MS), "put") for _ in range(_PUTS)]
    if "power loss everywhere" in options.faults:
        times.append((random.randrange(*_BOOTSTRAP_MS), "power loss everywhere"))
    for kind, rate in options.faults.items():
        at_ms = 0.0
        while (at_ms := at_ms + random.expovariate(rate) * 1000) < FAULT_MS:
            times.append((int(at_ms), kind))
    return [
        Event(at_ms, kind, tuple(random.randrange(1 << 30) for _ in range(4)))
        for at_ms, kind in sorted(times)
    ]
