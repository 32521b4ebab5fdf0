"""The state of the disk: writes that are not durable yet, and the space that is left (R37).

A follower stores entries until only its *reserve* is left, which it needs to write or receive a
snapshot later. It then refuses them, and the other nodes continue without it. It uses the reserve
only while the cluster rejects puts or cannot commit without it, so that deletes still commit.

A full follower refuses every AppendEntries with a hint that the logs match. The leader then sends
it only heartbeats, and resumes when one of them succeeds. Leaders of all versions do so.
"""

from collections import deque

#: With more free space beyond the reserve, entries are not counted. This exceeds the size of all
#: entries that can be in flight.
_AMPLE_BYTES = 256 << 20


class Writes:
    """A node's writes, numbered from 1. They become durable in order."""

    def __init__(self) -> None:
        #: Whether the hard state has changed since the last write.
        self.is_hard_state_new = False
        #: The number of the last write, or 0 if all writes are durable.
        self.last_in_flight = 0
        self._last_number = 0
        # Number of the last write that included the hard state.
        self._hard_state_number = 0
        # (number, tick at which it was submitted)
        self._in_flight: deque[tuple[int, int]] = deque()

    def submit(self, tick: int) -> int:
        """Add a write and return its number. It contains the hard state if that has changed."""
        self._last_number += 1
        if self.is_hard_state_new:
            self.is_hard_state_new = False
            self._hard_state_number = self._last_number
        self._in_flight.append((self._last_number, tick))
        self.last_in_flight = self._last_number
        return self._last_number

    def completed(self, number: int) -> None:
        """Record that all writes up to `number` are durable."""
        while self._in_flight and self._in_flight[0][0] <= number:
            self._in_flight.popleft()
        if not self._in_flight:
            self.last_in_flight = 0

    @property
    def oldest_tick(self) -> int | None:
        """The tick at which the oldest write in flight was submitted, or None."""
        return self._in_flight[0][1] if self._in_flight else None

    @property
    def is_hard_state_durable(self) -> bool:
        """Whether the current hard state is on disk."""
        return not self.is_hard_state_new and (
            not self._in_flight or self._hard_state_number < self._in_flight[0][0]
        )


class Room:
    """A budget for the log. The caller measures the disk, and calls `update` on each tick."""

    def __init__(self) -> None:
        #: Whether entries must be checked against the budget.
        self.is_limited = False
        #: The space for entries, including `reserve_bytes`. It can be negative.
        self.free_bytes = 0
        self.reserve_bytes = 0
        #: Whether the cluster rejects puts for lack of disk space. Set by the caller.
        self.are_puts_rejected = False
        #: Whether not even the first entry of a term fits. Set by the caller.
        self.is_exhausted = False
        #: Whether the lack of room has lasted for a while. Set by the caller.
        self.is_full = False
        #: The size of the data that was last refused, or 0 if it is no longer waiting for room.
        self.refused_bytes = 0
        #: The tick of the first of the consecutive refusals.
        self.refused_tick = 0
        self._needed_until_tick = 0

    def update(self, free_bytes: int, reserve_bytes: int) -> None:
        """Replace the budget. `free_bytes` excludes the entries that are not durable yet."""
        self.free_bytes, self.reserve_bytes = free_bytes, reserve_bytes
        if self.refused_bytes <= free_bytes - reserve_bytes:
            self.refused_bytes = 0
        self.is_limited = free_bytes - reserve_bytes < _AMPLE_BYTES or self.refused_bytes > 0

    def refuse(self, size_bytes: int, tick: int) -> None:
        """Record that entries or a snapshot of this size do not fit."""
        if not self.refused_bytes:
            self.refused_tick = tick
        self.refused_bytes, self.is_limited = size_bytes, True

    def admit(self, size_bytes: int, is_behind: bool, tick: int, wait_ticks: int) -> bool:
        """Return whether a follower accepts an AppendEntries with `size_bytes` of new entries.

        `is_behind` means that the leader has committed entries that this node lacks. If it has not
        done so `wait_ticks` after a refusal, it needs this node.
        """
        wanted_bytes = size_bytes or self.refused_bytes
        if not wanted_bytes:
            return True
        if self.refused_bytes and not is_behind and tick - self.refused_tick >= wait_ticks:
            self._needed_until_tick = tick + wait_ticks
        uses_reserve = self.are_puts_rejected or tick < self._needed_until_tick
        if wanted_bytes > self.free_bytes - (0 if uses_reserve else self.reserve_bytes):
            self.refuse(wanted_bytes, tick)
            return False
        self.free_bytes -= size_bytes
        self.reserve_bytes += size_bytes  # the next snapshot grows too
        self.refused_bytes = 0
        return True

    def admit_proposal(self, size_bytes: int, tick: int) -> bool:
        """Return whether a leader can append `size_bytes`. It may use its reserve.

        A smaller proposal ends a refusal only after the caller has noticed it.
        """
        if size_bytes > self.free_bytes:
            self.refuse(size_bytes, tick)
            return False
        if size_bytes >= self.refused_bytes or self.is_full:
            self.refused_bytes = 0
        self.free_bytes -= size_bytes
        return True
