"""Extra room for the later stages of a pipeline when the queue is at a limit (I53).

Running tasks may exceed the limit by an allowance. If all stages of a pipeline shared it, the first
stage could use it up, and the second could never put its jobs. At a limit, each new job therefore
records a *depth*: one more than that of the running job that put it. Each level of depth adds 1/24
to the allowance. Earlier stages cannot use that room, so the deepest jobs can always proceed, and
they free space when they finish. All other jobs have depth 0.
"""

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.request_costs import Cost
from raftd.server.jobs.state import Queue

#: The greatest depth. It bounds the growth of tasks that keep creating more tasks.
MAX_DEPTH = 8
#: Each level of depth adds 1/24 to the allowance for running tasks.
_SHARE_DIVISOR = 24


def choose(cost: Cost, depth: int) -> int:
    """Return the pipeline stage for the new jobs that a running job at stage `depth` puts.

    It is `depth + 1`, but at most `MAX_DEPTH`. If the request adds no net memory or disk space
    (`cost`), as when it also deletes the running job, it stays `depth`. The higher a job's stage,
    the further its own puts may exceed the queue's space limits.
    """
    memory_bytes = cost.memory_bytes + (cost.jobs * sizes.DEPTH if depth else 0)
    is_growth = memory_bytes > 0 or memory_bytes + cost.disk_bytes > 0
    return min(depth + is_growth, MAX_DEPTH)


def find_extension_bytes(allowance_bytes: int, depth: int) -> int:
    """Return how many more bytes a running job at stage `depth` of a pipeline may put.

    All running tasks may exceed the queue's limit by `allowance_bytes`. The result comes on top of
    that, and is 1/24 of it for each stage, so 0 at stage 0.
    """
    return depth * (allowance_bytes // _SHARE_DIVISOR)


def record(queue: Queue, cost: Cost, first_id: int) -> None:
    """Store `cost.depth`, the pipeline stage of an accepted request, for each of its new jobs.

    Their ids are consecutive from `first_id`. Call this before the jobs are added. Stage 0 is the
    default, and is not stored.
    """
    if cost.depth:
        for id in range(first_id, first_id + cost.jobs):
            queue.workflows.depths[id] = cost.depth
