"""`raftd bench entries`: worst-case time to apply each kind of log entry.

The benchmark measures only the state machine, with no network or disk I/O. The queue has a million
jobs in various states, 10,000 tubes and 10,000 sessions. Some sessions wait on 1,000 tubes, and one
session holds 100,000 reservations. Batches are as large as a gateway permits. Work that exceeds an
entry's budget is deferred to later entries, which are also measured.
"""

import gc
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import count, islice

import msgspec
from rich import box
from rich.console import Console
from rich.status import Status
from rich.table import Table

from raftd.common.limits import (
    DEFAULT_JOB_BYTES,
    HEARTBEAT_MS,
    MAX_ERROR_LENGTH,
    MAX_FAILED_ATTEMPTS,
    MAX_FOUND_JOBS,
    MAX_HEADERS,
    MAX_JOBS_PER_OPERATION,
    MAX_JOBS_PER_PUT,
    MAX_JOBS_PER_RESERVE,
    MAX_LINK_KEYS,
    MAX_TRACEBACK_LENGTH,
    MAX_WATCHED_TUBES,
    SESSION_TIMEOUT_MS,
)
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.policies.retained_results import FinishedJob
from raftd.server.jobs.state import AddressedReply
from raftd.server.jobs.tracking.search import select_jobs
from raftd.server.jobs.work_budget import COSTS

_BODY = b"x" * 200
_LONG_TTR_MS = 1 << 40
_TTR_MS = 60_000
#: Number of waiting sessions, and number of tubes watched by each.
_WAITING_SESSIONS = 300
_WATCHED_TUBES = 1_000
#: The limit for an entry or a page of a search, so that it delays at most one heartbeat. A queue of
#: this size exceeds the processor's caches, so work costs several times more than usual.
_MAX_ENTRY_MS = HEARTBEAT_MS
#: A host can stop a virtual machine for 100 ms, which counts as CPU time of the running entry. All
#: rounds apply the same entries, so only an expensive entry is slow in each of them.
_ROUNDS = 3
_HEADERS = tuple((f"name{number}", "v" * 120) for number in range(MAX_HEADERS))


class Size(msgspec.Struct, frozen=True):
    """Size of the queue."""

    jobs: int = 1_000_000
    tubes: int = 10_000
    sessions: int = 10_000


class SlowestEntry(msgspec.Struct):
    """The slowest entry of a given kind, with its CPU time in milliseconds.

    `entries` is the number of measured entries, including those that complete deferred work.
    """

    name: str
    commands: int
    ms: float
    entries: int

    @property
    def is_slow(self) -> bool:
        return self.ms > _MAX_ENTRY_MS


