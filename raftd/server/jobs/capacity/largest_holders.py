"""The tubes and result sets that use the most space, which `raftd status` lists.

A result set is the results that one parent job or Celery chord needs.
"""

from heapq import nlargest
from operator import attrgetter

from raftd.server.jobs.capacity.budgets import weigh
from raftd.server.jobs.containers.result_sets import BY_DISK, BY_MEMORY, ResultSet
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import Queue

#: The fraction of a limit from which space is tight, as in the alert `RaftdMemoryNearLimit`.
NEAR_LIMIT_SHARE = 0.8
#: The number of tubes, and of result sets, that are chosen for each of memory and disk space.
_COUNT = 3


def is_space_tight(queue: Queue) -> bool:
    """Return whether the queue uses 80% or more of a space limit, or has ever evicted data.

    The limits are those on memory and disk space. Only jobs, and the results that parents and
    chords need, count toward them. Evicted data means a result, an error or an idempotency key:
    after one such eviction, the answer stays True.
    """
    space, usage = queue.space, queue.usage
    disk_bytes = usage.disk_bytes + weigh(queue.kept.result_sets, "disk")
    return (
        0 < space.limit_bytes * NEAR_LIMIT_SHARE <= usage.queue_bytes
        or 0 < space.disk_limit_bytes * NEAR_LIMIT_SHARE <= disk_bytes
        or any(queue.kept.evicted.values())
    )


def find_tubes(queue: Queue) -> list[Tube]:
    """Return the three tubes with the most jobs, then the three with the most bytes.

    Empty tubes and duplicates are omitted. This scans all tubes.
    """
    tubes = queue.tubes.values()
    found = (nlargest(_COUNT, tubes, key=attrgetter(size)) for size in ("jobs", "bytes"))
    return list(dict.fromkeys(tube for largest in found for tube in largest if tube.jobs))


def find_sets(queue: Queue) -> list[ResultSet]:
    """Return the three result sets that use the most memory, and the three that use the most disk.

    A result set is the results for one parent job or chord. The list has no duplicates, so it has
    at most six items. It is sorted by disk use, largest first.
    """
    found: list[ResultSet] = []
    for index in (BY_MEMORY, BY_DISK):
        owners = (holding.items[index] for holding in queue.kept.result_sets.holdings.values())
        last = (
            items.at(position)
            for items in owners
            for position in range(max(0, items.count - _COUNT), items.count)
        )
        found += (queue.result_sets.by_key[key] for _, key in nlargest(_COUNT, last))
    return sorted(dict.fromkeys(found), key=lambda each: weigh(each, "disk"), reverse=True)


def describe_set(queue: Queue, results: ResultSet) -> tuple[str, str]:
    """Return a tube and a name that identify the results of a chord or parent to an operator.

    For a chord, these are its result tube and its name. For a parent job, they are the parent's
    tube and "children of job ID".
    """
    tube, name = results.key
    if tube:
        return tube, name
    parent = queue.jobs.get(name)
    return parent.tube.name if parent is not None else "", f"children of job {name}"
