"""Results of finished jobs in tubes whose policy retains them (docs/reference/job-behavior.md).

A result expires at the time that the policy sets, unless it is evicted earlier
(`capacity/kept_data_eviction.py`). The results of a parent's children are a set
(`containers/result_sets.py`) until the parent is removed.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import NamedTuple

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.kept_data import Kept
from raftd.jobs.containers.result_sets import ResultSets
from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.limits import MAX_OLD_RESULT_BYTES

#: Below feature level 9: the maximum number and total size in bytes of the results.
MAX_FINISHED_JOBS = 100_000
MAX_FINISHED_BYTES = 128 << 20
#: The total size below feature level 8.
MAX_OLD_FINISHED_BYTES = 16 << 20

#: Maximum number of results evicted per insertion, to bound the work per entry.
MAX_EVICTIONS = 16
#: While the total size is too high, a large result evicts one more result per this number of
#: bytes above `MAX_OLD_RESULT_BYTES`.
_BYTES_PER_EVICTION = MAX_OLD_RESULT_BYTES // MAX_EVICTIONS


class FinishedJob(NamedTuple):
    """A finished job.

    `attempts` is the number of failed attempts. The result can be read until log time `until_ms`,
    and for as long as it is pinned for its `parent`. `owner` is the user who finished the job.
    """

    tube: str
    attempts: int
    finished_ms: int
    until_ms: int
    result: bytes
    owner: str = ""
    parent: int = 0


#: The number of fields of `FinishedJob` below feature level 9.
OLD_FIELDS = 5


class FinishedJobs:
    """Finished jobs in order of completion."""

    def __init__(self, kept: Kept, sets: ResultSets) -> None:
        self._kept = kept
        self._sets = sets
        self.jobs: OrderedDict[int, FinishedJob] = OrderedDict()
        self.bytes = 0  # total size of the results
        #: (until_ms, id) of the results that are not pinned.
        self.expiring: SortedPages[tuple[int, int]] = SortedPages()
        #: The memory of the pinned results.
        self.pinned_bytes = 0
        #: The removed parents that still have pinned results.
        self.releasing: deque[int] = deque()

    def find(self, id: int, now_ms: int) -> FinishedJob | None:
        job = self.jobs.get(id)
        return job if job is not None and (job.parent or now_ms < job.until_ms) else None

    def add(self, id: int, job: FinishedJob, set_owner: str = "") -> None:
        """Append a job. `set_owner` applies if its result is the first of a set."""
        self.forget(id)  # the job may have been restored and finished again
        self.jobs[id] = job
        self.bytes += len(job.result)
        if job.parent:
            size_bytes = sizes.PINNED_RESULT + len(job.result)
            pinned = self._sets.get_or_create(("", job.parent), set_owner)
            self._sets.add(pinned, id, size_bytes)
            pinned.finished_ms = job.finished_ms
            self.pinned_bytes += size_bytes
        else:
            self.expiring.add((job.until_ms, id))
            size_bytes = sizes.RESULT + len(job.result)
            self._kept.add(
                self._kept.results, job.owner, "result", (job.finished_ms, id), size_bytes
            )

    def forget(self, id: int) -> None:
        job = self.jobs.pop(id, None)
        if job is None:
            return
        self.bytes -= len(job.result)
        if job.parent:
            size_bytes = sizes.PINNED_RESULT + len(job.result)
            pinned = self._sets.by_key["", job.parent]
            self._sets.remove(pinned, id, size_bytes)
            pinned.finished_ms = None
            self.pinned_bytes -= size_bytes
        else:
            self.expiring.remove((job.until_ms, id))
            size_bytes = sizes.RESULT + len(job.result)
            self._kept.remove(
                self._kept.results, job.owner, "result", (job.finished_ms, id), size_bytes
            )

    def remove_expired(self, now_ms: int) -> bool:
        """Remove the result that expired first. Return whether one has expired."""
        first = self.expiring.min()
        if first is None or now_ms < first[0]:
            return False
        self.forget(first[1])
        return True

    def parent_removed(self, id: int) -> None:
        if ("", id) in self._sets.by_key:
            self.releasing.append(id)

    def release_next(self) -> None:
        """Turn one pinned result of a removed parent into an ordinary result."""
        pinned = self._sets.by_key.get(("", self.releasing[0]))
        if pinned is None:
            self.releasing.popleft()
        else:
            id = pinned.ids.at(0)
            self.add(id, self.jobs[id]._replace(parent=0))

    # -- below feature level 9 ----------------------------------------------------------------

    def trim(self, added: FinishedJob, max_bytes: int) -> None:
        """Evict old jobs that have expired or exceed the limits, after a job was `added`."""
        for _ in range(MAX_EVICTIONS):
            oldest, oldest_job = next(iter(self.jobs.items()))
            if (
                len(self.jobs) <= MAX_FINISHED_JOBS
                and self.bytes <= max_bytes
                and added.finished_ms < oldest_job.until_ms
            ):
                return
            self.forget(oldest)
        for _ in range((len(added.result) - MAX_OLD_RESULT_BYTES) // _BYTES_PER_EVICTION):
            if self.bytes <= max_bytes:
                return
            self.evict(1)

    def evict(self, count: int) -> None:
        """Remove up to `count` of the oldest jobs."""
        for _ in range(min(count, len(self.jobs))):
            self.forget(next(iter(self.jobs)))
