"""The work at the end of each log entry: remove expired data, measure the queue, and evict.

No request is rejected because results, errors or unprotected idempotency keys need space. They are
stored first, and this module then evicts until they fit their budgets again. One entry removes a
bounded number of items, but always enough to offset what it has added. The leader appends further
entries for the rest.
"""

from raftd.server.jobs.capacity import (
    abandoned_sets,
    budgets,
    eviction,
    framework_results,
    memory_and_disk_limits,
    memory_estimate,
)
from raftd.server.jobs.capacity.allowances import WORK_SHARE
from raftd.server.jobs.capacity.eviction import MAX_REMOVALS
from raftd.server.jobs.levels import upgrade_sweep
from raftd.server.jobs.state import Queue

#: Keys and retained results are removed in whole seconds, so that they need few entries of their
#: own. Readers do not see them after they have expired.
_EXPIRY_STEP_MS = 1_000


def end_entry(queue: Queue, size_before_bytes: int, large_before_bytes: int) -> None:
    """Finish a log entry: remove expired data, evict, and update the queue's size and space flags.

    Results, errors and idempotency keys are removed if they have expired, and then evicted while
    they use more space than they may. Both stop after `MAX_REMOVALS` items in total, and later
    entries do the rest. However, eviction continues while that data is also larger than before this
    entry, when it had `size_before_bytes` in memory and `large_before_bytes` of bodies that are
    only on disk.

    This also continues any conversion of data after an upgrade, and sets `queue.upkeep_due_ms` to
    the time of the next cleanup.
    """
    kept, removals = queue.kept, MAX_REMOVALS
    if (swept_id := queue.space.swept_id) is not None:
        upgrade_sweep.sweep_after(queue, swept_id)
    has_upkeep = bool(
        kept.size_bytes
        or swept_id is not None
        or queue.result_records.unconverted
        or queue.policies.finished.releasing
        or queue.policies.lasting.expiring.count
        or queue.policies.finished.lasting_bytes
    )
    while has_upkeep and removals:
        step_ms = queue.now_ms - queue.now_ms % _EXPIRY_STEP_MS
        if not (remove_next_outdated(queue, step_ms) or abandoned_sets.abandon_next_idle(queue)):
            break
        removals -= 1
    memory_estimate.measure(queue)
    if has_upkeep and (queue.result_sets.dropped or budgets.find_excess(queue)):
        steps = eviction.evict_in_steps(queue)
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
    """Return the log time at which a log entry is next needed for cleanup, or None if never.

    That is now if work remains: evictions, conversions after an upgrade, or making the results for
    a removed parent job evictable. Otherwise, it is the earliest time at which an idempotency key
    or a result expires, or a parent or chord will have had no new result for an hour. The expiry of
    keys, job results and job records is rounded up to a whole second.
    """
    finished = queue.policies.finished
    if (
        queue.is_converting
        or finished.releasing
        or queue.result_sets.dropped
        or budgets.find_excess(queue)
    ):
        return queue.now_ms
    result, record = finished.expiring.min(), queue.result_records.expiring.min()
    firsts = result, queue.policies.history.expiring.min(), queue.policies.lasting.expiring.min()
    expiries_ms = queue.keys.next_expiry_ms, *(first[0] for first in firsts if first)
    times_ms = [time_ms + -time_ms % _EXPIRY_STEP_MS for time_ms in expiries_ms if time_ms]
    if idle_ms := abandoned_sets.find_next_idle_ms(queue):
        times_ms.append(idle_ms)
    return min([*times_ms, record[0]] if record else times_ms, default=None)


def remove_next_outdated(queue: Queue, until_ms: int) -> bool:
    """Do the first of these cleanup tasks that is pending, for one item. Return whether any was.

    1. Remove a framework's result that has expired by now.
    2. Convert a framework's result from an older format.
    3. Turn a result that was kept for a parent job, now removed, into an ordinary result.
    4. Remove the protection of an idempotency key, a key, a job's result, record or lasting key
       that has expired by the log time `until_ms`.
    """
    if framework_results.expire_next(queue):
        return True
    finished = queue.policies.finished
    if queue.result_records.unconverted:
        upgrade_sweep.convert_next_record(queue)
    elif finished.releasing:
        finished.release_next()
    else:
        return (
            queue.keys.remove_expired(until_ms)
            or finished.remove_expired(until_ms)
            or queue.policies.history.remove_expired(until_ms)
            or queue.policies.lasting.remove_expired(until_ms)
        )
    return True
