"""The replicated limits on memory and disk space, and the allowances beyond them and beyond the
size limits of a tube."""

from __future__ import annotations

from typing import Annotated

from msgspec import Struct

from raftd.jobs.model.tube import Tube
from raftd.schema.levels import Since
from raftd.schema.policy import NO_POLICY

#: Memory is sufficient again below this percentage of the limit. The margin prevents flapping.
SUFFICIENT_PERCENT = 90

# Divisors of the memory limit. Together, the allowances add half of the limit.
#: The allowance for the follow-ups, successors and results that running tasks need to finish.
WORK_DIVISOR = 4
#: The allowance for tubes, so that workers can start, and that for the errors of failed jobs.
DIAGNOSIS_DIVISOR = 16
#: The share of kept data while the queue leaves room, and its allowance when the queue is full.
MAX_KEPT_DIVISOR = 2
MIN_KEPT_DIVISOR = 8
#: The share of the outcomes of removed jobs.
OUTCOMES_DIVISOR = 128

#: The smallest allowance of a tube, as (jobs, bytes). Each running task may need room for one job.
MIN_TUBE_ALLOWANCE = (1_000, 16 * 2**20)


def fits_allowance(tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Return whether new jobs fit in the allowance beyond the size limits of `tube`.

    The allowance begins at the limit, unless the tube was already larger when its policy was set.
    A limit that is lowered to stop the producers of a backlog thus does not stop its workers.
    """
    policy = tube.policy or NO_POLICY
    limits, sizes = (policy.max_jobs, policy.max_bytes), (tube.jobs + jobs, tube.bytes + size_bytes)
    return all(
        not limit or size <= max(limit, base) + max(limit // WORK_DIVISOR, smallest)
        for size, limit, base, smallest in zip(
            sizes, limits, tube.base, MIN_TUBE_ALLOWANCE, strict=True
        )
    )


class Space(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The limits of the cluster. `limit_bytes` is the memory limit of `limit_node`, or 0 for none.

    The allowances for started work begin at `memory_base_bytes` and `disk_base_bytes`. The first is
    the memory limit, unless the queue was already larger when the limit was set. The second is the
    size of the queue when disk space became low. `is_exhausted` means that started work has been
    rejected, and the queue has not shrunk since. `swept_id` is the last job that a running sweep
    has visited (`key_sweep.py`).
    """

    since = 9

    limit_bytes: int = 0
    limit_node: int = 0
    memory_base_bytes: int = 0
    disk_base_bytes: int = 0
    disk_allowance_bytes: int = 0
    is_exhausted: bool = False
    swept_id: Annotated[int | None, Since(10)] = None

    @property
    def max_stored_bytes(self) -> int:
        """The value of `Usage.stored_bytes` up to which started work is admitted."""
        return self.memory_base_bytes + self.limit_bytes // WORK_DIVISOR

    @property
    def max_disk_bytes(self) -> int:
        """The value of `Usage.disk_bytes` up to which started work is admitted on low disks."""
        return self.disk_base_bytes + self.disk_allowance_bytes

    def find_kept_share(self, queue_bytes: int) -> int:
        """Return the memory that kept data may use beside a queue of `queue_bytes`."""
        limit = self.limit_bytes
        return max(limit // MIN_KEPT_DIVISOR, min(limit // MAX_KEPT_DIVISOR, limit - queue_bytes))


class Usage(Struct, gc=False):
    """The size of the queue after the last entry, plus the costs that this entry has admitted.

    `queue_bytes` is the memory without kept data. `stored_bytes` is the part of it that requests
    have added: it excludes sessions, errors, and the growth of jobs that run or fail. These
    cannot be rejected, so they must not use up the allowance for started work. `disk_bytes` is
    `stored_bytes` plus the large bodies.
    """

    queue_bytes: int = 0
    stored_bytes: int = 0
    disk_bytes: int = 0
    #: Whether this entry has rejected a producer for lack of memory.
    has_rejected: bool = False
