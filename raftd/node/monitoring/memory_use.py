"""A node's memory use compared with its limit (docs/sizing.md: Memory)."""

from __future__ import annotations

from collections.abc import Callable

from raftd.common.note import Note
from raftd.jobs.capacity.allowances import SUFFICIENT_PERCENT
from raftd.limits import TICK_MS
from raftd.node.state import NodeState
from raftd.schema.commands import MemoryLimit
from raftd.schema.levels import VERSION_0_3_LEVEL, VERSION_0_4_LEVEL

SUFFICIENT_FRACTION = SUFFICIENT_PERCENT / 100
#: Minimum number of ticks between two log messages about evictions (one minute).
_EVICTION_NOTE_TICKS = 60_000 // TICK_MS
_MANUAL = "see `raftd docs sizing limits`"


def is_near_limit(used_bytes: int, limit_bytes: int, was_low: bool) -> bool:
    """Return whether memory is low. A `limit_bytes` of 0 means no limit."""
    return 0 < limit_bytes * (SUFFICIENT_FRACTION if was_low else 1) <= used_bytes


class MemoryMonitor:
    """Logs the effects of the limits, and makes the gateway reject puts while memory is low."""

    def __init__(self, node: NodeState, on_note: Callable[[Note], None]) -> None:
        self._node = node
        self._on_note = on_note
        #: Whether this node has reached its own limit.
        self.is_low = False
        #: Whether that is because of large bodies that it has not written yet.
        self._is_behind = False
        self._is_exhausted = False
        self._logged_evictions = sum(node.machine.kept.evicted.values())
        self._eviction_note_tick = 0

    def poll(self) -> None:
        """Compare the memory use with the limit. Call this several times per second."""
        node, machine = self._node, self._node.machine
        used_bytes, limit_bytes = node.memory_bytes, node.config.max_memory_bytes
        if machine.level >= VERSION_0_4_LEVEL:
            used_bytes -= machine.kept.size_bytes
        if is_near_limit(used_bytes, limit_bytes, self.is_low) != self.is_low:
            self.is_low = not self.is_low
            state = "low" if self.is_low else "sufficient again"
            text = (
                f"memory is {state}: the queue uses {used_bytes >> 20} of {limit_bytes >> 20} MiB"
            )
            self._on_note(Note(text, self.is_low))
        buffer_bytes = node.config.limits.resident_body_bytes + node.max_job_size
        self._is_behind = self.is_low and machine.bodies.resident_bytes > buffer_bytes
        # The leader reacts to this as to low disk space. Older leaders do not know this node's
        # limit, and no leader knows about the bodies that this node has no room to write.
        node.raft.is_low_on_memory = self.is_low and (
            machine.level < VERSION_0_3_LEVEL or (self._is_behind and node.raft.is_low_on_disk)
        )
        self.update_gateway()
        self._log_allowance()
        self._log_evictions()

    def find_applied_limit(self) -> MemoryLimit:
        """Return the limit of the cluster, or that of this node if it alone rejects puts."""
        node, machine = self._node, self._node.machine
        if node.gateway.is_memory_low and not machine.low_memory.is_low:
            return MemoryLimit(node.config.max_memory_bytes, node.config.node)
        return MemoryLimit(machine.space.limit_bytes, machine.space.limit_node)

    def update_gateway(self) -> None:
        """Let the gateway reject puts while memory is low. Call this when the state has changed."""
        node, machine = self._node, self._node.machine
        is_low = machine.low_memory.is_low or self._is_behind or node.raft.is_low_on_memory
        if is_low != node.gateway.is_memory_low:
            node.gateway.is_memory_low = is_low
            member = self.find_applied_limit().node
            name = f"node {member}" if member else "a node"
            text = (
                f"rejecting puts: {name} has reached its memory limit ({_MANUAL})"
                if is_low
                else "no longer rejecting puts for lack of memory"
            )
            self._on_note(Note(text, is_low))

    def _log_allowance(self) -> None:
        # A large request can be rejected while the allowance is mostly unused, and is not logged.
        is_exhausted = self._node.machine.space.is_exhausted
        if is_exhausted and not self._is_exhausted:
            text = (
                "running tasks have used up their allowance: raise max_memory_bytes, free disk "
                f"space, or delete jobs ({_MANUAL})"
            )
            self._on_note(Note(text, is_warning=True))
        self._is_exhausted = is_exhausted

    def _log_evictions(self) -> None:
        total, tick = sum(self._node.machine.kept.evicted.values()), self._node.raft.tick_count
        if total > self._logged_evictions and tick >= self._eviction_note_tick:
            text = (
                f"evicted {total - self._logged_evictions:,} results, errors and idempotency keys "
                f"early: add memory or disk space, or keep fewer results ({_MANUAL})"
            )
            self._on_note(Note(text, is_warning=True))
            self._logged_evictions, self._eviction_note_tick = total, tick + _EVICTION_NOTE_TICKS
