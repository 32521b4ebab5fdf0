"""The end of each entry: measure the queue, and make the kept data fit its budgets."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heapify, heappop, heappush

from raftd.jobs.capacity import (
    abandoned_sets,
    budgets,
    kept_data_removal,
    memory_and_disk_limits,
    memory_estimate,
)
from raftd.jobs.capacity.allowances import WORK_SHARE
from raftd.jobs.capacity.budgets import Excess, weigh
from raftd.jobs.capacity.kept_data_removal import MAX_REMOVALS, MAX_RENEWALS
from raftd.jobs.levels import upgrade_sweep
from raftd.jobs.state import Queue

#: Keys and retained results are removed in whole seconds, so that they need few entries of their
#: own. Readers do not see them after they have expired.
_EXPIRY_STEP_MS = 1_000


def end_entry(queue: Queue, size_before_bytes: int, large_before_bytes: int) -> None:
    """End an entry, at whose start the kept data had these sizes."""
    kept, removals = queue.kept, MAX_REMOVALS
    if (swept_id := queue.space.swept_id) is not None:
        upgrade_sweep.sweep_after(queue, swept_id)
    has_upkeep = bool(
        kept.size_bytes
        or swept_id is not None
        or queue.values.unconverted
        or queue.policies.finished.releasing
    )
    while has_upkeep and removals and _remove_next_outdated(queue):
        removals -= 1
    memory_estimate.measure(queue)
    if has_upkeep and (queue.sets.dropped or budgets.find_excess(queue)):
        steps = _evict(queue)
        while (
            removals > 0
            or kept.size_bytes > size_before_bytes
            or kept.large_bytes > large_before_bytes
        ) and next(steps, False):
            removals -= 1
        memory_estimate.measure(queue)
    memory_and_disk_limits.update(queue, WORK_SHARE)
    queue.upkeep_due_ms = find_next_due_ms(queue) if has_upkeep else None


def find_next_due_ms(queue: Queue) -> int | None:
    """Return the log time at which the kept data or the sweep needs the next entry, or None."""
    finished = queue.policies.finished
    if (
        queue.is_converting
        or finished.releasing
        or queue.sets.dropped
        or budgets.find_excess(queue)
    ):
        return queue.now_ms
    result, value = finished.expiring.min(), queue.values.expiring.min()
    expiries_ms = queue.keys.next_expiry_ms, result and result[0]
    times_ms = [time_ms + -time_ms % _EXPIRY_STEP_MS for time_ms in expiries_ms if time_ms]
    if idle_ms := abandoned_sets.find_next_idle_ms(queue):
        times_ms.append(idle_ms)
    return min([*times_ms, value[0]] if value else times_ms, default=None)


def _remove_next_outdated(queue: Queue) -> bool:
    """Remove, release, convert or abandon one item that is due. Return whether there was one."""
    if kept_data_removal.expire_next_value(queue):
        return True
    finished = queue.policies.finished
    if queue.values.unconverted:
        upgrade_sweep.convert_next_value(queue)
    elif finished.releasing:
        finished.release_next()
    else:
        step_ms = queue.now_ms - queue.now_ms % _EXPIRY_STEP_MS
        return (
            queue.keys.remove_expired(step_ms)
            or finished.remove_expired(step_ms)
            or abandoned_sets.abandon_next_idle(queue)
        )
    return True


def _evict(queue: Queue) -> Iterator[bool]:
    """Evict until all pools fit their budgets. Yield True after each item."""
    renewals = MAX_RENEWALS
    while True:
        while kept_data_removal.remove_dropped_member(queue):
            yield True
        memory_estimate.measure(queue)  # a tube may have lost its last value
        if (excess := budgets.find_excess(queue)) is None:
            return
        are_sets = excess.pool is queue.kept.sets
        lacks_memory = are_sets and excess.resource == "memory"
        if lacks_memory and (displaced := abandoned_sets.find_displaced(queue)) is not None:
            kept_data_removal.drop_set(queue, displaced, excess.resource)
            yield True
            continue
        for owner in _choose_owners(excess):
            holding = excess.pool.holdings[owner]
            if are_sets:
                chosen = kept_data_removal.choose_set(queue, holding, excess.resource)
                kept_data_removal.drop_set(queue, chosen, excess.resource)
            elif excess.pool is queue.kept.errors:
                kept_data_removal.evict_error(queue, holding)
            elif not kept_data_removal.evict_oldest(queue, holding.items, renewals > 0):
                renewals -= 1
                continue
            yield True


def _choose_owners(excess: Excess) -> Iterator[str]:
    """Yield the owner who holds most, for as long as the pool exceeds its budget."""
    pool, resource, budget_bytes = excess
    owners = [(-weigh(holding, resource), owner) for owner, holding in pool.holdings.items()]
    heapify(owners)
    while weigh(pool, resource) > budget_bytes:
        _, owner = heappop(owners)
        if owner in pool.holdings:  # the mark of a dropped set can replace another owner's value
            yield owner
        if (holding := pool.holdings.get(owner)) is not None:
            heappush(owners, (-weigh(holding, resource), owner))
