"""Generate random options and events from a seed.

Each run enables a random subset of faults at random rates (swarm testing), because some faults mask
the bugs that others would expose. Events are generated in advance so that `minimise.py` can remove
them selectively.
"""

from collections.abc import Iterator
from random import Random
from typing import Any, Literal

import msgspec

from raftd.common.limits import MAX_JOB_BYTES
from raftd.lab.sim.environment.network import NetworkConditions
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.work_budget import COSTS, Costs

#: Duration of the fault phase in milliseconds, and number of client requests during that time.
FAULT_MS = 20_000
OPERATIONS = 500
#: Number of requests of the administrator, in a run with users.
_USER_CHANGES = 60
#: Number of sessions that an operator ends, in some runs.
_WORKER_ENDINGS = 20

#: Faults and their base rates per simulated second. `draw` scales each rate by a random factor.
FAULTS: dict[str, float] = {
    "power loss": 0.5,  # a power failure discards some or all of a machine's unsynced data
    "power loss in a write": 0.4,  # a machine loses power between two storage operations
    "power loss after a reply": 0.2,  # a leader loses power right after acknowledging a put
    "kill": 0.4,  # SIGKILL
    "kill in a write": 0.2,
    "power loss everywhere": 0.1,
    "stop": 0.3,  # SIGSTOP for longer than two election timeouts
    "partition": 0.4,
    "deaf leader": 0.2,  # a leader receives replies late or not at all
    "fork": 0.3,  # nodes with diverged logs compete in an election
    "cut in one direction": 0.2,  # a link is cut in one direction
    "break": 0.3,  # a connection breaks
    "slow link": 0.2,  # a link is slow for a while
    "slow disk": 0.15,
    "stalled disk": 0.2,
    "failing disk": 0.15,  # a write or fsync fails, so the process must stop
    "unreadable disk": 0.05,  # a read fails during startup
    "full disk": 0.1,  # a disk is full for a while
    "low disk": 0.2,  # one or all disks are almost full for a while
    "damaged disk": 0.3,  # a stopped voter's data is corrupted; always the same voter
    "wall clock": 0.2,  # a wall clock jumps
    "transfer": 0.3,  # an operator transfers leadership to a random node
    "planned stop": 0.1,  # SIGTERM: a leader transfers leadership first
    "add": 0.3,  # a node with a new id joins
    "remove": 0.3,  # a random node is removed, possibly the leader
    "replace": 0.1,  # a lost machine is replaced by a node with a new id
    "interrupted transfer": 0.3,  # a connection or node fails during a snapshot transfer
    "corrupted transfer": 0.3,  # a bit flips in a received snapshot
    "backup": 0.2,  # an operator takes a backup
    "invalid change": 0.2,  # an invalid operator request, which must be rejected
    "upgrade": 0.3,  # nodes restart with the next feature level
}
#: Each of these faults has its own random number generator, so that adding one does not change the
#: other choices made for existing seeds.
SEPARATELY_SEEDED_FAULTS: dict[str, float] = {
    "interrupted removal": 0.2,  # a leader fails between the two configurations of a removal
    "clock at a restart": 0.1,  # all nodes restart with temporarily wrong clocks
    "clock of the leader": 0.2,  # the leader's wall clock is wrong for a while
    "scrub": 0.5,  # an operator starts a scrub, in which the nodes compare their whole states
    "damaged file": 0.5,  # a running voter's snapshot or segment is damaged; as "damaged disk"
    "damaged covered segment": 0.2,  # a stopped voter loses entries that are in its snapshot
    "cut after a stop": 0.05,  # a voter's log is cut short after a clean stop
}
#: Faults of the runs with large bodies. They are seeded separately too, and enabled more often.
BODY_FAULTS: dict[str, float] = {
    "damaged body file": 0.5,  # a bit flips in a body file, or the file is short or missing
    "damaged copies": 0.5,  # a bit flips in the body of one job on all nodes, or on all but one
    "temporary read error": 0.3,  # reads of body files fail as without file descriptors
}
#: Faults of the runs with small disks, likewise.
SPACE_FAULTS: dict[str, float] = {
    "small disk": 0.2,  # one or all disks have little or no free space until the faults end
    "disk filled in a transfer": 0.3,
}
#: Faults of the runs with an aged cluster, likewise.
AGE_FAULTS: dict[str, float] = {
    "years without power": 0.2,  # all machines are off for a time between weeks and decades
}
#: The values that the counters of an aged cluster are about to pass: the limits of 32-bit integers,
#: of exact floating-point numbers, and of the digits in file names.
AGES = (1 << 31, 1 << 32, 1 << 32, 1 << 53, 1 << 53, 10**8, 10**16)
SHAPES = ("isolation", "halves", "majorities ring", "bridge")


