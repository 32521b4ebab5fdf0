"""The choice of results, errors and idempotency keys to evict when they use too much space.

If one kind of data exceeds its budget, the user who holds the most of it loses an item, usually
their oldest, so that one tenant cannot displace the data of another. The results that one parent or
chord needs (a result set) are useless unless complete, so they are evicted together. `budgets.py`
computes the budgets, and `upkeep.py` limits the evictions per log entry.
"""

from collections.abc import Iterator, Mapping
from heapq import heapify, heappop, heappush
from typing import Any, cast

from msgspec.structs import replace

from raftd.protocol.schema.tube_purposes import find_tube_of_key
from raftd.server.jobs.capacity import abandoned_sets, budgets, framework_results, memory_estimate
from raftd.server.jobs.capacity.abandoned_sets import IDLE_MS
from raftd.server.jobs.capacity.budgets import Excess, Resource, weigh
from raftd.server.jobs.capacity.kept_data import Holding
from raftd.server.jobs.containers.result_sets import ABANDONED, BY_AGE, ResultSet, ResultSetKey
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.model.job import ResultRecord
from raftd.server.jobs.state import Queue

#: Number of kept items that an entry removes, unless it has added more. The leader appends further
#: entries for the rest.
MAX_REMOVALS = 500
#: Maximum number of idempotency keys whose age an entry resets instead of evicting them.
MAX_RENEWALS = 500

#: A result set with over 1/8 of its owner's total is evicted even before abandoned ones.
_LARGE_SET_DIVISOR = 8


def evict_in_steps(queue: Queue) -> Iterator[bool]:
    """Evict results, errors and idempotency keys until each kind fits the space that it may use.

    This is a generator that works only while it is iterated. It yields True after each step, so
    that the caller can stop early, and ends when everything fits. A step removes one item, or marks
    all results of one parent or chord as evicted; the next steps then remove those. Jobs that wait
    to run are never evicted here.
    """
    renewals = MAX_RENEWALS
    while True:
        while _remove_dropped_member(queue):
            yield True
        memory_estimate.measure(queue)  # a tube may have lost its last result record
        if (excess := budgets.find_excess(queue)) is None:
            return
        are_sets = excess.pool is queue.kept.result_sets
        lacks_memory = are_sets and excess.resource == "memory"
        if lacks_memory and (displaced := abandoned_sets.find_displaced(queue)) is not None:
            drop_set(queue, displaced, excess.resource)
            yield True
            continue
        for owner in _choose_owners(excess):
            holding = excess.pool.holdings[owner]
            if are_sets:
                chosen = _choose_set(queue, holding, excess.resource)
                drop_set(queue, chosen, excess.resource)
            elif excess.pool is queue.kept.errors:
                _evict_error(queue, holding)
            elif excess.pool is queue.kept.history:
                queue.policies.history.evict_oldest(owner)
            elif not evict_oldest(queue, holding.items, renewals > 0):
                renewals -= 1
                continue
            yield True


def _choose_owners(excess: Excess) -> Iterator[str]:
    """Yield the user who should lose an item next, until the data in `excess.pool` fits its budget.

    That is the user who currently holds the most bytes of it, so the same user can recur. This
    evicts nothing: the caller must evict from each yielded user, or the iteration never ends.
    """
    pool, resource, budget_bytes = excess
    owners = [(-weigh(holding, resource), owner) for owner, holding in pool.holdings.items()]
    heapify(owners)
    while weigh(pool, resource) > budget_bytes:
        _, owner = heappop(owners)
        # The tombstone of a dropped result set can have replaced this owner's last record.
        if owner in pool.holdings:
            yield owner
        if (holding := pool.holdings.get(owner)) is not None:
            heappush(owners, (-weigh(holding, resource), owner))


def evict_oldest(queue: Queue, items: Mapping[str, SortedPages[Any]], can_renew: bool) -> bool:
    """Evict the single oldest item in `items`, and return True. Return False if it was spared.

    `items` has up to three lists, oldest first: idempotency keys ("key"), results of jobs
    ("result") and results of frameworks ("value"). At least one must have an item.

    An item is spared only if `can_renew` and it is a key that a running Celery chord still needs.
    Its age is then reset to 0, and nothing is evicted.
    """
    key, result, id = (
        items[kind].min() if kind in items else None for kind in ("key", "result", "value")
    )
    record = cast(ResultRecord, queue.jobs[id]) if id is not None else None
    oldest_ms = min(item[0] for item in (key, result, record and (record.created_ms,)) if item)
    if key is not None and key[0] == oldest_ms:
        if can_renew and _renew(queue, key[1]):
            return False
        queue.kept.evicted["key"] += queue.keys.find(key[1], queue.now_ms) is not None
        queue.keys.forget(key[1])
    elif result is not None and result[0] == oldest_ms:
        found = queue.policies.finished.find(result[1], queue.now_ms)
        queue.kept.evicted["result"] += found is not None and not found.is_default
        _evict_result(queue, result[1])
    elif record is not None:
        queue.kept.evicted["value"] += queue.now_ms < record.expires_ms
        framework_results.evict(queue, record)
    return True


