"""How much memory and disk space each kind of kept data may use before it is evicted.

Jobs and protected idempotency keys receive space first, because neither can be evicted. Then come
the other idempotency keys, result sets (the results that a parent or chord needs), errors, and
other results.

The *budget* of each of these kinds is the space that the earlier ones leave free, between a minimum
and a maximum (docs/reference/limits.md: Kept data). The minimum applies even in a full queue, so
that running jobs can store their results. Keys and other results can borrow memory that no other
data needs, each up to half of the limit. The history of tubes receives the part of the results'
budget that they leave unused, so it displaces nothing. It has a minimum in memory, or a busy tube's
results would leave no record at all. Default results (`policies/retained_results.py`) come last:
they receive what history leaves of that part. History is meant to fill it, so they can also use
free space up to the minimum.

Evicting a result set fails its parent or chord. Result sets may therefore exceed the memory limit,
and they count toward it, so that producers are rejected before one in use is evicted. On disk, jobs
reduce their budget only while space is low, because no producer is rejected before that.
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from raftd.server.jobs.capacity.allowances import (
    DISK_MINIMUM_DIVISOR,
    MIN_SHARE,
    RESULT_SET_ALLOWANCE_SHARE,
    share_of,
)
from raftd.server.jobs.capacity.kept_data import Holding, Pool
from raftd.server.jobs.containers.result_sets import ResultSet
from raftd.server.jobs.state import Queue

Resource = Literal["memory", "disk"]

#: The maximum budgets of keys, errors and results, in sixteenths of the limit.
_MAX_KEYS, _MAX_ERRORS, _MAX_RESULTS = 4, 4, 8


class Excess(NamedTuple):
    """A kind of evictable data, such as results, that uses more space than it may.

    `pool` is that data, and `budget_bytes` is how much of `resource` it may use.
    """

    pool: Pool
    resource: Resource
    budget_bytes: int


def weigh(data: Pool | Holding | ResultSet, resource: Resource) -> int:
    """Return the bytes of `resource` that the results, errors or idempotency keys in `data` use.

    "memory" omits the large bodies, which are only on disk. It includes the fixed size of the tubes
    that hold the data, unless `data` is a `ResultSet`. "disk" is the same number plus the large
    bodies.
    """
    size_bytes = data.size_bytes + (0 if isinstance(data, ResultSet) else data.tube_bytes)
    return size_bytes if resource == "memory" else size_bytes + data.large_bytes


def find_excess(queue: Queue) -> Excess | None:
    """Return the first kind of evictable data that uses more space than it may, or None.

    The order is idempotency keys, the results that parents and chords need, errors, other
    results, history, and default results. All are checked for memory first, and then for disk
    space. A resource is not checked until the leader has set its limit.
    """
    kept, space, usage = queue.kept, queue.space, queue.usage
    kept_bytes = kept.size_bytes + kept.tube_bytes
    # The usual case is quick: below a quarter of the limit, no pool can exceed its budget.
    if 0 < space.limit_bytes < 4 * (usage.job_bytes + kept_bytes) and (
        excess := next(_list_excesses(queue, "memory"), None)
    ):
        return excess
    disk_bytes = usage.disk_bytes + kept_bytes + kept.large_bytes
    if space.disk_limit_bytes and (
        queue.is_disk_space_low or space.disk_limit_bytes < 4 * disk_bytes
    ):
        return next(_list_excesses(queue, "disk"), None)
    return None


def _list_excesses(queue: Queue, resource: Resource) -> Iterator[Excess]:
    kept, space, usage = queue.kept, queue.space, queue.usage
    if resource == "memory":
        limit_bytes, job_bytes = space.limit_bytes, usage.job_bytes
        min_bytes = share_of(limit_bytes, MIN_SHARE)
    else:
        limit_bytes, job_bytes = space.disk_limit_bytes, usage.disk_bytes
        min_bytes = space.disk_minimum_bytes
    room_bytes = limit_bytes - job_bytes - kept.protected_keys.size_bytes
    unused_bytes = 0
    for pool, max_share in zip(kept.pools, (_MAX_KEYS, 0, _MAX_ERRORS, _MAX_RESULTS), strict=False):
        if pool is kept.result_sets:
            budget_bytes = _find_room_for_sets(queue, resource)
        else:
            budget_bytes = min(room_bytes, share_of(limit_bytes, max_share))
        budget_bytes, used_bytes = max(budget_bytes, min_bytes), weigh(pool, resource)
        unused_bytes = max(0, budget_bytes - used_bytes)  # finally that of the results
        if used_bytes > budget_bytes and resource == "memory":
            budget_bytes = max(budget_bytes, _find_unused_memory(queue, pool))
        # During an upgrade, a result set can still lack some of its members.
        if used_bytes > budget_bytes and not (pool is kept.result_sets and queue.is_converting):
            yield Excess(pool, resource, budget_bytes)
        room_bytes -= used_bytes
    own_bytes, used_bytes = min_bytes if resource == "memory" else 0, weigh(kept.history, resource)
    if used_bytes > (budget_bytes := max(unused_bytes, own_bytes)):
        yield Excess(kept.history, resource, budget_bytes)
    free_bytes = min(min_bytes, room_bytes - used_bytes)
    budget_bytes = max(0, unused_bytes - max(0, used_bytes - own_bytes), free_bytes)
    if weigh(kept.default_results, resource) > budget_bytes:
        yield Excess(kept.default_results, resource, budget_bytes)


def _find_unused_memory(queue: Queue, pool: Pool) -> int:
    """Return the total bytes of memory that the data in `pool` may use by borrowing free memory.

    The number includes what `pool` already uses. It is the memory limit minus jobs and all other
    data, but at most half of the limit, and can be negative. Even in a full queue, keys and results
    can share 2/16 of the limit, unless the results for parents and chords need that room.

    Only idempotency keys, and results that no parent or chord needs, can borrow. For other data,
    and below feature level 11, return 0.
    """
    kept, limit_bytes = queue.kept, queue.space.limit_bytes
    if not queue.rules.borrows_memory or pool is kept.result_sets or pool is kept.errors:
        return 0
    set_bytes, error_bytes = weigh(kept.result_sets, "memory"), weigh(kept.errors, "memory")
    free_bytes = limit_bytes - queue.usage.job_bytes - set_bytes - error_bytes
    free_bytes -= kept.protected_keys.size_bytes
    # In a full queue, keys and results share their minimums, unless result sets need that room.
    allowance_bytes = _find_room_for_sets(queue, "memory") + kept.keys.size_bytes - set_bytes
    shared_bytes = max(free_bytes, min(allowance_bytes, share_of(limit_bytes, 2 * MIN_SHARE)))
    other = kept.results if pool is kept.keys else kept.keys
    return min(shared_bytes - weigh(other, "memory"), share_of(limit_bytes, _MAX_RESULTS))


def _find_room_for_sets(queue: Queue, resource: Resource) -> int:
    """Return the total bytes of `resource` that the results for all parents and chords may use.

    In memory, this is 21/16 of the limit, minus the jobs and the idempotency keys. Sessions, and
    the memory that jobs gain when they run or fail, are not subtracted. If the queue exceeded the
    limit when that was set, the excess is added.

    On disk, it is about the whole disk limit, and jobs are not subtracted. While disk space is low,
    it is at most the size of these results when that began, plus a guaranteed minimum, plus the
    unused part of the extra room that running tasks have for their puts.
    """
    space, usage = queue.space, queue.usage
    if resource == "memory":
        max_bytes = space.memory_base_bytes + share_of(
            space.limit_bytes, RESULT_SET_ALLOWANCE_SHARE
        )
        return max_bytes - usage.stored_bytes - queue.kept.keys.size_bytes
    max_bytes = max(space.disk_limit_bytes, DISK_MINIMUM_DIVISOR * space.disk_minimum_bytes)
    if not queue.is_disk_space_low:
        return max_bytes
    unused_bytes = max(0, space.max_disk_bytes - usage.disk_bytes)
    return min(max_bytes, space.set_base_bytes + space.disk_minimum_bytes + unused_bytes)
