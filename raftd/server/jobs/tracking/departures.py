"""The ways in which a job can leave the queue, and the outcomes of the most recent departures.

`placement.remove` requires a `Departure`, counts it, and records its outcome (I61). A job that dies
or is buried does not leave the queue (docs/reference/rules.md: Departures).

A client that waits for a job learns its outcome from `Endings`, even if the job ended before the
request arrived, or while the client moved to another node.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import lru_cache
from typing import Literal, get_args

from raftd.protocol.schema.replies import JobOutcome
from raftd.server.jobs.model.job_events import JobEventKind

#: Why the result of a done job is missing.
ResultLoss = Literal[
    "not-retained",
    "result-expired",
    "result-evicted",
    "result-erased",
    "too-large",
    "unconvertible",
]
#: The ending of a done job: "empty" if it had no result, and otherwise the cause that applies once
#: its result cannot be found. Below feature level 13, it is "retained" if a result was stored, and
#: otherwise "done".
DoneEnding = Literal["done", "retained", "empty", ResultLoss]
#: The outcome of a job, a `DoneEnding`, or "evicted" for a result record that was removed early
#: (`capacity/framework_results.py`).
Ending = Literal[JobOutcome, DoneEnding, "evicted"]
DONE_ENDINGS = frozenset(get_args(DoneEnding))

#: Number of endings that are kept under any memory limit. They use up to 4 MB.
MIN_ENDINGS = 1 << 15
#: Number of endings that are evicted together, so that their owner is selected rarely.
_EVICTED_TOGETHER = 256
#: The endings are spread over several dicts, because growing a large dict stalls the node.
_SHARDS = 16


class Departure(StrEnum):
    """A way to leave the queue: its name in snapshots and metrics, its outcome, and its event.

    The outcome is None if another job takes the id, so that a wait continues with that job.
    """

    outcome: JobOutcome | None
    event: JobEventKind

    COMPLETED = "completed", "done", JobEventKind.DELETED
    DELETED = "deleted", "removed", JobEventKind.DELETED
    CANCELLED = "cancelled", "cancelled", JobEventKind.CANCELLED
    EXPIRED = "expired", "expired", JobEventKind.EXPIRED
    TUBE_EXPIRED = "tube-expired", "expired", JobEventKind.EXPIRED
    PARENT_EXPIRED = "parent-expired", "expired", JobEventKind.EXPIRED
    DEAD_EXPIRED = "dead-expired", "dead", JobEventKind.EXPIRED
    DROPPED = "dropped", "removed", JobEventKind.DROPPED
    REPLACED = "replaced", None, JobEventKind.REPLACED
    SUPERSEDED = "superseded", "removed", JobEventKind.SUPERSEDED
    DAMAGED = "damaged", "removed", JobEventKind.DROPPED
    VALUE_EXPIRED = "value-expired", "expired", JobEventKind.EXPIRED
    VALUE_EVICTED = "value-evicted", "removed", JobEventKind.DROPPED
    VALUE_OVERWRITTEN = "value-overwritten", "removed", JobEventKind.REPLACED

    def __new__(cls, name: str, outcome: JobOutcome | None, event: JobEventKind) -> Departure:
        member = str.__new__(cls, name)
        member._value_, member.outcome, member.event = name, outcome, event
        return member


@lru_cache(1_024)
def _share(tube: str, ending: Ending) -> tuple[str, Ending]:
    """Return a recently used, equal tuple. Most endings thereby need no object of their own."""
    return tube, ending


class Endings:
    """The latest endings. The owner who has the most loses the oldest."""

    def __init__(self) -> None:
        self.shards: list[dict[int, tuple[str, Ending]]] = [{} for _ in range(_SHARDS)]
        #: The ids by owner (`Access.identity`, or ""), oldest first.
        self._ids: defaultdict[str, deque[int]] = defaultdict(deque)
        self.count = 0
        #: The endings from below feature level 9, until the first eviction.
        self.inherited: dict[int, tuple[str, Ending]] = {}
        self.resize(0)

    def resize(self, count: int) -> None:
        """Keep `count` endings from now on, or `MIN_ENDINGS` if that is more."""
        self._max_count = max(count, MIN_ENDINGS) + _EVICTED_TOGETHER

    def add(
        self, ids: Iterable[int], tube: str, ending: Ending, owner: str = "", evicts: bool = True
    ) -> None:
        """Add the ending of jobs. If a restored job ends again, its ending keeps its place.

        With `evicts`, old endings are evicted whenever there are too many.
        """
        shared = _share(tube, ending)
        for id in ids:
            shard = self.shards[id % _SHARDS]
            if id not in shard:
                self.count += 1
                self._ids[owner].append(id)
            shard[id] = shared
            if self.count >= self._max_count and evicts:
                self._evict()

    def result_lost(self, id: int, loss: ResultLoss) -> None:
        shard = self.shards[id % _SHARDS]
        if (found := shard.get(id)) is not None and found[1] == "result-expired":
            shard[id] = _share(found[0], loss)

    def load(self, id: int, tube: str, ending: Ending, owner: str) -> None:
        """Add an ending from a snapshot."""
        self.add((id,), tube, ending, owner, evicts=False)

    def set_aside(self) -> None:
        """Move all endings to `inherited`, when the cluster reaches feature level 9.

        Older versions evict other endings, so nodes can differ in these, and no transition may
        depend on them.
        """
        self.inherited = {id: (tube, ending) for id, tube, ending, _ in self}
        self.shards, self.count = [{} for _ in range(_SHARDS)], 0
        self._ids.clear()

    def _evict(self) -> None:
        self.inherited.clear()
        _, owner = max((len(ids), owner) for owner, ids in self._ids.items())
        ids, shards = self._ids[owner], self.shards
        count = min(_EVICTED_TOGETHER, len(ids))
        for _ in range(count):
            id = ids.popleft()
            del shards[id % _SHARDS][id]
        self.count -= count
        if not ids:
            del self._ids[owner]

    def find(self, id: int) -> tuple[str, Ending] | None:
        """Return the tube and ending of a job, or None if it has not ended recently."""
        return self.find_replicated(id) or self.inherited.get(id)

    def find_replicated(self, id: int) -> tuple[str, Ending] | None:
        """Like `find`, but all nodes give the same answer."""
        return self.shards[id % _SHARDS].get(id)

    def __iter__(self) -> Iterator[tuple[int, str, Ending, str]]:
        """Yield the arguments of `load` that recreate the table."""
        for owner, ids in sorted(self._ids.items()):
            for id in ids:
                yield id, *self.shards[id % _SHARDS][id], owner