def _evict_result(queue: Queue, id: int) -> None:
    """Remove the result of a job, and record the eviction for its readers unless it has expired."""
    if (found := queue.policies.finished.find(id, queue.now_ms)) is not None:
        queue.tracking.endings.result_lost(id, "result-evicted")
        if found.is_default:
            queue.workflows.result_lost(found.parent, "result-evicted")
    queue.policies.finished.forget(id)


def _renew(queue: Queue, key: str) -> bool:
    """Reset the age of an idempotency key that is still needed. Return whether it was reset.

    It then counts as the newest key, both for eviction and for its expiry. A key is still needed if
    it has the form `TUBE/…`, and that result tube exists, as it does while a Celery chord runs. If
    a worker dies while it sends the chord's callback, only this key prevents a second callback. A
    key that has expired, or whose age is already 0, is not reset.
    """
    used = queue.keys.find(key, queue.now_ms)
    tube = find_tube_of_key(key.rpartition("\n")[2])
    if used is None or used.time_ms == queue.now_ms or tube not in queue.tubes:
        return False
    queue.keys.add(key, used._replace(time_ms=queue.now_ms))
    return True


def _evict_error(queue: Queue, holding: Holding) -> None:
    """Delete some failure details of one job in `holding`, the stored errors of one user.

    The oldest job that has a traceback or a list of failed attempts loses both, but keeps its error
    message. If there is no such job, the oldest job loses its error message. The job itself stays
    in the queue.
    """
    details = queue.tracking.details
    if (id := holding.items["traceback"].min()) is not None:
        queue.kept.evicted["traceback"] += 1
        rest = replace(details[id], traceback="", failures=())
        details.discard(id)
        if rest.headers or rest.time_limit_ms:
            details[id] = rest
    else:
        queue.kept.evicted["error"] += 1
        id = holding.items["error"].at(0)
        del queue.clients.errors[id]
    queue.kept_errors.recount(id, queue.kept_errors[id].owner)


def _choose_set(queue: Queue, holding: Holding, resource: Resource) -> ResultSet:
    """Return which of a user's result sets (the results for one parent or chord) to evict.

    `holding` has that user's result sets, which are measured in `resource`. Choose:

    1. the largest, if it takes more than 1/8 of their total;
    2. otherwise, an abandoned one: its parent is dead or buried, or it has had no result for an
       hour (below feature level 11, only the latter counts);
    3. otherwise, the largest.

    If the largest were always chosen, many small abandoned ones would make each new chord or parent
    fail until they expire.
    """
    _, key = cast(tuple[int, ResultSetKey], holding.items[resource].max())
    largest = queue.result_sets.by_key[key]
    if _LARGE_SET_DIVISOR * weigh(largest, resource) > weigh(holding, resource):
        return largest
    if queue.rules.exempts_abandoned_sets:
        item = holding.items[ABANDONED].max()
        return queue.result_sets.by_key[item[-1]] if item else largest
    id, key = holding.items[BY_AGE].at(0)
    time_ms = queue.jobs[id].created_ms if key[0] else queue.policies.finished.jobs[id].finished_ms
    return queue.result_sets.by_key[key] if queue.now_ms - time_ms >= IDLE_MS else largest


def drop_set(queue: Queue, dropped: ResultSet, resource: Resource) -> None:
    """Evict all results that one parent job or chord has collected, for lack of `resource`.

    The loss is recorded in the parent, or in a tombstone record for a chord, so that it can fail
    with the reason. The results become unreadable at once, and are removed later, one at a time.
    """
    queue.observer.set_dropped(dropped, resource)
    queue.result_sets.drop(dropped)
    queue.kept.evicted["set"] += 1
    tube, name = dropped.key
    if tube:
        framework_results.store_tombstone(queue, dropped, resource)
    elif (parent := queue.workflows.parents.get(name)) is not None:
        parent.lacked = resource


def _remove_dropped_member(queue: Queue) -> bool:
    """Remove one leftover result of a parent or chord whose results were evicted as a whole.

    Return whether there was one.
    """
    key = queue.result_sets.dropped.min()
    if key is None:
        return False
    id = queue.result_sets.by_key[key].ids.at(0)
    if key[0]:
        framework_results.evict(queue, cast(ResultRecord, queue.jobs[id]))
    else:
        _evict_result(queue, id)
    return True