class Event(msgspec.Struct, frozen=True):
    """A planned event. `numbers` are random values that determine how it is executed."""

    at_ms: int
    kind: str
    numbers: tuple[int, ...]


class LastingFault(msgspec.Struct, frozen=True):
    """A fault that does not end (`lasting/`). A slow disk or link has the given speed."""

    kind: str
    hits_leader: bool = False
    sync_ms: int = 0
    bytes_per_s: int = 0


class SimOptions(msgspec.Struct, frozen=True):
    """The options generated from a seed. Saved plans depend on the encoded field names."""

    seed: int
    nodes: int
    spares: int  # number of nodes that can be added
    election_timeout_ms: int
    heartbeat_ms: int
    session_timeout_ms: int
    conditions: NetworkConditions
    faults: dict[str, float]
    max_fault_ms: int = msgspec.field(name="longest_ms")
    disk_us: tuple[int, int]
    sector_bytes: int
    #: Fraction of the unsynced data that survives a power failure.
    survival_rate: float = msgspec.field(name="keep")
    clock_rates: tuple[float, ...]
    wall_offsets_s: tuple[int, ...]
    clients: int
    pipeline: int  # maximum number of pending requests per client
    verbs: dict[str, int]  # weight of each kind of client request
    #: Fraction of the faults that target the leader.
    leader_bias: float = msgspec.field(name="aims")
    tubes: int
    snapshot_log_bytes: int
    limits: dict[str, int]
    broken_at_the_end: int  # number of nodes that are not repaired
    budget: int  # index into BUDGETS
    sessions: int = 0  # number of clients with a session
    #: Whether the cluster has users and, if so, how clients connect.
    users: Literal["none", "plaintext", "tls"] = "none"
    #: Whether the run simulates automatic membership (`slots/`).
    has_slots: bool = False
    #: The memory limit of nodes with an odd id, or 0. The other nodes have a higher limit.
    max_memory_bytes: int = 0
    #: The feature level of the nodes until they are upgraded to the next level.
    level: int = FEATURE_LEVEL
    #: Whether nodes reserve little disk space, and the run ends by filling disks.
    has_small_disks: bool = False
    #: The value that all counters are about to pass (`aging.py`), or 0 for a new cluster.
    age: int = 0
    #: Whether the run ends by changing the state of a node by force.
    alters_state: bool = False
    #: Whether session clients request silence limits, and stall.
    has_stalls: bool = False
    #: Whether session clients subscribe with tube sets, and delete several jobs with results.
    has_large_workers: bool = False
    max_job_bytes: int = MAX_JOB_BYTES
    #: The only fault of a run that consists of the last phase (`lasting/`).
    lasting_fault: LastingFault | None = None
    #: Whether that phase follows the other phases, with the fault that the seed selects.
    ends_with_lasting_fault: bool = False

    def find_memory_limit(self, node: int) -> int:
        return self.max_memory_bytes if node % 2 else self.max_memory_bytes * 3 // 2

    @property
    def uses_operations(self) -> bool:
        """Whether every other connection reserves jobs as HTTP does."""
        return self.seed % 15 == 7

    @property
    def has_steps(self) -> bool:
        """Whether session clients store checkpoints, send signals and suspend jobs.

        The rule omits the seeds on whose plans the detection of mutants and of past bugs depends.
        """
        return self.seed >= 1_000 and not 4 <= self.seed % 29 <= 16

    @property
    def has_large_bodies(self) -> bool:
        """Whether most bodies are large enough for body files."""
        return "resident_body_bytes" in self.limits


class SimPlan(msgspec.Struct, frozen=True):
    """A complete run: its options and events.

    Plans are stored as JSON, so that later changes to `draw` and `plan` do not affect them. `about`
    is the name of a mutant that the plan detects.
    """

    options: SimOptions
    events: list[Event]
    about: str = ""


#: Weights of client requests.
VERBS = {
    "put": 30,
    "put delayed": 8,
    "reserve": 25,
    "reserve without timeout": 2,
    "reserve-job": 3,
    "delete": 20,
    "release": 6,
    "bury": 4,
    "touch": 4,
    "kick": 4,
    "kick-job": 2,
    "use": 4,
    "watch": 4,
    "ignore": 2,
    "pause": 2,
    "declare": 1,
    "put back": 2,
    "put with key": 5,
    "undeclare": 1,
    "leave": 2,
    "half close": 2,
    "expensive": 1,
    "read at once": 1,
    "flood": 1,
    "peek": 4,
    "read": 10,
    "disconnect": 5,
}

