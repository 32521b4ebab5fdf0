"""The eviction of results, values and idempotency keys that exceed their share of the memory.

It runs at the end of each entry, after the queue has been measured and its restrictions updated.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import inf
from typing import cast

from raftd.jobs.capacity import (
    framework_results,
    key_sweep,
    memory_and_disk_limits,
    memory_estimate,
)
from raftd.jobs.capacity.kept_data import Holding, Kept
from raftd.jobs.model.job import Value
from raftd.jobs.state import Queue
from raftd.schema.levels import VERSION_0_4_LEVEL
from raftd.schema.tube_purposes import find_tube_of_key

#: Number of kept items that an entry removes, unless it has added more. The leader appends further
#: entries for the rest.
MAX_REMOVALS = 500
#: Number of idempotency keys that an entry renews instead of evicting them.
MAX_RENEWALS = 500


def restore(queue: Queue) -> None:
    """Recompute the values that are derived from a loaded state."""
    if queue.level >= VERSION_0_4_LEVEL:
        memory_and_disk_limits.size_outcomes(queue)
        memory_estimate.measure(queue)
        _plan_next(queue)


def end_entry(queue: Queue, kept_before_bytes: int) -> None:
    """End an entry, at whose start the kept data used `kept_before_bytes`."""
    table, removals = queue.values, MAX_REMOVALS
    if (swept_id := queue.space.swept_id) is not None:
        key_sweep.sweep_after(queue, swept_id)
    has_upkeep = bool(
        queue.kept.size_bytes
        or swept_id is not None
        or table.by_tube
        or table.unconverted
        or queue.policies.finished.releasing
    )
    while has_upkeep and removals and _remove_next_outdated(queue):
        removals -= 1
    usage = memory_estimate.measure(queue)
    if (
        usage.has_rejected
        or queue.low_memory.is_low
        or 0 < queue.space.limit_bytes <= usage.queue_bytes
    ):
        memory_and_disk_limits.update(queue)
    if queue.space.is_exhausted:
        queue.space.is_exhausted = memory_and_disk_limits.is_allowance_half_used(queue)
    if not has_upkeep:
        queue.upkeep_due_ms = None
        return
    if _weigh(queue, queue.kept) > _find_share(queue):
        _evict(queue, removals, kept_before_bytes)
        memory_estimate.measure(queue)  # a tube may have lost its last value
    _plan_next(queue)


def _plan_next(queue: Queue) -> None:
    """Set the log time at which the next entry is needed for the kept data or the sweep."""
    table = queue.values
    if (
        table.unconverted
        or queue.space.swept_id is not None
        or queue.policies.finished.releasing
        or (queue.kept.size_bytes and _weigh(queue, queue.kept) > _find_share(queue))
    ):
        queue.upkeep_due_ms = queue.now_ms
    else:
        first = table.expiring.min() if table.by_tube else None
        queue.upkeep_due_ms = first[0] if first is not None else None


def _remove_next_outdated(queue: Queue) -> bool:
    """Remove, release or convert one item that is due. Return whether there was one."""
    now_ms, finished = queue.now_ms, queue.policies.finished
    if (first := queue.values.expiring.min()) is not None and first[0] <= now_ms:
        framework_results.expire(queue, queue.jobs[first[1]])
    elif queue.values.unconverted:
        framework_results.convert_next(queue)
    elif finished.releasing:
        finished.release_next()
    else:
        return queue.keys.remove_expired(now_ms) or finished.remove_expired(now_ms)
    return True


def _find_share(queue: Queue) -> float:
    """Return the memory for kept data. Nothing is evicted until the leader has set the limit."""
    space = queue.space
    return space.find_kept_share(queue.usage.queue_bytes) if space.limit_bytes else inf


def _weigh(queue: Queue, data: Kept | Holding) -> int:
    """Return the size of kept data. Its large bodies count only while disk space is low."""
    return data.size_bytes + (data.disk_bytes if queue.is_disk_space_low else 0)


def _evict(queue: Queue, removals: int, before_bytes: int) -> None:
    """Evict the oldest items of the owners who hold most, until the kept data fits its share.

    After `removals` items, this continues only while the data is larger than `before_bytes`.
    """
    kept, share_bytes = queue.kept, _find_share(queue)
    owners = [(-_weigh(queue, holding), owner) for owner, holding in kept.holdings.items()]
    heapify(owners)
    renewals = MAX_RENEWALS
    while _weigh(queue, kept) > share_bytes and (removals > 0 or kept.size_bytes > before_bytes):
        _, owner = heappop(owners)
        if _evict_oldest(queue, kept.holdings[owner], can_renew=renewals > 0):
            removals -= 1
        else:
            renewals -= 1
        if (holding := kept.holdings.get(owner)) is not None:
            heappush(owners, (-_weigh(queue, holding), owner))


def _renew(queue: Queue, key: str) -> bool:
    """Make a key the newest of the kept data if its tube exists. Return whether it has changed.

    If a worker dies while it sends a chord's callback, only this key prevents a second callback.
    """
    used = queue.keys.find(key, queue.now_ms)
    tube = find_tube_of_key(key.rpartition("\n")[2])
    if used is None or used.time_ms == queue.now_ms or tube not in queue.tubes:
        return False
    queue.keys.add(key, used._replace(time_ms=queue.now_ms))
    return True


def _evict_oldest(queue: Queue, holding: Holding, can_renew: bool) -> bool:
    """Evict the oldest item. Return False if it is a key that was renewed instead."""
    key, result, id = (items.min() for items in holding.items.values())
    value = cast(Value, queue.jobs[id]) if id is not None else None
    oldest_ms = min(item[0] for item in (key, result, value and (value.created_ms,)) if item)
    if key is not None and key[0] == oldest_ms:
        if can_renew and _renew(queue, key[1]):
            return False
        queue.kept.evicted["key"] += queue.keys.find(key[1], queue.now_ms) is not None
        queue.keys.forget(key[1])
    elif result is not None and result[0] == oldest_ms:
        finished = queue.policies.finished
        queue.kept.evicted["result"] += finished.find(result[1], queue.now_ms) is not None
        finished.forget(result[1])
    elif value is not None:
        queue.kept.evicted["value"] += queue.now_ms < value.expires_ms
        framework_results.evict(queue, value)
    return True
