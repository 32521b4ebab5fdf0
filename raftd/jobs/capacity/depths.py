"""The room that later stages of a pipeline have beyond the allowance for started work (I53).

With a single allowance, the first stage could use it up and leave no room for the next stage to
grow. At a limit, the jobs that a running job puts therefore have a greater *depth* than that job,
and each depth adds a share to the allowance. Shallower jobs cannot use this share, so the deepest
jobs can always proceed, and their end makes room for the others. Other jobs have the depth 0.
"""

from __future__ import annotations

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.request_costs import Cost
from raftd.jobs.state import Queue

#: The greatest depth. It bounds the growth of tasks that keep creating more tasks.
MAX_DEPTH = 8
#: The divisor of the allowance that gives the share of one depth.
_SHARE_DIVISOR = 24


def choose(cost: Cost, depth: int) -> int:
    """Return the depth of the jobs that a job of `depth` puts. Only growth increases it."""
    memory_bytes = cost.memory_bytes + (cost.jobs * sizes.DEPTH if depth else 0)
    is_growth = memory_bytes > 0 or memory_bytes + cost.disk_bytes > 0
    return min(depth + is_growth, MAX_DEPTH)


def find_extension_bytes(allowance_bytes: int, depth: int) -> int:
    """Return the room that a job of `depth` has beyond an allowance."""
    return depth * (allowance_bytes // _SHARE_DIVISOR)


def record(queue: Queue, cost: Cost, first_id: int) -> None:
    """Store the depth of the jobs of an admitted request, before they are added."""
    if cost.depth:
        for id in range(first_id, first_id + cost.jobs):
            queue.workflows.depths[id] = cost.depth
