"""Generate the lasting fault of a seed, and the puts that the cluster must serve meanwhile."""

from collections.abc import Sequence
from random import Random

from raftd.common.limits import (
    DEFAULT_JOB_BYTES,
    ELECTION_TIMEOUT_MS,
    HEARTBEAT_MS,
    LIMITS,
    SESSION_TIMEOUT_MS,
)
from raftd.lab.sim.environment.network import NetworkConditions
from raftd.lab.sim.plan import Event, LastingFault, SimOptions, SimPlan

#: The time at which the fault begins. Times count from the moment at which each worker has a job.
START_MS = 500
#: The time of the last put. The fault outlasts the ten seconds in which clients must leave a node.
END_MS = START_MS + 18_000

SLOW_LINKS = "slow links of one node"
#: For each kind of fault, the possible durations of an fsync in milliseconds and bytes per second.
SPEEDS: dict[str, Sequence[tuple[int, int]]] = {
    "dead node": [(0, 0)],
    "suspended node": [(0, 0)],
    "isolated node": [(0, 0)],
    "deaf node": [(0, 0)],
    "mute node": [(0, 0)],
    "one cut link": [(0, 0)],
    "hung disk": [(0, 0)],
    "one slow disk": [(100, 50_000_000), (400, 50_000_000), (3_000, 50_000_000), (1, 100_000)],
    SLOW_LINKS: [(0, 100_000), (0, 500_000), (0, 2_500_000)],
    "all disks slow": [(200, 50_000_000), (400, 50_000_000), (400, 50_000_000)],
    "all links slow": [(0, 1_250_000), (0, 2_500_000)],
}
#: The faults that no client can avoid by moving.
OF_ALL_NODES = ("all disks slow", "all links slow")
#: The faults that must not cause an election.
_SPARE_THE_LEADER = ("one cut link", "all links slow")
#: Slowness has more variants than failure, so it is drawn more often.
_KINDS = [kind for kind, speeds in SPEEDS.items() for _ in speeds]

#: The mean time between the small puts of a producer: busy, or idle for long enough to send pings.
_INTERVALS_MS = (700, 2_500)
#: Small jobs are still much larger than the header of their batch, which I69 counts as growth.
SMALL_JOB_BYTES = 2_000
#: Below this rate, a run has large jobs. They are expensive to simulate, and matter only then.
_SLOW_BYTES_PER_S = 10_000_000
_LARGE_JOBS = 6
_LATE_START_MS = 10_000
#: A follower whose disk hangs serves its clients until the leader's window is full. The few puts of
#: a run fill a small window as quickly as a busy cluster fills the default window.
_WINDOWS = (16, 16, LIMITS.window_messages)


def create_plan(seed: int, kinds: Sequence[str] = _KINDS) -> SimPlan:
    """Return a plan with one of these kinds of faults. An event has a producer and a job size."""
    random = Random(f"lasting fault {seed}")
    kind = random.choice(kinds)
    hits_leader = random.random() < 0.5 and kind not in _SPARE_THE_LEADER
    fault = LastingFault(kind, hits_leader, *random.choice(SPEEDS[kind]))
    nodes = random.choice((3, 3, 3, 3, 5))
    events = []
    for producer in range(nodes):
        at_ms, interval_ms = random.randrange(2 * START_MS), random.choice(_INTERVALS_MS)
        while at_ms < END_MS:
            events.append(Event(at_ms, "put", (producer, SMALL_JOB_BYTES)))
            at_ms += random.randrange(2 * interval_ms)
    if 0 < fault.bytes_per_s < _SLOW_BYTES_PER_S:
        period_ms = random.choice((1, 8_000))  # a burst, or a steady load
        size_bytes = random.choice((300_000, 1_000_000))
        for number in range(_LARGE_JOBS):
            at_ms = START_MS + 1_000 + random.randrange(period_ms)
            events.append(Event(at_ms, "put", (number % nodes, size_bytes)))
    # One more producer starts during the fault.
    events.append(
        Event(START_MS + random.randrange(_LATE_START_MS), "put", (nodes, SMALL_JOB_BYTES))
    )
    options = SimOptions(
        seed=seed,
        nodes=nodes,
        spares=0,
        election_timeout_ms=ELECTION_TIMEOUT_MS,
        heartbeat_ms=HEARTBEAT_MS,
        session_timeout_ms=SESSION_TIMEOUT_MS,
        conditions=NetworkConditions((200, random.choice((500, 2_000, 10_000)))),
        faults={},
        max_fault_ms=END_MS,
        disk_us=(50, 300),
        sector_bytes=4096,
        survival_rate=0.5,
        clock_rates=tuple(round(random.uniform(0.98, 1.02), 4) for _ in range(nodes)),
        wall_offsets_s=(0,) * nodes,
        clients=0,
        pipeline=1,
        verbs={},
        leader_bias=0.0,
        tubes=1,
        snapshot_log_bytes=1 << 40,
        limits={"window_messages": random.choice(_WINDOWS)},
        broken_at_the_end=0,
        budget=0,
        has_stalls=True,
        max_job_bytes=DEFAULT_JOB_BYTES,
        lasting_fault=fault,
    )
    return SimPlan(options, sorted(events, key=lambda event: event.at_ms))
