"""A node's memory use compared with its limit (docs/operations.md: Memory)."""

from __future__ import annotations

from collections.abc import Callable

from raftd.common.note import Note
from raftd.node.state import NodeState
from raftd.schema.levels import VERSION_0_3_LEVEL

#: Memory is sufficient again below this fraction of the limit. The margin prevents flapping.
SUFFICIENT_FRACTION = 0.9


def is_near_limit(used_bytes: int, limit_bytes: int, was_low: bool) -> bool:
    """Return whether memory is low. A `limit_bytes` of 0 means no limit."""
    return 0 < limit_bytes * (SUFFICIENT_FRACTION if was_low else 1) <= used_bytes


class MemoryMonitor:
    """Logs when memory is low on this node, and makes the gateway reject puts."""

    def __init__(self, node: NodeState, on_note: Callable[[Note], None]) -> None:
        self._node = node
        self._on_note = on_note
        #: Whether this node has reached its own limit.
        self.is_low = False

    def poll(self) -> None:
        """Compare the memory use with the limit. Call this several times per second."""
        node = self._node
        used_bytes, limit_bytes = node.memory_bytes, node.config.max_memory_bytes
        if is_near_limit(used_bytes, limit_bytes, self.is_low) != self.is_low:
            self.is_low = not self.is_low
            state = "low" if self.is_low else "sufficient again"
            text = (
                f"memory is {state}: the queue uses {used_bytes >> 20} of {limit_bytes >> 20} MiB"
            )
            self._on_note(Note(text, self.is_low))
        # Older leaders do not know this node's limit, but they react to low disk space.
        node.raft.is_low_on_memory = self.is_low and node.machine.level < VERSION_0_3_LEVEL
        self.update_gateway()

    def update_gateway(self) -> None:
        """Let the gateway reject puts while memory is low. Call this when the state has changed."""
        node = self._node
        is_low = node.machine.low_memory.is_low or node.raft.is_low_on_memory
        if is_low != node.gateway.is_memory_low:
            node.gateway.is_memory_low = is_low
            text = (
                "rejecting puts: a node has reached its memory limit "
                "(see `raftd docs operations memory`)"
                if is_low
                else "no longer rejecting puts for lack of memory"
            )
            self._on_note(Note(text, is_low))