class WorstCaseQueue:
    """A state machine in a worst-case state, with methods that apply entries."""

    def __init__(self, size: Size) -> None:
        self.size = size
        self.machine = StateMachine()
        self.now_ms = 1_700_000_000_000
        #: Replies to the last entry.
        self.replies: list[AddressedReply] = []
        self._seqs: dict[int, int] = {}
        self.apply(c.Features(FEATURE_LEVEL))
        self.apply(c.Settings(DEFAULT_JOB_BYTES, SESSION_TIMEOUT_MS))
        for node in (1, 2, 3):
            self.open(node, 1)
        self.counter = count()
        self._fill()

    def apply(self, payload: c.Payload | None = None) -> float:
        """Apply one entry and return the CPU time in seconds."""
        data = c.encode_payload(payload) if payload is not None else b""
        before = time.thread_time()
        effects = self.machine.apply(self.machine.applied_index + 1, self.now_ms, data)
        seconds = time.thread_time() - before
        self.replies = effects.replies
        assert not any(type(reply) is r.OutOfMemory for _, _, reply in self.replies)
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

    def apply_pending(self) -> list[tuple[int, float]]:
        """Apply entries until no deferred work remains. Return (0, CPU seconds) for each."""
        measurements = []
        while (due_ms := self.machine.next_due_ms()) is not None and due_ms <= self.now_ms:
            measurements.append((0, self.apply()))
        return measurements

    def tube_name(self, number: int) -> str:
        return f"tube{number % self.size.tubes}"

    # -- worst-case state ---------------------------------------------------------------------

    def _fill(self) -> None:
        jobs, tubes, sessions = self.size.jobs, self.size.tubes, self.size.sessions
        self.apply_all(c.Declare(1, self.tube_name(number)) for number in range(tubes))
        self.apply_all(
            c.Put(
                1,
                number * 7_919 % 1_000,
                0 if number % 10 < 6 else 3_600_000 + number * 104_729 % jobs,
                _LONG_TTR_MS,
                _BODY,
                self.tube_name(number),
            )
            for number in range(jobs)
        )
        ids = [id for id in self.machine.jobs if self.machine.jobs[id].state is JobState.READY]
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
            c.Watch(4 + number, self.tube_name(number * 31 + position))
            for number in range(sessions)
            for position in range(3)
        )
        self.apply_all(
            (
                c.Watch(number, f"wide{position}")
                for number in range(1, _WAITING_SESSIONS + 1)
                for position in range(_WATCHED_TUBES)
            ),
            node=2,
        )
        self.apply_all(
            (c.Ignore(number, "default") for number in range(1, _WAITING_SESSIONS + 1)), node=2
        )
        self.apply_all(
            (c.Reserve(number, None) for number in range(1, _WAITING_SESSIONS + 1)), node=2
        )

    def jobs(
        self, state: JobState, max_count: int, holder: tuple[int, int] | None = None
    ) -> list[int]:
        """Return the ids of up to `max_count` jobs in this state.

        If `holder` (node, session) is given, select its jobs. Otherwise, select every seventh
        matching job.
        """
        found = (
            id
            for id, job in self.machine.jobs.items()
            if job.state is state and holder in (None, job.activity.holder)
        )
        return (
            list(islice(found, 0, None, 7))[:max_count]
            if holder is None
            else list(islice(found, max_count))
        )

    def largest_batch(self, commands: Iterable[c.Command], watched: int = 1) -> list[c.Command]:
        """Return the largest batch that a gateway would create from these commands."""
        batch: list[c.Command] = []
        units = 0
        for command in commands:
            units += COSTS.command_cost(command, watched)
            if batch and units > COSTS.commands:
                break
            batch.append(command)
        return batch


#: A function that applies entries of one kind and yields (command count, CPU seconds) for each.
EntryBenchmark = Callable[[WorstCaseQueue], Iterator[tuple[int, float]]]
BENCHMARKS: dict[str, EntryBenchmark] = {}


def _register(name: str) -> Callable[[EntryBenchmark], EntryBenchmark]:
    def register(benchmark: EntryBenchmark) -> EntryBenchmark:
        BENCHMARKS[name] = benchmark
        return benchmark

    return register