#: Weights of session client requests.
SESSION_VERBS = {
    "put": 30,
    "reserve": 25,
    "finish": 35,
    "subscribe": 6,
    "kick": 3,
    "pause": 1,
    "policy": 5,
    "replay": 1,
    "schedule": 1,
    "lease": 5,
    "break": 4,
}

#: Weights of the session client requests that control and inspect jobs. They have a separate random
#: generator, as `SEPARATELY_SEEDED_FAULTS` have.
CONTROL_VERBS = {"start": 4, "touch": 2, "progress": 1, "cancel": 3, "wait": 4, "find": 2}

#: Weights of the requests of workers and frameworks. Some runs have them, with another generator.
WORKER_VERBS = {"prefetch": 3, "start": 2, "put value": 2, "wait for value": 2}

#: Weights of the requests of tasks with steps, likewise.
STEP_VERBS = {"checkpoint": 4, "reserve": 1}

#: Per-entry budgets. With small budgets, most work is deferred to later entries. A process step
#: takes simulated time in proportion to the fraction of the budget that it uses.
BUDGETS: tuple[Costs, ...] = (
    COSTS,
    msgspec.structs.replace(COSTS, entry=800, commands=300, carryover=250, tube=5),
    msgspec.structs.replace(COSTS, entry=260, commands=100, carryover=80, tube=20),
)

#: Small values for fields of `Limits`, so that runs reach these limits.
SMALL_LIMITS: dict[str, tuple[int, ...]] = {
    "segment_bytes": (2_000, 20_000),
    "log_mark_bytes": (1, 1_000),
    "log_memory_bytes": (0, 500, 5_000),
    "snapshot_piece_bytes": (500,),
    "snapshot_min_bytes": (0, 2_000),
    "snapshot_chunk_bytes": (1_000, 4_000),
    "append_bytes": (1, 100, 1_000),
    "apply_entries": (1, 8),
    "window_messages": (1, 3),
    "uncommitted_bytes": (2_000,),
    "gateway_in_flight": (1, 2),
    "gateway_bytes": (1_000,),
}
#: Values for the limits of body files, in the runs with large bodies.
BODY_LIMITS: dict[str, tuple[int, ...]] = {
    "resident_body_bytes": (1, 1, 3_000, 1 << 20),
    "body_file_bytes": (2_000, 10_000, 50_000),
    "read_ahead_bytes": (1, 3_000),
    "scrub_interval_ms": (3_000, 1 << 40),
    "scrub_block_bytes": (3_000, 1 << 20),
}


