"""The cluster's limits on memory and disk space, and the sizes of their allowances.

An allowance is extra room beyond a limit. Producers cannot use it, so running tasks can still put
the jobs that they need in order to finish. The size limits of a tube have an allowance too.
"""

from collections.abc import Mapping
from typing import Annotated

from msgspec import Struct

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.model.tube import Tube

#: Memory is sufficient again below this percentage of the limit. The margin prevents flapping.
SUFFICIENT_PERCENT = 90

# Shares of the memory limit, in sixteenths. `__init__.py` has a diagram.
#: The allowance for the jobs that running tasks put in order to finish.
WORK_SHARE = 3
#: The allowance for new tubes, and the minimum budget of each kind of kept data.
MIN_SHARE = 1
#: Jobs, idempotency keys and result sets can together exceed the limit by this much: the allowance
#: for running tasks, plus the minimum budgets of keys and result sets.
RESULT_SET_ALLOWANCE_SHARE = WORK_SHARE + 2 * MIN_SHARE
#: Beyond the limit, jobs begin their steps only while all journals are smaller than this.
JOURNAL_SHARE = 1
#: At most this much of the result sets counts toward the limit, so that they leave producers room.
COUNTED_RESULT_SETS_SHARE = 12

#: The outcomes of removed jobs can use 1/128 of the limit.
OUTCOMES_DIVISOR = 128
#: On disk, each kind of kept data is guaranteed 1/4 of the allowance for running tasks.
DISK_MINIMUM_DIVISOR = 4
#: Running tasks can exceed a tube's size limits by 1/4.
_TUBE_DIVISOR = 4

#: The smallest allowance of a tube, as (jobs, bytes). Each running task may need room for one job.
MIN_TUBE_ALLOWANCE = (1_000, 16 * 2**20)


def share_of(limit_bytes: int, sixteenths: int) -> int:
    return limit_bytes * sixteenths // 16


def is_near_limit(used_bytes: int, limit_bytes: int, was_low: bool) -> bool:
    """Return whether `used_bytes` has reached `limit_bytes`, or 90% of it if memory `was_low`.

    Memory thus becomes low at the limit, and stays low until its use falls below 90%. A
    `limit_bytes` of 0 means no limit: return False.
    """
    return 0 < limit_bytes * (SUFFICIENT_PERCENT if was_low else 100) <= used_bytes * 100


def fit_in_tubes(tubes: Mapping[str, Tube], growth: Mapping[str, tuple[int, int]]) -> bool:
    """Return whether a running task may add `growth`, the new (jobs, bytes) by tube name.

    Running tasks may exceed each tube's limits on jobs and bytes by a margin (`fits_allowance`).
    Return True if every tube stays within that. A tube that is not in `tubes` has no limits.
    """
    return all(name not in tubes or fits_allowance(tubes[name], *growth[name]) for name in growth)


def fits_allowance(tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Return whether a running task may add `jobs` jobs of `size_bytes` in total to `tube`.

    Running tasks may exceed the policy's `max_jobs` and `max_bytes` by an allowance: a quarter of
    the limit, but at least 1,000 jobs or 16 MiB. Both limits must hold, and 0 means no limit.

    If the tube already exceeded a limit when its policy was set, the allowance is added to its size
    at that time instead. Lowering a limit thus stops producers, but not workers.
    """
    policy = tube.policy or NO_POLICY
    limits, sizes = (policy.max_jobs, policy.max_bytes), (tube.jobs + jobs, tube.bytes + size_bytes)
    return all(
        not limit or size <= max(limit, base) + max(limit // _TUBE_DIVISOR, smallest)
        for size, limit, base, smallest in zip(
            sizes, limits, tube.base, MIN_TUBE_ALLOWANCE, strict=True
        )
    )


class Space(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The cluster's replicated limits on memory and disk space, and the extra room beyond them.

    `limit_bytes` is the memory limit, or 0 for none. It comes from the node `limit_node`.

    When producers are rejected, running tasks can still put jobs into some extra room. In memory,
    it begins at `memory_base_bytes`: the limit, or the size of the queue if that was larger when
    the limit was set. On disk, it is `disk_allowance_bytes`, and begins at `disk_base_bytes`, the
    size of the queue when disk space became low. `is_exhausted` is set when even a running task is
    rejected, and cleared once at most half of the extra room is in use.

    `disk_limit_bytes` is the disk space that results, errors and idempotency keys share with jobs,
    and `disk_minimum_bytes` is guaranteed to each kind. Both are 0 until the leader sets them.
    `set_base_bytes` is the size of the results that parent jobs and chords were collecting when
    disk space became low. The results of a parent or chord count as abandoned if the newest is
    older than the log time `idle_before_ms` (`abandoned_sets.py`).

    `swept_id` is the last job that the conversion after an upgrade has visited, or None if no
    conversion is running (`levels/upgrade_sweep.py`).
    """

    since = 9

    limit_bytes: int = 0
    limit_node: int = 0
    memory_base_bytes: int = 0
    disk_base_bytes: int = 0
    disk_allowance_bytes: int = 0
    is_exhausted: bool = False
    swept_id: Annotated[int | None, Since(10)] = None
    disk_limit_bytes: Annotated[int, Since(10)] = 0
    disk_minimum_bytes: Annotated[int, Since(10)] = 0
    set_base_bytes: Annotated[int, Since(10)] = 0
    idle_before_ms: Annotated[int, Since(11)] = 0

    @property
    def max_stored_bytes(self) -> int:
        """The queue's memory use at which even the puts of running tasks are rejected.

        It is the memory limit, or the queue's size if that was larger when the limit was set, plus
        3/16 of the limit. It is compared with `Usage.stored_bytes`, the memory that requests have
        added. Tasks in later stages of a pipeline can exceed it slightly (`depths.py`).
        """
        return self.memory_base_bytes + share_of(self.limit_bytes, WORK_SHARE)

    @property
    def max_disk_bytes(self) -> int:
        """The queue's disk use at which even the puts of running tasks are rejected.

        It applies only while disk space is low, and is the queue's size when that began, plus the
        extra room for running tasks. Tasks in later stages of a pipeline can exceed it slightly
        (`depths.py`).
        """
        return self.disk_base_bytes + self.disk_allowance_bytes


class Usage(Struct, gc=False):
    """The size of the queue after the last log entry, plus the requests accepted in this entry.

    `job_bytes` is the memory without kept data (results, errors and idempotency keys).
    `queue_bytes` adds the results that parents and chords still need, for up to 12/16 of the limit.
    Those of a dead or buried parent do not count, and those that have been idle for an hour count
    only in proportion to the backlog. Producers are rejected when `queue_bytes` reaches the limit.

    `stored_bytes` is the part of `job_bytes` that requests have added, and decides whether running
    tasks can put jobs. It omits sessions, and the memory that jobs gain when they run or fail: that
    growth cannot be rejected, so it must not use up the room of running tasks. `disk_bytes` is
    `stored_bytes` plus the large bodies, which are only on disk.
    """

    queue_bytes: int = 0
    stored_bytes: int = 0
    disk_bytes: int = 0
    job_bytes: int = 0
    #: Whether this entry has rejected a producer for lack of memory.
    has_rejected: bool = False
