"""The end of an entry at feature level 9, where keys and unpinned results share one budget.

Pinned results count as part of the queue, and errors are not kept data. For today's rules, see
`raftd/server/jobs/capacity/upkeep.py`.
"""

from heapq import heapify, heappop, heappush
from math import inf

from raftd.server.jobs.capacity import eviction, memory_and_disk_limits, memory_estimate, upkeep
from raftd.server.jobs.capacity.kept_data import Holding, Pool
from raftd.server.jobs.levels.old_limits import WORK_SHARE
from raftd.server.jobs.state import Queue

#: The divisors of the memory limit that give the largest and the smallest budget.
_MAX_KEPT_DIVISOR, _MIN_KEPT_DIVISOR = 2, 8


def end_entry(queue: Queue, kept_before_bytes: int) -> None:
    """End an entry, at whose start the keys and unpinned results used `kept_before_bytes`."""
    removals = eviction.MAX_REMOVALS
    while removals and upkeep.remove_next_outdated(queue, queue.now_ms):
        removals -= 1
    memory_estimate.measure(queue)
    memory_and_disk_limits.update(queue, WORK_SHARE)
    if _weigh(queue, queue.kept.keys, queue.kept.results) > _find_share(queue):
        _evict(queue, removals, kept_before_bytes)
        memory_estimate.measure(queue)
    queue.upkeep_due_ms = find_next_due_ms(queue)


def find_next_due_ms(queue: Queue) -> int | None:
    if (
        queue.result_records.unconverted
        or queue.policies.finished.releasing
        or _weigh(queue, queue.kept.keys, queue.kept.results) > _find_share(queue)
    ):
        return queue.now_ms
    first = queue.result_records.expiring.min()
    return first[0] if first is not None else None


def _find_share(queue: Queue) -> float:
    limit = queue.space.limit_bytes
    room = min(limit // _MAX_KEPT_DIVISOR, limit - queue.usage.queue_bytes)
    return max(limit // _MIN_KEPT_DIVISOR, room) if limit else inf


def _weigh(queue: Queue, *parts: Pool | Holding) -> int:
    """Return the size of kept data. Its large bodies count only while disk space is low."""
    return sum(part.size_bytes + part.large_bytes * queue.is_disk_space_low for part in parts)


def _evict(queue: Queue, removals: int, before_bytes: int) -> None:
    """Evict the oldest items of the owners who hold most, until the kept data fits its share."""
    pools, share_bytes = (queue.kept.keys, queue.kept.results), _find_share(queue)

    def find_holdings(owner: str) -> list[Holding]:
        return [pool.holdings[owner] for pool in pools if owner in pool.holdings]

    names = pools[0].holdings.keys() | pools[1].holdings.keys()
    owners = [(-_weigh(queue, *find_holdings(owner)), owner) for owner in names]
    heapify(owners)
    renewals = eviction.MAX_RENEWALS
    while _weigh(queue, *pools) > share_bytes and (
        removals > 0 or pools[0].size_bytes + pools[1].size_bytes > before_bytes
    ):
        _, owner = heappop(owners)
        items = {kind: ids for each in find_holdings(owner) for kind, ids in each.items.items()}
        if eviction.evict_oldest(queue, items, can_renew=renewals > 0):
            removals -= 1
        else:
            renewals -= 1
        if holdings := find_holdings(owner):
            heappush(owners, (-_weigh(queue, *holdings), owner))