def draw(seed: int) -> SimOptions:
    """Generate the options for a seed."""
    random = Random(f"options {seed}")
    nodes = random.choice((1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 7, 9, 13))
    is_fault_free = random.random() < 0.15
    intensity = random.choice((1, 1, 1, 3, 6))
    fault_rates = {
        name: round(max_rate * intensity * random.uniform(0.2, 1), 3)
        for name, max_rate in FAULTS.items()
        if not is_fault_free and random.random() < 0.5
    }
    for name, max_rate in SEPARATELY_SEEDED_FAULTS.items():
        fault_random = Random(f"{name} {seed}")
        if not is_fault_free and fault_random.random() < 0.3:
            fault_rates[name] = round(max_rate * intensity * fault_random.uniform(0.2, 1), 3)
    if nodes == 1:
        fault_rates.pop("damaged disk", None)
    spares = random.choice((1, 2, 4)) if fault_rates.keys() & {"add", "replace"} else 0
    election_timeout_ms = random.choice((150, 250, 250, 400))
    max_delay_ms = random.choice((1, 2, 10, 40))

    def rate(max_rate: float) -> float:
        return (
            round(random.uniform(0, max_rate), 3)
            if not is_fault_free and random.random() < 0.4
            else 0.0
        )

    verbs = {name: weight * random.choice((0, 1, 1, 1, 8)) for name, weight in VERBS.items()}
    verbs["put"] = max(verbs["put"], 10)
    limits = {
        name: random.choice(values)
        for name, values in SMALL_LIMITS.items()
        if random.random() < 0.3
    }
    snapshot_log_bytes = random.choice((1_000, 5_000, 50_000, 1 << 40))
    if snapshot_log_bytes <= 5_000:
        limits.setdefault("segment_bytes", 1_000)  # only whole segments are removed
        if "interrupted transfer" in fault_rates:
            limits.setdefault("snapshot_chunk_bytes", 1_000)
    if nodes >= 9 and limits.get("append_bytes") == limits.get("window_messages") == 1:
        # At one entry per round trip, a large cluster cannot keep up with its own retries.
        del limits["window_messages"]
    if seed % 5 == 2:
        body_random = Random(f"bodies {seed}")
        limits |= {name: body_random.choice(values) for name, values in BODY_LIMITS.items()}
        fault_rates |= {
            name: round(max_rate * intensity * body_random.uniform(0.2, 1), 3)
            for name, max_rate in BODY_FAULTS.items()
            if not is_fault_free and body_random.random() < 0.6
        }
    if has_small_disks := seed % 13 >= 10:
        space_random = Random(f"space {seed}")
        limits.setdefault("segment_bytes", 20_000)
        limits.setdefault("snapshot_chunk_bytes", 4_000)
        fault_rates |= {
            name: round(max_rate * intensity * space_random.uniform(0.2, 1), 3)
            for name, max_rate in SPACE_FAULTS.items()
            if not is_fault_free and space_random.random() < 0.6
        }
    age = 0
    if seed % 11 in (7, 9):
        age_random = Random(f"age {seed}")
        age = age_random.choice(AGES)
        fault_rates |= {
            name: round(max_rate * age_random.uniform(0.2, 1), 3)
            for name, max_rate in AGE_FAULTS.items()
            if not is_fault_free and age_random.random() < 0.8
        }
    options = SimOptions(
        seed=seed,
        nodes=nodes,
        spares=spares,
        election_timeout_ms=election_timeout_ms,
        heartbeat_ms=random.choice((20, 50)),
        session_timeout_ms=random.choice((2 * election_timeout_ms, 1_500, 5_000)),
        conditions=NetworkConditions(
            (random.choice((50, 200, 500)), max_delay_ms * 1_000),
            rate(0.1),
            rate(0.1),
            rate(0.1),
            rate(0.3),
            random.random() < 0.6,
        ),
        faults=fault_rates,
        max_fault_ms=random.choice((200, 1_000, 3_000)),
        disk_us=random.choice(((50, 300), (200, 2_000), (1_000, 20_000))),
        sector_bytes=random.choice((512, 4096)),
        survival_rate=random.choice((0.0, 0.5, 0.9)),
        clock_rates=tuple(
            round(random.uniform(0.98, 1.02), 4) if random.random() < 0.5 else 1.0
            for _ in range(nodes + spares)
        ),
        wall_offsets_s=tuple(
            random.choice((0, 0, 1, -3_600, 86_400)) for _ in range(nodes + spares)
        ),
        clients=random.choice((3, 8, 20)),
        pipeline=random.choice((1, 1, 4, 16)),
        verbs={name: weight for name, weight in verbs.items() if weight},
        leader_bias=random.choice((0.0, 0.5, 0.9)),
        tubes=random.choice((1, 2, 3)),
        snapshot_log_bytes=snapshot_log_bytes,
        limits=limits,
        broken_at_the_end=random.randrange((nodes - 1) // 2 + 1) if random.random() < 0.5 else 0,
        budget=random.choice((0, 0, 1, 2)),
        sessions=random.choice((0, 0, 2, 5)),
        max_memory_bytes=_draw_memory_limit(seed),
        level=FEATURE_LEVEL - 1 if "upgrade" in fault_rates and seed % 7 == 5 else FEATURE_LEVEL,
        has_small_disks=has_small_disks,
        age=age,
        alters_state=seed % 3 == 0,
        has_stalls=Random(f"stalls {seed}").random() < 0.4,
        has_large_workers=seed >= 1_000 and seed % 5 == 4,
        ends_with_lasting_fault=seed % 4 == 2,
    )
    if options.sessions and seed % 4 == 1:
        return msgspec.structs.replace(options, users="plaintext" if seed % 8 == 1 else "tls")
    return options


def _draw_memory_limit(seed: int) -> int:
    random = Random(f"memory {seed}")
    return random.choice((20_000, 40_000, 80_000)) if random.random() < 0.1 else 0


def plan(options: SimOptions) -> list[Event]:
    """Generate the events, in chronological order."""
    random = Random(f"plan {options.seed}")

    def numbers(random: Random = random) -> tuple[int, ...]:
        return tuple(random.randrange(1 << 30) for _ in range(4))

    def occurrences(kind: str, random: Random) -> Iterator[Event]:
        at_ms = 0.0
        while (at_ms := at_ms + random.expovariate(options.faults[kind]) * 1000) < FAULT_MS:
            yield Event(int(at_ms), kind, numbers(random))

    separate = {*SEPARATELY_SEEDED_FAULTS, *BODY_FAULTS, *SPACE_FAULTS, *AGE_FAULTS}
    faults = [
        event
        for kind in options.faults
        if kind not in separate
        for event in occurrences(kind, random)
    ]
    events = list(faults)
    names, weights = list(options.verbs), list(options.verbs.values())
    for _ in range(OPERATIONS):
        # Some requests come in bursts, and some immediately after a fault.
        at_ms = random.randrange(FAULT_MS)
        choice = random.random()
        if choice < 0.3:
            at_ms -= at_ms % 500
        elif choice < 0.6 and faults:
            at_ms = random.choice(faults).at_ms + random.randrange(3 * options.election_timeout_ms)
        events.append(Event(at_ms, f"client {random.choices(names, weights)[0]}", numbers()))
    if options.sessions:
        names, weights = list(SESSION_VERBS), list(SESSION_VERBS.values())
        for _ in range(OPERATIONS // 2):
            at_ms = random.randrange(FAULT_MS)
            if random.random() < 0.3 and faults:
                at_ms = random.choice(faults).at_ms + random.randrange(
                    3 * options.election_timeout_ms
                )
            events.append(Event(at_ms, f"session {random.choices(names, weights)[0]}", numbers()))
        control = Random(f"control {options.seed}")
        for verb in control.choices(
            list(CONTROL_VERBS), list(CONTROL_VERBS.values()), k=OPERATIONS // 8
        ):
            events.append(Event(control.randrange(FAULT_MS), f"session {verb}", numbers(control)))
        flows = Random(f"workflows {options.seed}")
        for _ in range(flows.choice((0, OPERATIONS // 4, OPERATIONS // 4))):
            events.append(Event(flows.randrange(FAULT_MS), "session workflow", numbers(flows)))
        for _ in range(OPERATIONS // 8 if flows.random() < 0.15 else 0):
            events.append(Event(flows.randrange(FAULT_MS), "session import", numbers(flows)))
        workers = Random(f"workers {options.seed}")
        count = OPERATIONS // 4 if options.seed % 17 in (0, 4, 6, 7) else 0
        for verb in workers.choices(list(WORKER_VERBS), list(WORKER_VERBS.values()), k=count):
            events.append(Event(workers.randrange(FAULT_MS), f"session {verb}", numbers(workers)))
        steps = Random(f"steps {options.seed}")
        count = OPERATIONS // 2 if options.has_steps else 0
        for verb in steps.choices(list(STEP_VERBS), list(STEP_VERBS.values()), k=count):
            events.append(Event(steps.randrange(FAULT_MS), f"session {verb}", numbers(steps)))
        mail = Random(f"mailboxes {options.seed}")
        for _ in range(count // 4):
            events.append(Event(mail.randrange(FAULT_MS), "session mailbox", numbers(mail)))
        stalls = Random(f"stall times {options.seed}")
        for _ in range(options.sessions if options.has_stalls else 0):
            events.append(Event(stalls.randrange(FAULT_MS), "session stall", numbers(stalls)))
        endings = Random(f"endings {options.seed}")
        for _ in range(_WORKER_ENDINGS if options.seed % 19 in (10, 18) else 0):
            at_ms = endings.randrange(FAULT_MS)
            events.append(Event(at_ms, "session end worker", numbers(endings)))
    for kind in options.faults:
        if kind in separate:
            events += occurrences(kind, Random(f"{kind} {options.seed}"))
    if options.users != "none":
        for kind, count in (("change users", _USER_CHANGES), ("session defaults", 4)):
            events += [
                Event(random.randrange(1_000, FAULT_MS), kind, numbers()) for _ in range(count)
            ]
    return sorted(events, key=lambda event: event.at_ms)


def describe(options: SimOptions) -> str:
    """Format the options, one per line."""
    raw: dict[str, Any] = msgspec.to_builtins(options)
    lines = []
    for name, value in raw.items():
        if isinstance(value, dict):
            value = ", ".join(f"{key} {number}" for key, number in value.items()) or "none"
        lines.append(f"{name}: {value}")
    return "\n".join(lines)
