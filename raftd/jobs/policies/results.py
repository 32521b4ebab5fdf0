"""Results of finished jobs in tubes whose policy retains them (docs/queues.md).

Retention is limited by age (set by the policy), count and total size.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from raftd.limits import MAX_OLD_RESULT_BYTES

#: Maximum number and total size in bytes of the job results that a node stores.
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

    `attempts` is the number of failed attempts. The result can be read until log time `until_ms`.
    """

    tube: str
    attempts: int
    finished_ms: int
    until_ms: int
    result: bytes


class FinishedJobs:
    """Finished jobs in order of completion. The limits must be the same on all nodes."""

    def __init__(self, max_jobs: int = MAX_FINISHED_JOBS) -> None:
        self._max_jobs = max_jobs
        self.jobs: OrderedDict[int, FinishedJob] = OrderedDict()
        self.bytes = 0  # total size of the results

    def find(self, id: int, now_ms: int) -> FinishedJob | None:
        job = self.jobs.get(id)
        return job if job is not None and now_ms < job.until_ms else None

    def remember(self, id: int, job: FinishedJob, max_bytes: int) -> None:
        """Add a job, and evict old jobs that have expired or exceed the limits."""
        self.forget(id)  # the job may have been restored and finished again
        self.add(id, job)
        for _ in range(MAX_EVICTIONS):
            oldest, oldest_job = next(iter(self.jobs.items()))
            if (
                len(self.jobs) <= self._max_jobs
                and self.bytes <= max_bytes
                and job.finished_ms < oldest_job.until_ms
            ):
                return
            self.forget(oldest)
        for _ in range((len(job.result) - MAX_OLD_RESULT_BYTES) // _BYTES_PER_EVICTION):
            if self.bytes <= max_bytes:
                return
            self.evict(1)

    def add(self, id: int, job: FinishedJob) -> None:
        """Append a job without evicting older ones."""
        self.jobs[id] = job
        self.bytes += len(job.result)

    def evict(self, count: int) -> None:
        """Remove up to `count` of the oldest jobs."""
        for _ in range(min(count, len(self.jobs))):
            self.forget(next(iter(self.jobs)))

    def forget(self, id: int) -> None:
        job = self.jobs.pop(id, None)
        if job is not None:
            self.bytes -= len(job.result)
