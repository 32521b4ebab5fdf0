"""The changes of each tube since the last sample: its counts, and the jobs that have ended.

They are stored separately from the tubes, because a tube is removed whenever it is empty and
unused. Their totals since startup serve the metrics.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import nlargest
from operator import attrgetter
from typing import Literal

from msgspec import Struct

#: The maximum number of tubes in a metric. Each tube adds several lines to every scrape.
MAX_METRIC_TUBES = 100
#: A tube without job events for this many milliseconds can be replaced in the metrics by an active
#: tube.
IDLE_TUBE_MS = 600_000
#: Number of tubes that are compared before yielding (about 1 ms).
_COMPARED_PER_SLICE = 2_000
#: The number of done jobs, and of other ended jobs, that are listed for each tube.
MAX_ENDED_JOBS = 50
#: The number of bytes at the start of a body in which the frameworks name the task.
HEAD_BYTES = 256
_TASK = re.compile(rb'"(?:task|actor_name|task_name|task_path)": ?"([^"\\]+)"')

#: `failed` and `retried`: a framework has deleted the job of a task that raised an exception.
Outcome = Literal["done", "failed", "retried", "dead", "buried", "cancelled", "expired", "removed"]


#: The id, log time, duration and attempts of a done job, and its task's name or the start of its
#: body. It is cheaper to create than an `EndedJob`, and most are discarded before they are read.
DoneJob = tuple[int, int, int | None, int, str | bytes]


class EndedJob(Struct, array_like=True, gc=False):
    """A job that ended at log time `at_ms`. `run_ms` is the duration of its last attempt."""

    id: int
    outcome: Outcome
    at_ms: int
    run_ms: int | None
    attempts: int
    task: str = ""
    error: str = ""
    #: By this, an erasure finds the error.
    lineage: bytes = b""


def to_ended(jobs: list[DoneJob]) -> list[EndedJob]:
    return [
        EndedJob(
            id, "done", at_ms, run_ms, attempts, task if isinstance(task, str) else find_task(task)
        )
        for id, at_ms, run_ms, attempts, task in jobs
    ]


def find_task(head: bytes) -> str:
    """Return the name of the task of Celery, Dramatiq, Taskiq or Django in a body, or ""."""
    match = _TASK.search(head) if head.startswith(b'{"') else None
    return match[1].decode(errors="replace") if match else ""


@dataclass(slots=True)  # its fields are faster to update than those of a Struct
class TubeChanges:
    """The events of a tube since the last sample.

    `added` and `removed` include jobs that moved between tubes; `put` and `gone` do not. `waits`
    and `runs` have a bucket number for each duration. `done` and `ended` are the last jobs that
    have ended with and without success.
    """

    put: int = 0
    gone: int = 0
    moved_in: int = 0
    moved_out: int = 0
    taken: int = 0
    timed_out: int = 0
    completed: int = 0
    failed: int = 0
    died: int = 0
    waits: bytearray = field(default_factory=bytearray)
    runs: bytearray = field(default_factory=bytearray)
    done: list[DoneJob] = field(default_factory=list)
    ended: list[EndedJob] = field(default_factory=list)

    @property
    def added(self) -> int:
        return self.put + self.moved_in

    @property
    def removed(self) -> int:
        return self.gone + self.moved_out

    @property
    def finished_ms(self) -> int:
        """The log time at which the last job was completed, or 0."""
        return self.done[-1][1] if self.done else 0


def sum_changes(changes: Iterable[TubeChanges], name: str) -> int:
    return sum(map(attrgetter(name), changes))


def find_largest_tubes(
    names: list[str], measure: Callable[[str], int | None]
) -> Generator[None, None, list[str]]:
    """Return up to `MAX_METRIC_TUBES` names, largest first. Compute them incrementally.

    `measure` returns the size of a tube, or None to omit it.
    """
    sizes: dict[str, int] = {}
    for start in range(0, len(names), _COMPARED_PER_SLICE):
        if start:
            yield
        for name in names[start : start + _COMPARED_PER_SLICE]:
            if (size := measure(name)) is not None:
                sizes[name] = size
        largest = nlargest(MAX_METRIC_TUBES, sizes, key=sizes.__getitem__)
        sizes = {name: sizes[name] for name in largest}
    return list(sizes)


@dataclass(slots=True)
class OutcomeCounts:
    put: int = 0
    completed: int = 0
    failed: int = 0
    updated_ms: int = 0

    def plus(self, changes: Iterable[TubeChanges], now_ms: int = 0) -> OutcomeCounts:
        put, completed, failed = self.put, self.completed, self.failed
        for new in changes:
            put += new.put
            completed += new.completed
            failed += new.failed
        return OutcomeCounts(put, completed, failed, now_ms)


class Outcomes:
    """Job counts since startup, in total and for up to `MAX_METRIC_TUBES` tubes."""

    def __init__(self) -> None:
        #: The changes since the last `update`, by tube. `JobObserver` records them.
        self.pending: defaultdict[str, TubeChanges] = defaultdict(TubeChanges)
        self.total = OutcomeCounts()
        self.tubes: dict[str, OutcomeCounts] = {}

    def update(self, now_ms: int) -> dict[str, TubeChanges]:
        """Add the pending changes to the counts, and return them. Call this for each sample."""
        self.total, self.tubes = self.read_total(), self.read_tubes(now_ms)
        changes, self.pending = self.pending, defaultdict(TubeChanges)
        return changes

    def read_total(self) -> OutcomeCounts:
        """Return the total counts, including the pending changes."""
        return self.total.plus(self.pending.values())

    def read_tubes(self, now_ms: int) -> dict[str, OutcomeCounts]:
        """Return the counts by tube, including the pending changes."""
        return {
            name: counts.plus([self.pending[name]], now_ms) if name in self.pending else counts
            for name, counts in self.tubes.items()
        }

    def select_tubes(self, now_ms: int) -> Iterator[None]:
        """Use any spare capacity for the busiest untracked tubes, incrementally.

        Do this before `update` and `read_tubes`. Active tubes are never replaced, because a rate
        needs an uninterrupted series.
        """
        if len(self.tubes) == MAX_METRIC_TUBES and not self._find_idle(now_ms):
            return
        busiest = yield from find_largest_tubes(list(self.pending), self._count_untracked_events)
        tubes, idle = self.tubes, self._find_idle(now_ms)
        new = [name for name in busiest if name not in tubes]  # selections can overlap
        for name in new[: MAX_METRIC_TUBES - len(tubes) + len(idle)]:
            if len(tubes) == MAX_METRIC_TUBES:
                del tubes[idle.pop()]
            tubes[name] = OutcomeCounts(updated_ms=now_ms)

    def _count_untracked_events(self, name: str) -> int | None:
        if name in self.tubes or (new := self.pending.get(name)) is None:
            return None
        return (new.put + new.taken + new.completed + new.failed) or None

    def _find_idle(self, now_ms: int) -> list[str]:
        return [
            name
            for name, counts in self.tubes.items()
            if name not in self.pending and now_ms - counts.updated_ms >= IDLE_TUBE_MS
        ]
