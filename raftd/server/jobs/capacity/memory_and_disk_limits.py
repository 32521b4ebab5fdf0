"""Applying new memory and disk limits, and entering and leaving the state of low memory.

Memory becomes low when the queue reaches its limit. It also does when a producer's put is rejected
for lack of memory while the queue uses at least 90% of the limit. It stays low until the queue
falls below 90%, or the limit changes. Meanwhile, the puts of producers are rejected, and only a
limited number of tubes can be created.
"""

from raftd.protocol.schema.commands import DiskLimit, DiskSpace, LowMemory, MemoryLimit
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.allowances import (
    MIN_SHARE,
    OUTCOMES_DIVISOR,
    SUFFICIENT_PERCENT,
    Space,
    share_of,
)
from raftd.server.jobs.capacity.budgets import weigh
from raftd.server.jobs.state import Queue


def set_memory_limit(queue: Queue, limit: MemoryLimit) -> None:
    space = queue.space
    if limit.size_bytes != space.limit_bytes:
        space.limit_bytes = limit.size_bytes
        _restart_memory_allowance(queue)
    space.limit_node = limit.node
    size_outcomes(queue)


def _restart_memory_allowance(queue: Queue) -> None:
    space = queue.space
    # A queue that already exceeds the limit needs the whole allowance in order to drain.
    space.memory_base_bytes = max(space.limit_bytes, queue.usage.stored_bytes)
    space.is_exhausted = False
    queue.low_memory = LowMemory(False)


def _restart_disk_allowance(queue: Queue, allowance_bytes: int) -> None:
    space = queue.space
    space.disk_base_bytes = queue.usage.disk_bytes if allowance_bytes else 0
    if queue.rules.has_budgets:
        space.set_base_bytes = weigh(queue.kept.result_sets, "disk") if allowance_bytes else 0


def restart_allowances(queue: Queue) -> None:
    """Give running tasks their full extra room beyond the limits again, as if none of it were used.

    In memory, the room now begins at the queue's current size or at the limit, whichever is larger.
    On disk, if there is such room, it begins at the current size. This clears the flag that running
    tasks lack room and, if there is a memory limit, the flag that memory is low. Call it after an
    upgrade has changed how the queue's size is computed.
    """
    space = queue.space
    _restart_disk_allowance(queue, space.disk_allowance_bytes)
    space.is_exhausted = False
    if space.limit_bytes:
        _restart_memory_allowance(queue)


def forget_limits(queue: Queue) -> None:
    """Clear the space limits and the low-space flags, to use the state in a new cluster."""
    queue.is_disk_space_low, queue.low_memory = False, LowMemory(False)
    queue.space = Space(swept_id=queue.space.swept_id, idle_before_ms=queue.space.idle_before_ms)


def size_outcomes(queue: Queue) -> None:
    space = queue.space
    limit_bytes = min(space.limit_bytes, space.disk_limit_bytes or space.limit_bytes)
    queue.tracking.endings.resize(limit_bytes // OUTCOMES_DIVISOR // sizes.OUTCOME)


def set_disk_limit(queue: Queue, limit: DiskLimit) -> None:
    queue.space.disk_limit_bytes = limit.size_bytes
    queue.space.disk_minimum_bytes = limit.minimum_bytes
    size_outcomes(queue)


def set_disk_space(queue: Queue, disk: DiskSpace) -> None:
    space = queue.space
    if not (queue.is_disk_space_low and space.disk_allowance_bytes):
        _restart_disk_allowance(queue, disk.allowance_bytes)
    space.disk_allowance_bytes = disk.allowance_bytes
    queue.is_disk_space_low = disk.is_scarce


def restrict_growth(queue: Queue, limit_bytes: int) -> LowMemory:
    """Return the `LowMemory` value for a queue that has just reached its limit. Change nothing.

    The value has `is_low` set, and two caps: the current number of tubes plus as many as fit into
    1/16 of `limit_bytes`, and the current bytes of stored errors plus 1/16 of `limit_bytes`. The
    cap on errors is enforced only below feature level 10.
    """
    allowance_bytes = share_of(limit_bytes, MIN_SHARE)
    max_tubes = len(queue.tubes) + allowance_bytes // (sizes.TUBE + sizes.POLICY)
    return LowMemory(True, max_tubes, queue.clients.errors.size_bytes + allowance_bytes)


def update(queue: Queue, work_share: int) -> None:
    """Update `queue.low_memory` and `space.is_exhausted` at the end of a log entry.

    Memory becomes low at the limit, or from 90% of it if a producer's put was just rejected for
    lack of memory. It stops being low below 90%. While it is low, producers are rejected.

    `is_exhausted` means that even the put of a running task was rejected, although such tasks have
    extra room beyond the limits. This never sets the flag, but clears it once at most half of that
    room is in use, both in memory and on disk. In memory, the room is `work_share`/16 of the limit.
    """
    space, usage = queue.space, queue.usage
    if usage.has_rejected or queue.low_memory.is_low or 0 < space.limit_bytes <= usage.queue_bytes:
        _update_memory(queue)
    if space.is_exhausted:
        space.is_exhausted = _is_allowance_half_used(queue, share_of(space.limit_bytes, work_share))


def _update_memory(queue: Queue) -> None:
    """Mark memory as low if the queue uses at least 90% of the limit, and otherwise as sufficient.

    Call this only if memory is already low, the queue has reached the limit, or a producer's put
    was just rejected for lack of memory (`usage.has_rejected`). This always clears `has_rejected`.
    Without a memory limit, it does nothing else.

    When memory becomes low, the number of new tubes is capped. When it becomes sufficient, that cap
    ends, and the extra room that running tasks have is measured from the limit again, even if it
    was measured from a larger size of the queue before.
    """
    space, usage = queue.space, queue.usage
    usage.has_rejected = False
    if not space.limit_bytes:
        return  # any restrictions are from below feature level 9, and end with the first limit
    is_low = usage.queue_bytes * 100 >= space.limit_bytes * SUFFICIENT_PERCENT
    if is_low and not queue.low_memory.is_low:
        queue.low_memory = restrict_growth(queue, space.limit_bytes)
    elif queue.low_memory.is_low and not is_low:
        queue.low_memory = LowMemory(False)
        space.memory_base_bytes = space.limit_bytes


def _is_allowance_half_used(queue: Queue, memory_bytes: int) -> bool:
    """Return whether over half of the extra room for running tasks is used, in memory or on disk.

    `memory_bytes` is the size of that room in memory. Its use is the size of the stored jobs above
    `space.memory_base_bytes`, which is normally the memory limit. On disk, its use is the queue's
    growth since disk space became low, and it is checked only while space is low.
    """
    space, usage = queue.space, queue.usage
    return (
        space.limit_bytes > 0 and 2 * (usage.stored_bytes - space.memory_base_bytes) > memory_bytes
    ) or (
        queue.is_disk_space_low
        and 2 * usage.disk_bytes > space.disk_base_bytes + space.max_disk_bytes
    )
