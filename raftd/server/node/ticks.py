"""Timekeeping for a node: its clocks and Raft's ticks."""

from raftd.common.histogram import LATENCIES, Histogram
from raftd.common.limits import TICK_MS
from raftd.server.node.state import NodeState
from raftd.server.node.wall_clock import SystemClocks

#: Pauses longer than this many seconds are logged.
LONG_PAUSE_S = 1.0


class Ticks:
    """Counts a node's ticks on each call to `Node.tick` and whenever input arrives."""

    def __init__(self, node: NodeState, clocks: SystemClocks) -> None:
        self._node = node
        self._environment = environment = node.environment
        self._raft = raft = node.raft
        self._clocks = clocks
        #: How late `tick` was called, in seconds.
        self.delay_s = Histogram(LATENCIES)
        #: Number of ticks until the next call to `Node.tick`.
        self.remaining = 1
        #: Monotonic time up to which ticks have been counted.
        self._counted_ms = int(environment.clock.seconds() * 1000)
        clocks.set_time(self._counted_ms, int(environment.wall_s() * 1000))
        clocks.restore()
        raft.set_time(self._counted_ms, clocks.log_ms)

    def set_time(self) -> int:
        """Update the time in Raft and the clocks. Return the monotonic time in milliseconds."""
        now_ms = int(self._environment.clock.seconds() * 1000)
        if now_ms != self._raft.now_ms:
            self._clocks.set_time(now_ms, int(self._environment.wall_s() * 1000))
            self._raft.set_time(now_ms, self._clocks.log_ms)
        return self._raft.now_ms

    def advance(self, early_ms: int = 0) -> int:
        """Set the time and count the elapsed ticks, up to the number scheduled.

        The cap ensures that time during which the process was suspended is not counted.
        `early_ms` is the tolerance for early ticks. Return the monotonic time.
        """
        now_ms = self.set_time()
        if now_ms + early_ms - self._counted_ms >= TICK_MS and self.remaining:
            ticks = min(self.remaining, (now_ms + early_ms - self._counted_ms) // TICK_MS)
            self.remaining -= ticks
            self._counted_ms += ticks * TICK_MS
            self._raft.tick(ticks)
        return now_ms

    def tick(self) -> int:
        """Process elapsed ticks and record the timer's delay. Return the monotonic time."""
        due_ms = self._counted_ms + self.remaining * TICK_MS
        now_ms = self._counted_ms = self.advance(TICK_MS // 2)  # timers are not exact
        delay_s = max(0, now_ms - due_ms) / 1000
        self.delay_s.observe(delay_s)
        if delay_s > LONG_PAUSE_S:
            text = (
                f"the event loop was paused for {delay_s:.1f} s: the machine is overloaded, or the "
                "process was suspended"
            )
            self._node.note(text, is_warning=True)
        return now_ms

    def limit(self, ticks: int, now_ms: int) -> None:
        """Ensure that the next call to `Node.tick` is due within `ticks` ticks."""
        if self.remaining > ticks:
            self.remaining = ticks
            self._environment.schedule_earlier((self._counted_ms + ticks * TICK_MS - now_ms) / 1000)
