"""The leader's enforcement of the memory limit (docs/operations.md: Memory).

Every member holds the whole state, so the smallest limit applies. It includes the members that are
down, which could otherwise not catch up when they return.
"""

from __future__ import annotations

from raftd.jobs.machine import StateMachine
from raftd.jobs.policies import memory
from raftd.node.monitoring.memory import is_near_limit
from raftd.schema.commands import Evict, LowMemory

#: While memory is low, tubes and errors can each grow by this fraction of the limit, so that
#: workers can start and the first failures can be diagnosed.
_ALLOWANCE = 1 / 16
#: While memory is low, idempotency keys and results are each reduced to this fraction of the limit.
#: Otherwise only new puts would evict them, and an empty queue could reject puts forever.
_RETAINED = 1 / 4
#: Maximum number of keys, and of results, that one entry evicts.
_MAX_EVICTIONS = 2_000


def find_memory_change(machine: StateMachine, limit_bytes: int) -> LowMemory | Evict | None:
    """Return the entry that the state requires under a limit of `limit_bytes`, or None."""
    is_low = is_near_limit(memory.estimate_bytes(machine), limit_bytes, machine.is_memory_low)
    if not is_low:
        return LowMemory(False) if machine.is_memory_low else None
    if not machine.is_memory_low:
        allowance_bytes = int(limit_bytes * _ALLOWANCE)
        return LowMemory(
            True,
            len(machine.tubes) + memory.count_tubes(allowance_bytes),
            machine.clients.error_bytes + allowance_bytes,
        )
    max_bytes = int(limit_bytes * _RETAINED)
    keys = _count_excess(len(machine.keys.used), memory.estimate_key_bytes(machine), max_bytes)
    results = _count_excess(
        len(machine.policies.finished.jobs), memory.estimate_result_bytes(machine), max_bytes
    )
    return Evict(keys, results) if keys or results else None


def _count_excess(count: int, size_bytes: int, max_bytes: int) -> int:
    """Return how many of `count` items to evict so that their size approaches `max_bytes`."""
    if size_bytes <= max_bytes:
        return 0
    return min(count - count * max_bytes // size_bytes, _MAX_EVICTIONS)
