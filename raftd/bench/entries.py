"""`raftd bench entries`: worst-case time to apply each kind of log entry.

The benchmark measures only the state machine, with no network or disk I/O. The queue has a million
jobs in various states, 10,000 tubes and 10,000 sessions. Some sessions wait on 1,000 tubes, and one
session holds 100,000 reservations. Batches are as large as a gateway permits. Work that exceeds an
entry's budget is deferred to later entries, which are also measured.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.jobs import commands as c
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.budget import COSTS
from raftd.jobs.machine import StateMachine
from raftd.jobs.model import State
from raftd.jobs.policy import Policy, PolicyChange
from raftd.jobs.queue import Answer
from raftd.limits import MAX_JOBS_PER_PUT, MAX_WATCHED_TUBES

_BODY = b"x" * 200
_LONG_TTR_MS = 1 << 40
_TTR_MS = 60_000
#: Number of waiting sessions, and number of tubes watched by each.
_WAITING = 300
_WATCHED = 1_000
_MAX_ENTRY_MS = 10.0


class Size(msgspec.Struct, frozen=True):
    """Size of the queue."""

    jobs: int = 1_000_000
    tubes: int = 10_000
    sessions: int = 10_000


class LongestEntry(msgspec.Struct):
    """The slowest entry of a given kind, with its CPU time in milliseconds.

    `entries` is the number of measured entries, including those that complete deferred work.
    """

    name: str
    commands: int
    ms: float
    entries: int


class Queue:
    """A state machine in a worst-case state, with methods that apply entries."""

    def __init__(self, size: Size) -> None:
        self.size = size
        self.machine = StateMachine()
        self.now_ms = 1_700_000_000_000
        #: Replies to the last entry.
        self.replies: list[Answer] = []
        self._seqs: dict[int, int] = {}
        self.apply(c.Features(c.FEATURE_LEVEL))
        for node in (1, 2, 3):
            self.open(node, 1)
        self._tube = count()
        self._fill()

    def apply(self, payload: c.Payload | None = None) -> float:
        """Apply one entry and return the CPU time in seconds."""
        data = c.encode_payload(payload) if payload is not None else b""
        before = time.thread_time()
        effects = self.machine.apply(self.machine.applied_index + 1, self.now_ms, data)
        seconds = time.thread_time() - before
        self.replies = effects.answers
        return seconds

    def open(self, node: int, incarnation: int) -> float:
        """Open a node's gateway. Return the CPU time in seconds."""
        self._seqs[node] = 0
        return self.apply(c.OpenGateway(node, incarnation))

    def batch(self, commands: list[c.Command], node: int = 1) -> float:
        """Apply `commands` as one entry. Return the CPU time in seconds."""
        self._seqs[node] += 1
        return self.apply(
            c.Batch(node, self.machine.gateways[node].incarnation, self._seqs[node], commands)
        )

    def apply_all(self, commands: Iterable[c.Command], node: int = 1) -> None:
        """Apply all commands in batches of 500, regardless of their cost."""
        rest = iter(commands)
        while batch := list(islice(rest, 500)):
            self.batch(batch, node)
            self.apply_pending()

    def apply_pending(self) -> Iterable[float]:
        """Apply entries until no deferred work remains. Return their CPU times in seconds."""
        seconds = []
        while (due_ms := self.machine.next_due_ms()) is not None and due_ms <= self.now_ms:
            seconds.append(self.apply())
        return seconds

    def name(self, number: int) -> str:
        return f"tube{number % self.size.tubes}"

    # -- worst-case state ---------------------------------------------------------------------

    def _fill(self) -> None:
        jobs, tubes, sessions = self.size.jobs, self.size.tubes, self.size.sessions
        self.apply_all(c.Declare(1, self.name(number)) for number in range(tubes))
        self.apply_all(
            c.Put(
                1,
                number * 7_919 % 1_000,
                0 if number % 10 < 6 else 3_600_000 + number * 104_729 % jobs,
                _LONG_TTR_MS,
                _BODY,
                self.name(number),
            )
            for number in range(jobs)
        )
        ids = [id for id in self.machine.jobs if self.machine.jobs[id].state is State.READY]
        reserved, buried = ids[1::3][: jobs // 10], ids[2::3][: jobs // 10]
        self.apply_all(c.ReserveJob(2, id) for id in reserved)
        self.apply_all(
            command for id in buried for command in (c.ReserveJob(3, id), c.Bury(3, id, id % 100))
        )
        self.apply_all(
            c.Put(1, 5, 3_600_000 + number, _LONG_TTR_MS, _BODY, "delayed")
            for number in range(jobs // 10)
        )
        self.apply_all(
            c.Watch(4 + number, self.name(number * 31 + place))
            for number in range(sessions)
            for place in range(3)
        )
        self.apply_all(
            (
                c.Watch(number, f"wide{place}")
                for number in range(1, _WAITING + 1)
                for place in range(_WATCHED)
            ),
            node=2,
        )
        self.apply_all((c.Ignore(number, "default") for number in range(1, _WAITING + 1)), node=2)
        self.apply_all((c.Reserve(number, None) for number in range(1, _WAITING + 1)), node=2)

    def jobs(
        self, state: State, max_count: int, holder: tuple[int, int] | None = None
    ) -> list[int]:
        """Return the ids of up to `max_count` jobs in this state.

        If `holder` (node, session) is given, select its jobs. Otherwise, sample the queue.
        """
        found = (
            id
            for id, job in self.machine.jobs.items()
            if job.state is state and holder in (None, job.holder)
        )
        return (
            list(islice(found, 0, None, 7))[:max_count]
            if holder is None
            else list(islice(found, max_count))
        )

    def largest_batch(self, commands: Iterable[c.Command], watched: int = 1) -> list[c.Command]:
        """Return the largest batch that a gateway would create from these commands."""
        batch: list[c.Command] = []
        steps = 0
        for command in commands:
            steps += COSTS.command_cost(command, watched)
            if batch and steps > COSTS.commands:
                break
            batch.append(command)
        return batch


#: Applies entries of one kind, yielding (command count, CPU seconds) for each.
EntryBenchmark = Callable[[Queue], Iterator[tuple[int, float]]]
KINDS: dict[str, EntryBenchmark] = {}


def _register(name: str) -> Callable[[EntryBenchmark], EntryBenchmark]:
    def register(kind: EntryBenchmark) -> EntryBenchmark:
        KINDS[name] = kind
        return kind

    return register


def _register_commands(
    name: str,
    make: Callable[[Queue], Iterable[c.Command]],
    node: int = 1,
    watched: int = 1,
    times: int = 5,
) -> None:
    def kind(queue: Queue) -> Iterator[tuple[int, float]]:
        for _ in range(times):
            commands = queue.largest_batch(make(queue), watched)
            if commands:
                yield len(commands), queue.batch(commands, node)
                for seconds in queue.apply_pending():
                    yield 0, seconds

    KINDS[name] = kind


_COMMANDS = 1_000
_register_commands(
    "put",
    lambda q: (
        c.Put(5, 500, 0, 60_000, _BODY, q.name(next(q._tube) * 37)) for _ in range(_COMMANDS)
    ),
)
_register_commands(
    "put, delayed",
    lambda q: (
        c.Put(5, 500, 3_700_000 + n * 7_919, 60_000, _BODY, q.name(next(q._tube) * 37))
        for n in range(_COMMANDS)
    ),
)
_register_commands(
    "put of 1,000 jobs",
    lambda q: [
        c.PutMany(5, q.name(next(q._tube)), [c.NewJob(5, 0, 60_000, _BODY)] * MAX_JOBS_PER_PUT)
    ],
)
_register_commands("use", lambda q: (c.Use(5, f"new{next(q._tube)}") for _ in range(_COMMANDS)))
_register_commands(
    "watch", lambda q: (c.Watch(5 + n, f"new{next(q._tube)}") for n in range(_COMMANDS))
)
_register_commands("ignore", lambda q: (c.Ignore(5 + n, "default") for n in range(_COMMANDS)))
_register_commands("reserve", lambda q: (c.Reserve(5 + n, 0) for n in range(_COMMANDS)), watched=4)
_register_commands(
    "reserve without a ready job, 100,000 jobs reserved",
    lambda q: [c.Reserve(_use_busiest_session(q), 0)] * _COMMANDS,
)
_register_commands(
    "reserve-job", lambda q: (c.ReserveJob(5, id) for id in q.jobs(State.READY, _COMMANDS))
)
_register_commands(
    "delete, ready", lambda q: (c.Delete(5, id) for id in q.jobs(State.READY, _COMMANDS))
)
_register_commands(
    "delete, delayed", lambda q: (c.Delete(5, id) for id in q.jobs(State.DELAYED, _COMMANDS))
)
_register_commands(
    "delete, buried", lambda q: (c.Delete(5, id) for id in q.jobs(State.BURIED, _COMMANDS))
)
_register_commands(
    "delete, reserved",
    lambda q: (c.Delete(2, id) for id in q.jobs(State.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "release",
    lambda q: (c.Release(2, id, 3, 0) for id in q.jobs(State.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "release with a delay",
    lambda q: (c.Release(2, id, 3, 3_800_000) for id in q.jobs(State.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "bury", lambda q: (c.Bury(2, id, 3) for id in q.jobs(State.RESERVED, _COMMANDS, (1, 2)))
)
_register_commands(
    "touch", lambda q: (c.Touch(2, id) for id in q.jobs(State.RESERVED, _COMMANDS, (1, 2)))
)
_register_commands(
    "kick, buried",
    lambda q: (
        command
        for n in range(_COMMANDS)
        for command in (c.Use(6, q.name(next(q._tube) * 7)), c.Kick(6, 1_000_000))
    ),
)
_register_commands(
    "kick, delayed", lambda q: [c.Use(6, "delayed"), *[c.Kick(6, 1_000_000)] * _COMMANDS]
)
_register_commands(
    "kick-job",
    lambda q: (
        c.KickJob(5, id)
        for id in q.jobs(State.BURIED, _COMMANDS // 2) + q.jobs(State.DELAYED, _COMMANDS // 2)
    ),
)
_register_commands(
    "pause-tube",
    lambda q: (c.PauseTube(5, q.name(next(q._tube) * 7), 5_000_000) for _ in range(_COMMANDS)),
)
_register_commands(
    "declare", lambda q: (c.Declare(5, f"topic{next(q._tube)}") for _ in range(_COMMANDS))
)
_register_commands(
    "undeclare", lambda q: (c.Undeclare(5, name) for name in list(q.machine.topics)[-_COMMANDS:])
)


def _use_busiest_session(queue: Queue) -> int:
    """Make the session with the most reservations watch only an empty tube; return its number."""
    if "nothing" not in queue.machine.tubes:
        queue.batch([c.Watch(2, "nothing"), c.Ignore(2, "default")])
    return 2


@_register("put for waiting sessions that watch 1,000 tubes")
def _put_for_waiting(queue: Queue) -> Iterator[tuple[int, float]]:
    puts: list[c.Command] = [
        c.Put(5, 1, 0, _LONG_TTR_MS, _BODY, f"wide{number}") for number in range(_COMMANDS)
    ]
    commands = queue.largest_batch(puts)
    yield len(commands), queue.batch(commands)
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("reserve that waits, 1,000 tubes watched")
def _wait(queue: Queue) -> Iterator[tuple[int, float]]:
    sessions = [
        number
        for number in range(1, _WAITING + 1)
        if not queue.machine.gateways[2].sessions[number].waiting
    ]
    queue.apply_all(
        (
            c.Delete(number, id)
            for number in sessions
            for _, id in list(queue.machine.gateways[2].sessions[number].reserved)
        ),
        node=2,
    )
    for name in [f"wide{number}" for number in range(_WATCHED)]:
        queue.apply_all((c.Delete(5, id) for _, id in list(queue.machine.tubes[name].ready)))
    while sessions:
        commands = queue.largest_batch((c.Reserve(number, 60_000) for number in sessions), _WATCHED)
        del sessions[: len(commands)]
        yield len(commands), queue.batch(commands, node=2)


@_register("reserve that times out, 1,000 tubes watched")
def _time_out(queue: Queue) -> Iterator[tuple[int, float]]:
    queue.now_ms += 60_000
    for seconds in queue.apply_pending():
        yield 0, seconds
    queue.apply_all((c.Reserve(number, None) for number in range(1, _WAITING + 1)), node=2)


@_register("end of a pause, 10,000 waiting sessions")
def _pause_ends(queue: Queue) -> Iterator[tuple[int, float]]:
    sessions = queue.size.sessions
    queue.apply_all(
        (
            command
            for number in range(1, sessions + 1)
            for command in (c.Watch(number, "paused"), c.Ignore(number, "default"))
        ),
        node=3,
    )
    queue.apply_all(
        [c.Put(5, 1, 0, _LONG_TTR_MS, _BODY, "paused"), c.PauseTube(5, "paused", 3_000_000)]
    )
    queue.apply_all(c.Put(5, 1, 0, _LONG_TTR_MS, _BODY, "paused") for _ in range(sessions))
    queue.apply_all((c.Reserve(number, None) for number in range(1, sessions + 1)), node=3)
    yield 1, queue.batch([c.PauseTube(5, "paused", 0)])
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("closing a session that watches 1,000 tubes")
def _close_session(queue: Queue) -> Iterator[tuple[int, float]]:
    commands = queue.largest_batch(c.CloseSession(number) for number in range(1, _WAITING // 2))
    yield len(commands), queue.batch(commands, node=2)
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("closing a session with 100,000 reserved jobs")
def _close_holder(queue: Queue) -> Iterator[tuple[int, float]]:
    yield 1, queue.batch([c.CloseSession(2)])
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("closing a gateway whose sessions watch 1,000 tubes")
def _close_gateway(queue: Queue) -> Iterator[tuple[int, float]]:
    yield 0, queue.apply(c.CloseGateway(2, 1))
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("reopening a gateway with 10,000 sessions")
def _open_gateway(queue: Queue) -> Iterator[tuple[int, float]]:
    yield 0, queue.open(1, 2)
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("all delays expiring at once")
def _delays(queue: Queue) -> Iterator[tuple[int, float]]:
    queue.now_ms += 10_000_000
    for seconds in queue.apply_pending():
        yield 0, seconds


def _put_all(queue: Queue, tube: str, policy: Policy) -> None:
    """Put `queue.size.jobs` jobs into a tube with a policy."""
    queue.apply_all([c.SetPolicies(5, [PolicyChange(tube, policy)])])
    put = c.PutMany(5, tube, [c.NewJob(5, 0, _TTR_MS, b"x")] * MAX_JOBS_PER_PUT)
    for _ in range(queue.size.jobs // MAX_JOBS_PER_PUT):
        queue.batch([put])
        queue.apply_pending()


@_register("expiry of all jobs at the same time")
def _expire(queue: Queue) -> Iterator[tuple[int, float]]:
    _put_all(queue, "expire", Policy(ttl_ms=_TTR_MS))
    queue.now_ms += _TTR_MS
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("dead-lettering of all jobs at the same time")
def _die(queue: Queue) -> Iterator[tuple[int, float]]:
    _put_all(queue, "die", Policy(ttl_ms=_TTR_MS, on_expire="dead_letter", dead_letter="dead"))
    queue.now_ms += _TTR_MS
    for seconds in queue.apply_pending():
        yield 0, seconds


@_register("replay of dead letters, one request each")
def _replay(queue: Queue) -> Iterator[tuple[int, float]]:
    after, reply = 0, None
    for _ in range(100):
        yield (
            1,
            queue.batch(
                [
                    c.Replay(
                        5, operations.Replay(operations.Selection("dead"), "move", "again", after)
                    )
                ]
            ),
        )
        (reply,) = (reply for _, number, reply in queue.replies if number == 5)
        assert isinstance(reply, r.Replayed)
        after = reply.after


@_register("put of 1,000 jobs that drop 1,000 jobs")
def _drop_oldest(queue: Queue) -> Iterator[tuple[int, float]]:
    max_jobs = queue.size.jobs // 100
    queue.apply_all(
        [
            c.SetPolicies(
                5,
                [
                    PolicyChange(
                        "pushed",
                        Policy(max_jobs=max_jobs, overflow="dead_letter_oldest", dead_letter="out"),
                    )
                ],
            )
        ]
    )
    for _ in range(max_jobs // MAX_JOBS_PER_PUT + 20):
        yield (
            1,
            queue.batch(
                [
                    c.PutMany(
                        5,
                        "pushed",
                        [c.NewJob(5, 0, _LONG_TTR_MS, b"x")] * min(max_jobs, MAX_JOBS_PER_PUT),
                    )
                ]
            ),
        )


@_register("policies of 1,000 tubes")
def _set_policies(queue: Queue) -> Iterator[tuple[int, float]]:
    for number in range(8):
        changes = [
            PolicyChange(f"policy{place}", Policy(max_attempts=1 + number, dead_letter="dead"))
            for place in range(_COMMANDS)
        ]
        yield 1, queue.batch([c.SetPolicies(5, changes)])


def measure(size: Size, console: Console) -> list[LongestEntry]:
    """Return the slowest entry of each kind in a queue of this size."""
    first, second, _ = gc.get_threshold()
    gc.set_threshold(first, second, 1 << 30)  # as on a node (`server/collector.py`)
    with console.status("filling the queue …"):
        queue = Queue(size)
    gc.freeze()
    found = []
    for name, kind in KINDS.items():
        gc.freeze()  # exclude objects left over from earlier measurements
        with console.status(f"{name} …"):
            measured = list(kind(queue))
        if measured:
            commands = max(commands for commands, _ in measured)
            found.append(
                LongestEntry(
                    name, commands, max(seconds for _, seconds in measured) * 1000, len(measured)
                )
            )
    return found


def show(found: list[LongestEntry], console: Console) -> bool:
    """Print the results. Return whether every entry took at most ten milliseconds."""
    table = Table(box=box.SIMPLE)
    for heading in ("entry", "commands", "entries", "max ms"):
        table.add_column(heading, justify="left" if heading == "entry" else "right")
    for entry in found:
        style = "red" if entry.ms > _MAX_ENTRY_MS else ""
        table.add_row(
            entry.name,
            f"{entry.commands:,}",
            f"{entry.entries:,}",
            f"[{style}]{entry.ms:.1f}" if style else f"{entry.ms:.1f}",
        )
    console.print(table)
    return all(entry.ms <= _MAX_ENTRY_MS for entry in found)


assert MAX_WATCHED_TUBES > _WATCHED
