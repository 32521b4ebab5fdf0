"""Writes that are not durable yet."""

from __future__ import annotations

from collections import deque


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
