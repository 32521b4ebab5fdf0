"""The leader's proposals about the memory limit (docs/sizing.md: Memory).

Every member holds the whole state, so the smallest limit applies. It includes the members that are
down, which could otherwise not catch up when they return.
"""

from __future__ import annotations

from raftd.jobs.capacity import memory_and_disk_limits, sizes
from raftd.jobs.capacity.memory_estimate import estimate_shared_bytes
from raftd.jobs.machine import StateMachine
from raftd.node.monitoring.memory_use import is_near_limit
from raftd.schema.commands import Evict, LowMemory, MemoryLimit
from raftd.schema.levels import VERSION_0_4_LEVEL

#: Below feature level 9, while memory is low, idempotency keys and results are each reduced to this
#: fraction of the limit. Otherwise an empty queue could reject puts forever.
_RETAINED = 1 / 4
#: Maximum number of keys, and of results, that one entry evicts.
_MAX_EVICTIONS = 2_000


def find_memory_change(
    machine: StateMachine, limit: MemoryLimit
) -> MemoryLimit | LowMemory | Evict | None:
    """Return the entry that the state requires under `limit`, or None.

    Since feature level 9, the state machine enforces the limit itself (`raftd/jobs/capacity`).
    """
    if machine.level >= VERSION_0_4_LEVEL:
        is_known = limit == MemoryLimit(machine.space.limit_bytes, machine.space.limit_node)
        return None if is_known else limit
    if not is_near_limit(estimate_shared_bytes(machine), limit.size_bytes, machine.is_memory_low):
        return LowMemory(False) if machine.is_memory_low else None
    if not machine.is_memory_low:
        return memory_and_disk_limits.restrict_growth(machine, limit.size_bytes)
    max_bytes, finished = int(limit.size_bytes * _RETAINED), machine.policies.finished
    keys = _count_excess(len(machine.keys.used), machine.keys.bytes, max_bytes)
    result_bytes = len(finished.jobs) * sizes.RESULT + finished.bytes
    results = _count_excess(len(finished.jobs), result_bytes, max_bytes)
    return Evict(keys, results) if keys or results else None


def _count_excess(count: int, size_bytes: int, max_bytes: int) -> int:
    """Return how many of `count` items to evict so that their size approaches `max_bytes`."""
    if size_bytes <= max_bytes:
        return 0
    return min(count - count * max_bytes // size_bytes, _MAX_EVICTIONS)
