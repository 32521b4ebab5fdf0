"""Detect low disk space while there is still enough room to reclaim some."""

from __future__ import annotations

from collections.abc import Callable

from raftd.common.note import Note

#: Disk space is sufficient again when this multiple of the required space is free. The margin
#: prevents flapping.
FREE_DISK_FACTOR = 1.25


class DiskSpaceMonitor:
    """Tracks whether disk space is low on this node. `low_bytes` is the configured minimum."""

    def __init__(
        self, low_bytes: int, segment_bytes: int, is_low: bool, on_note: Callable[[Note], None]
    ) -> None:
        """Pass the last known state as `is_low` to preserve it across restarts."""
        self.is_low = is_low
        self._low_bytes = low_bytes
        self._segment_bytes = segment_bytes
        self._on_note = on_note

    @property
    def reserved_bytes(self) -> int:
        """The space reserved for the log: the configured minimum, but at least two segments."""
        return max(self._low_bytes, 2 * self._segment_bytes)

    def update(self, free_bytes: int, next_snapshot_bytes: int, includes_snapshot: bool) -> None:
        """Update `is_low`.

        The required space includes the next snapshot only if `includes_snapshot` is set. While a
        snapshot is being written, received or removed, it already uses the space that was reserved
        for it.
        """
        required_bytes = self.reserved_bytes + (next_snapshot_bytes if includes_snapshot else 0)
        sufficient_bytes = int(required_bytes * FREE_DISK_FACTOR)
        was_low = self.is_low
        if free_bytes < required_bytes:
            self.is_low = True
        elif includes_snapshot and free_bytes >= sufficient_bytes:
            self.is_low = False
        if self.is_low and not was_low:
            text = (
                f"disk space is low: {free_bytes >> 20} MiB free, "
                f"{sufficient_bytes >> 20} MiB required. "
                "If too few nodes have free disk space, the cluster rejects puts"
            )
            self._on_note(Note(text, is_warning=True))
        elif was_low and not self.is_low:
            self._on_note(Note(f"disk space is sufficient again: {free_bytes >> 20} MiB free"))