def _register_commands(
    name: str,
    make: Callable[[WorstCaseQueue], Iterable[c.Command]],
    node: int = 1,
    watched: int = 1,
    times: int = 5,
) -> None:
    def benchmark(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
        for _ in range(times):
            commands = queue.largest_batch(make(queue), watched)
            if commands:
                yield len(commands), queue.batch(commands, node)
                yield from queue.apply_pending()

    BENCHMARKS[name] = benchmark


_COMMANDS = 1_000
_register_commands(
    "put",
    lambda queue: (
        c.Put(5, 500, 0, 60_000, _BODY, queue.tube_name(next(queue.counter) * 37))
        for _ in range(_COMMANDS)
    ),
)
_register_commands(
    "put, delayed",
    lambda queue: (
        c.Put(
            5, 500, 3_700_000 + n * 7_919, 60_000, _BODY, queue.tube_name(next(queue.counter) * 37)
        )
        for n in range(_COMMANDS)
    ),
)
_register_commands(
    "runs of 100 puts",
    lambda queue: [c.BulkPut(5, 500, 0, 60_000, [_BODY] * 100)] * _COMMANDS,
)
_register_commands(
    "put of 1,000 jobs",
    lambda queue: [
        c.PutMany(
            5,
            queue.tube_name(next(queue.counter)),
            [operations.NewJob(5, 0, 60_000, _BODY)] * MAX_JOBS_PER_PUT,
        )
    ],
)
_register_commands(
    "use", lambda queue: (c.Use(5, f"new{next(queue.counter)}") for _ in range(_COMMANDS))
)
_register_commands(
    "watch", lambda queue: (c.Watch(5 + n, f"new{next(queue.counter)}") for n in range(_COMMANDS))
)
_register_commands("ignore", lambda queue: (c.Ignore(5 + n, "default") for n in range(_COMMANDS)))
_register_commands(
    "reserve", lambda queue: (c.Reserve(5 + n, 0) for n in range(_COMMANDS)), watched=4
)
_register_commands(
    "reserve without a ready job, 100,000 jobs reserved",
    lambda queue: [c.Reserve(_prepare_largest_session(queue), 0)] * _COMMANDS,
)
_register_commands(
    "reserve-job",
    lambda queue: (c.ReserveJob(5, id) for id in queue.jobs(JobState.READY, _COMMANDS)),
)
_register_commands(
    "delete, ready", lambda queue: (c.Delete(5, id) for id in queue.jobs(JobState.READY, _COMMANDS))
)
_register_commands(
    "delete, delayed",
    lambda queue: (c.Delete(5, id) for id in queue.jobs(JobState.DELAYED, _COMMANDS)),
)
_register_commands(
    "delete, buried",
    lambda queue: (c.Delete(5, id) for id in queue.jobs(JobState.BURIED, _COMMANDS)),
)
_register_commands(
    "delete, reserved",
    lambda queue: (c.Delete(2, id) for id in queue.jobs(JobState.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "release",
    lambda queue: (
        c.Release(2, id, 3, 0) for id in queue.jobs(JobState.RESERVED, _COMMANDS, (1, 2))
    ),
)
_register_commands(
    "release with a delay",
    lambda queue: (
        c.Release(2, id, 3, 3_800_000) for id in queue.jobs(JobState.RESERVED, _COMMANDS, (1, 2))
    ),
)
_register_commands(
    "bury",
    lambda queue: (c.Bury(2, id, 3) for id in queue.jobs(JobState.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "touch",
    lambda queue: (c.Touch(2, id) for id in queue.jobs(JobState.RESERVED, _COMMANDS, (1, 2))),
)
_register_commands(
    "kick, buried",
    lambda queue: (
        command
        for n in range(_COMMANDS)
        for command in (c.Use(6, queue.tube_name(next(queue.counter) * 7)), c.Kick(6, 1_000_000))
    ),
)
_register_commands(
    "kick, delayed", lambda queue: [c.Use(6, "delayed"), *[c.Kick(6, 1_000_000)] * _COMMANDS]
)
_register_commands(
    "kick-job",
    lambda queue: (
        c.KickJob(5, id)
        for id in queue.jobs(JobState.BURIED, _COMMANDS // 2)
        + queue.jobs(JobState.DELAYED, _COMMANDS // 2)
    ),
)
_register_commands(
    "pause-tube",
    lambda queue: (
        c.PauseTube(5, queue.tube_name(next(queue.counter) * 7), 5_000_000)
        for _ in range(_COMMANDS)
    ),
)
_register_commands(
    "declare", lambda queue: (c.Declare(5, f"topic{next(queue.counter)}") for _ in range(_COMMANDS))
)
_register_commands(
    "undeclare",
    lambda queue: (c.Undeclare(5, name) for name in list(queue.machine.declarations)[-_COMMANDS:]),
)


def _prepare_largest_session(queue: WorstCaseQueue) -> int:
    """Return the session with the most reservations, after switching it to an empty tube."""
    if "empty" not in queue.machine.tubes:
        queue.batch([c.Watch(2, "empty"), c.Ignore(2, "default")])
    return 2


@_register("put for waiting sessions that watch 1,000 tubes")
def _put_for_waiting(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    puts: list[c.Command] = [
        c.Put(5, 1, 0, _LONG_TTR_MS, _BODY, f"wide{number}") for number in range(_COMMANDS)
    ]
    commands = queue.largest_batch(puts)
    yield len(commands), queue.batch(commands)
    yield from queue.apply_pending()


@_register("reserve that waits, 1,000 tubes watched")
def _wait(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    sessions = [
        number
        for number in range(1, _WAITING_SESSIONS + 1)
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
    for name in [f"wide{number}" for number in range(_WATCHED_TUBES)]:
        queue.apply_all((c.Delete(5, id) for _, id in list(queue.machine.tubes[name].ready)))
    while sessions:
        commands = queue.largest_batch(
            (c.Reserve(number, 60_000) for number in sessions), _WATCHED_TUBES
        )
        del sessions[: len(commands)]
        yield len(commands), queue.batch(commands, node=2)


@_register("reserve that times out, 1,000 tubes watched")
def _time_out(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    queue.now_ms += 60_000
    yield from queue.apply_pending()
    queue.apply_all((c.Reserve(number, None) for number in range(1, _WAITING_SESSIONS + 1)), node=2)


@_register("end of a pause, 10,000 waiting sessions")
def _pause_ends(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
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
    yield from queue.apply_pending()


@_register("closing a session that watches 1,000 tubes")
def _close_session(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    commands = queue.largest_batch(
        c.CloseSession(number) for number in range(1, _WAITING_SESSIONS // 2)
    )
    yield len(commands), queue.batch(commands, node=2)
    yield from queue.apply_pending()


@_register("closing a session with 100,000 reserved jobs")
def _close_worker_session(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    yield 1, queue.batch([c.CloseSession(2)])
    yield from queue.apply_pending()


@_register("closing a gateway whose sessions watch 1,000 tubes")
def _close_gateway(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    yield 0, queue.apply(c.CloseGateway(2, 1))
    yield from queue.apply_pending()


@_register("reopening a gateway with 10,000 sessions")
def _open_gateway(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    yield 0, queue.open(1, 2)
    yield from queue.apply_pending()


@_register("all delays expiring at once")
def _expire_delays(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    queue.now_ms += 10_000_000
    yield from queue.apply_pending()


def _put_all(queue: WorstCaseQueue, tube: str, policy: Policy) -> None:
    """Put `queue.size.jobs` jobs into a tube with a policy."""
    queue.apply_all([c.SetPolicies(5, [PolicyChange(tube, policy)])])
    put = c.PutMany(5, tube, [operations.NewJob(5, 0, _TTR_MS, b"x")] * MAX_JOBS_PER_PUT)
    for _ in range(queue.size.jobs // MAX_JOBS_PER_PUT):
        queue.batch([put])
        queue.apply_pending()


@_register("expiry of all jobs at the same time")
def _expire(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    _put_all(queue, "expire", Policy(ttl_ms=_TTR_MS))
    queue.now_ms += _TTR_MS
    yield from queue.apply_pending()


@_register("dead-lettering of all jobs at the same time")
def _dead_letter_all(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    _put_all(queue, "die", Policy(ttl_ms=_TTR_MS, on_expire="dead_letter", dead_letter="dead"))
    queue.now_ms += _TTR_MS
    yield from queue.apply_pending()


@_register("replay of dead letters, one request each")
def _replay(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    after, reply = 0, None
    for _ in range(100):
        yield (
            1,
            queue.batch(
                [
                    c.Replay(
                        5,
                        operations.Replay(operations.Selection("dead"), "move", "replayed", after),
                    )
                ]
            ),
        )
        (reply,) = (reply for _, number, reply in queue.replies if number == 5)
        assert isinstance(reply, r.Replayed)
        after = reply.after


@_register("put of 1,000 jobs that evicts 1,000 jobs")
def _drop_oldest(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    max_jobs = queue.size.jobs // 100
    queue.apply_all(
        [
            c.SetPolicies(
                5,
                [
                    PolicyChange(
                        "limited",
                        Policy(
                            max_jobs=max_jobs, overflow="dead_letter_oldest", dead_letter="evicted"
                        ),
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
                        "limited",
                        [operations.NewJob(5, 0, _LONG_TTR_MS, b"x")]
                        * min(max_jobs, MAX_JOBS_PER_PUT),
                    )
                ]
            ),
        )


@_register("policies of 1,000 tubes")
def _set_policies(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    for number in range(8):
        changes = [
            PolicyChange(f"policy{position}", Policy(max_attempts=1 + number, dead_letter="dead"))
            for position in range(_COMMANDS)
        ]
        yield 1, queue.batch([c.SetPolicies(5, changes)])


def _perform(queue: WorstCaseQueue, operation: operations.ConnectionOperation) -> tuple[int, float]:
    return 1, queue.batch([c.Perform(7, operation)])


def _reserve_first(queue: WorstCaseQueue, tube: str) -> list[operations.JobAndToken]:
    """Reserve as many jobs of a tube as one operation can change."""
    ids = [id for _, id in islice(queue.machine.tubes[tube].ready, MAX_JOBS_PER_OPERATION)]
    queue.apply_all(c.ReserveJob(7, id) for id in ids)
    return [(id, 0) for id in ids]


@_register("put of 1,000 jobs with 32 headers")
def _put_with_headers(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    jobs = [operations.NewJob(5, 0, _LONG_TTR_MS, _BODY)] * MAX_JOBS_PER_PUT
    for _ in range(5):
        yield _perform(queue, operations.Put("tracked", jobs, headers=_HEADERS, time_limit_ms=1))


@_register("time limits that expire at the same time")
def _exceed_time_limits(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    for _ in range(5):
        _reserve_first(queue, "tracked")
    queue.now_ms += 1
    yield from queue.apply_pending()


@_register("failure of 400 jobs with a traceback")
def _fail_with_traceback(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    error, traceback = "e" * MAX_ERROR_LENGTH, "t" * MAX_TRACEBACK_LENGTH
    for _ in range(MAX_FAILED_ATTEMPTS + 1):
        jobs = _reserve_first(queue, "tracked")
        yield _perform(queue, operations.Fail(jobs, 0, error, traceback=traceback))


@_register("progress and cancellation of 400 jobs")
def _cancel(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    jobs = _reserve_first(queue, "tracked")
    cancel = operations.CancelJobs([id for id, _ in jobs])
    for operation in (operations.ReportProgress(jobs, 0.5), cancel, operations.Release(jobs)):
        yield _perform(queue, operation)


@_register("cancellation of 400 jobs with notices")
def _cancel_with_link_keys(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    first_id = queue.machine.last_id + 1
    ids = list(range(first_id, first_id + MAX_JOBS_PER_OPERATION))
    for id in ids:
        keys = tuple(f"link {id} {number}" for number in range(MAX_LINK_KEYS))
        link_keys = operations.LinkKeys("results;bench", keys)
        _perform(queue, operations.Put("tasks", _new_jobs(1), link_keys=link_keys))
    yield _perform(queue, operations.CancelJobs(ids))


@_register("result of 1 MiB that evicts small results")
def _store_large_result(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    queue.apply_all([c.SetPolicies(5, [PolicyChange("tracked", Policy(retain_ms=_TTR_MS))])])
    finished, result = queue.machine.policies.finished, bytes(DEFAULT_JOB_BYTES)
    small = FinishedJob("tracked", 0, queue.now_ms, queue.now_ms + _TTR_MS, b"")
    for id in range(10_000):
        finished.add(-id, small)
    while finished.bytes < 128 * len(result):
        finished.add(-len(finished.jobs), small._replace(result=result))
    queue.apply(c.MemoryLimit(2 * queue.machine.kept.results.size_bytes, 1))
    for job in _reserve_first(queue, "tracked")[:2]:
        yield _perform(queue, operations.Delete([job], result))
    queue.apply(c.MemoryLimit(0, 0))  # the limit would reject the puts of later benchmarks


def _new_jobs(count: int) -> list[operations.NewJob]:
    return [operations.NewJob(5, 0, _LONG_TTR_MS, _BODY)] * count


def _put_into_new_group(queue: WorstCaseQueue) -> operations.Put:
    return operations.Put("grouped", _new_jobs(1), group=f"group{next(queue.counter)}")


@_register("puts into new groups")
def _put_into_groups(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    last_id = queue.machine.last_id + queue.size.jobs // 10
    while queue.machine.last_id < last_id:
        commands = queue.largest_batch(c.Perform(7, _put_into_new_group(queue)) for _ in count())
        yield len(commands), queue.batch(commands)


@_register("policy for 100,000 groups")
def _order_groups(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    yield _perform(
        queue, operations.SetPolicies([PolicyChange("grouped", Policy(is_ordered=True))])
    )
    yield from queue.apply_pending()


@_register("reserve and delete in ordered groups")
def _work_in_groups(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    reserve = operations.Reserve(["grouped"], MAX_JOBS_PER_RESERVE, 0)
    for _ in range(5):
        commands = queue.largest_batch(c.Perform(7, reserve) for _ in count())
        yield len(commands), queue.batch(commands)
        yield _perform(queue, operations.Delete(_reserve_first(queue, "grouped")))


@_register("delete with 1,000 successors in new groups")
def _delete_and_put(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    for job in _reserve_first(queue, "grouped")[:5]:
        puts = [_put_into_new_group(queue) for _ in range(MAX_JOBS_PER_PUT)]
        yield _perform(queue, operations.DeleteAndPut(job, puts))


@_register("put and cancellation of 100,000 children in a group")
def _cancel_children(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    yield _perform(queue, operations.Put("parents", _new_jobs(1), open_ms=_LONG_TTR_MS))
    parent = queue.machine.last_id
    put = operations.Put("grouped", _new_jobs(MAX_JOBS_PER_PUT), group="children", parent=parent)
    for _ in range(0, queue.size.jobs // 10, MAX_JOBS_PER_PUT):
        yield _perform(queue, put)
    yield _perform(queue, operations.CancelJobs([parent]))
    yield from queue.apply_pending()


@_register("puts that replace a job")
def _replace_jobs(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    keys = [operations.Unique(f"key{number}", replaces=True) for number in range(_COMMANDS)]
    puts = [operations.Put("grouped", _new_jobs(1), unique=key, group=key.key) for key in keys]
    for _ in range(5):
        commands = queue.largest_batch(c.Perform(7, put) for put in puts)
        yield len(commands), queue.batch(commands)


@_register("erasure that scans all jobs, one request each")
def _erase(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
    step, is_done = operations.Erase("*", (("name0", "missing"),)), False
    while not is_done:
        yield 1, queue.batch([c.Perform(5, step)])
        (reply,) = (reply for _, number, reply in queue.replies if number == 5)
        assert isinstance(reply, r.Erased)
        step, is_done = operations.Erase(step.tubes, step.headers, after=reply.after), reply.is_done


def _register_search(name: str, search: Search, body: bytes = b"", jobs: int = 0) -> None:
    """Measure the pages of a search, after putting `jobs` jobs. Pages are reads, not entries."""

    def benchmark(queue: WorstCaseQueue) -> Iterator[tuple[int, float]]:
        machine = queue.machine
        after, is_done = machine.last_id if jobs else 0, False
        queue.apply_all(c.Put(5, 5, 0, _TTR_MS, body, search.tube) for _ in range(jobs))
        while not is_done:
            before = time.thread_time()
            _, after, is_done = select_jobs(machine, search, machine.tubes, after, MAX_FOUND_JOBS)
            yield 0, time.thread_time() - before

    BENCHMARKS[f"search step, {name}"] = benchmark


_register_search("dead letters by error", Search("dead", "dead", error="missing"))
_register_search("32 headers", Search("tracked", headers=(("name0", "missing"),)))
_register_search("small bodies", Search("small", body="é"), "Ü".encode() * 100, 8_000)
_register_search(
    "bodies of 1 MiB",
    Search("large", body="é"),
    "Ü".encode() * (DEFAULT_JOB_BYTES // 2 - 1),
    4,
)


def _measure_round(size: Size, status: Status, title: str) -> dict[str, list[tuple[int, float]]]:
    """Run each benchmark on a new queue. Return (commands, CPU seconds) for each of its entries."""
    gc.unfreeze()
    gc.collect()  # free the queue of the previous round
    status.update(f"{title}: filling the queue …")
    queue = WorstCaseQueue(size)
    measured = {}
    for name, benchmark in BENCHMARKS.items():
        gc.freeze()  # exclude objects left over from earlier measurements
        status.update(f"{title}: {name} …")
        measured[name] = list(benchmark(queue))
    return measured


def find_slowest(name: str, rounds: list[list[tuple[int, float]]]) -> SlowestEntry:
    """Return the slowest entry, where the time of each entry is its lowest in any round."""
    entries = [min(samples) for samples in zip(*rounds, strict=True)]
    return SlowestEntry(
        name,
        max(commands for commands, _ in entries),
        max(seconds for _, seconds in entries) * 1000,
        len(entries),
    )


def measure(size: Size, console: Console) -> list[SlowestEntry]:
    """Return the slowest entry of each kind in a queue of this size."""
    first, second, _ = gc.get_threshold()
    gc.set_threshold(first, second, 1 << 30)  # as on a node (`runtime/garbage_collector.py`)
    with console.status("") as status:
        rounds = [
            _measure_round(size, status, f"round {number + 1} of {_ROUNDS}")
            for number in range(_ROUNDS)
        ]
    return [
        find_slowest(name, [measured[name] for measured in rounds])
        for name in BENCHMARKS
        if rounds[0][name]
    ]


def show(results: list[SlowestEntry], console: Console) -> bool:
    """Print the results. Return whether every entry was within its limit."""
    table = Table(box=box.SIMPLE)
    for heading in ("entry", "commands", "entries", "max ms"):
        table.add_column(heading, justify="left" if heading == "entry" else "right")
    for entry in results:
        style = "red" if entry.is_slow else ""
        table.add_row(
            entry.name,
            f"{entry.commands:,}",
            f"{entry.entries:,}",
            f"[{style}]{entry.ms:.1f}" if style else f"{entry.ms:.1f}",
        )
    console.print(table)
    return not any(entry.is_slow for entry in results)


assert MAX_WATCHED_TUBES > _WATCHED_TUBES
