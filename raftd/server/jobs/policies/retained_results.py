"""Results of finished jobs (docs/reference/job-behavior.md).

A result expires at the time that the policy sets, unless it is evicted earlier
(`capacity/eviction.py`). The results of a parent's children are a result set
(`containers/result_sets.py`) until the parent is removed.

If the policy sets no time, a result is a *default result*. Its handler may have returned it by
accident, so it must cost others nothing: it is in no result set, counts toward no limit or quota,
and has only the space that all other data leaves unused. It does not expire before its parent is
removed, but can be evicted.

The result of a job with a lasting key counts toward the memory limit, and is never evicted.
"""

from collections import OrderedDict, deque
from typing import Annotated, NamedTuple

from msgspec import Struct

from raftd.protocol.schema.levels import Since
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.containers.id_table import IdTable
from raftd.server.jobs.containers.result_sets import ResultSets
from raftd.server.jobs.containers.sorted_pages import SortedPages

#: The time for which a default result is kept.
DEFAULT_RETAIN_MS = 3_600_000


class FinishedJob(NamedTuple):
    """A finished job.

    `attempts` is the number of failed attempts. The result can be read until log time `until_ms`,
    and for as long as it is kept for its `parent`. `owner` is the user who finished the job.
    """

    tube: str
    attempts: int
    finished_ms: int
    until_ms: int
    result: bytes
    owner: str = ""
    parent: int = 0
    is_default: Annotated[bool, Since(13)] = False


#: The number of values, the last value and its traits, for each step of a job.
KeptSteps = dict[str, tuple[int, bytes, bytes]]


class ResultExtras(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What only some results have: kept steps, the exemption from eviction, and a lineage."""

    since = 13

    steps: KeptSteps | None
    is_lasting: bool = False
    lineage: bytes = b""

    def measure(self) -> int:
        size_bytes = sizes.of_lineage(self.lineage)
        if self.steps is None:
            return size_bytes + sizes.RESULT_LINEAGE
        size_bytes += sizes.RESULT_EXTRAS
        return size_bytes + sum(
            sizes.KEPT_STEP + sizes.text_bytes(name) + len(body) + len(traits)
            for name, (_, body, traits) in self.steps.items()
        )


class FinishedJobs:
    """Finished jobs in order of completion."""

    def __init__(self, kept: Kept, result_sets: ResultSets) -> None:
        self._kept = kept
        self._result_sets = result_sets
        self.jobs: OrderedDict[int, FinishedJob] = OrderedDict()
        self.bytes = 0  # total size of the results
        self.extras: IdTable[ResultExtras] = IdTable()
        #: The memory of the results that are never evicted.
        self.lasting_bytes = 0
        #: (until_ms, id) of the results that are not kept for a parent.
        self.expiring: SortedPages[tuple[int, int]] = SortedPages()
        #: (parent, id) of the default results that are kept for a parent.
        self.unpinned: SortedPages[tuple[int, int]] = SortedPages()
        #: The memory of the pinned results.
        self.pinned_bytes = 0
        #: The removed parents that still have results.
        self.releasing: deque[int] = deque()

    def find(self, id: int, now_ms: int) -> FinishedJob | None:
        job = self.jobs.get(id)
        return job if job is not None and (job.parent or now_ms < job.until_ms) else None

    def add(
        self, id: int, job: FinishedJob, set_owner: str = "", extras: ResultExtras | None = None
    ) -> None:
        """Append a job. `set_owner` applies if its result is the first of a result set."""
        if id in self.jobs:  # the job was restored, and has finished again
            self.forget(id)
        self.jobs[id] = job
        self.bytes += len(job.result)
        size_bytes = len(job.result)
        if extras is not None:
            self.extras.add(id, extras)
            size_bytes += extras.measure()
        if job.parent and not job.is_default:
            size_bytes += sizes.PINNED_RESULT
            pinned = self._result_sets.get_or_create(("", job.parent), set_owner)
            self._result_sets.add(pinned, id, size_bytes)
            pinned.finished_ms = job.finished_ms
            self.pinned_bytes += size_bytes
            return
        size_bytes += sizes.RESULT
        (self.unpinned if job.parent else self.expiring).add((job.parent or job.until_ms, id))
        if extras is not None and extras.is_lasting:
            self.lasting_bytes += size_bytes
        else:
            pool = self._kept.default_results if job.is_default else self._kept.results
            self._kept.add(pool, job.owner, "result", (job.finished_ms, id), size_bytes)

    def forget(self, id: int) -> None:
        job = self.jobs.pop(id, None)
        if job is None:
            return
        self.bytes -= len(job.result)
        size_bytes = len(job.result)
        if (extras := self.extras.get(id)) is not None:
            del self.extras[id]
            size_bytes += extras.measure()
        if job.parent and not job.is_default:
            size_bytes += sizes.PINNED_RESULT
            pinned = self._result_sets.by_key["", job.parent]
            self._result_sets.remove(pinned, id, size_bytes)
            pinned.finished_ms = None
            self.pinned_bytes -= size_bytes
            return
        size_bytes += sizes.RESULT
        (self.unpinned if job.parent else self.expiring).remove((job.parent or job.until_ms, id))
        if extras is not None and extras.is_lasting:
            self.lasting_bytes -= size_bytes
        else:
            pool = self._kept.default_results if job.is_default else self._kept.results
            self._kept.remove(pool, job.owner, "result", (job.finished_ms, id), size_bytes)

    def remove_expired(self, now_ms: int) -> bool:
        """Remove the result that expired first. Return whether one has expired."""
        first = self.expiring.min()
        if first is None or now_ms < first[0]:
            return False
        self.forget(first[1])
        return True

    def parent_removed(self, id: int) -> None:
        if self._find_child(id) is not None:
            self.releasing.append(id)

    def release_next(self) -> None:
        """Turn one result that was kept for a removed parent into an ordinary result."""
        if (id := self._find_child(self.releasing[0])) is None:
            self.releasing.popleft()
        else:
            self.add(id, self.jobs[id]._replace(parent=0), extras=self.extras.get(id))

    def _find_child(self, parent: int) -> int | None:
        """Return the id of a job whose result is kept for `parent`."""
        if (pinned := self._result_sets.by_key.get(("", parent))) is not None:
            return pinned.ids.at(0)
        first = next(self.unpinned.from_item((parent, 0)), None)
        return first[1] if first is not None and first[0] == parent else None
