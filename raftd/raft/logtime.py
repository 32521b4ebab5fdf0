"""Log time: the clock of the replicated state.

The state machine sees log time only through entry timestamps. When a leader is elected, its log
clock starts at the maximum of the last timestamp in its log and the voters' estimates, and then
follows its monotonic clock. Every AppendEntries contains the leader's log time. Every other node
estimates log time as the newest value received plus the time elapsed on its own monotonic clock. As
a result, an election does not shorten reservations, time passes during an outage, and changing the
wall clock has no effect while at least one node is running.

If no voter has an estimate, all of them have just started. Each voter then derives log time from
its system clocks (`raftd/server/node/wall_clock.py`), and the leader uses the lower median: a clock
that is far ahead or behind has no effect while the other voters agree.

An estimate never decreases. A delayed message can contain a value that is older than the estimate,
and a fast clock can be ahead of the leader's. In both cases the estimate does not change until the
leader's clock has passed it.
"""

from collections.abc import Iterable


class LogClock:
    """The log clock of a node. `now_ms` is always the node's monotonic clock."""

    def __init__(self) -> None:
        self._term = 0
        self._received_ms: int | None = None
        self._received_at_ms = 0
        # Lower bound for estimates: the estimate at the time `_received_ms` arrived.
        self._min_ms = 0

    def estimate_ms(self, now_ms: int) -> int | None:
        """Return the estimated log time, or None if no log time has been received yet."""
        if self._received_ms is None:
            return None
        elapsed_ms = now_ms - self._received_at_ms
        estimate_ms = self._received_ms + elapsed_ms if elapsed_ms > 0 else self._received_ms
        return estimate_ms if estimate_ms > self._min_ms else self._min_ms

    def leader_clock_received(self, term: int, clock_ms: int, now_ms: int) -> None:
        """Update the estimate with the log time in an AppendEntries. Older values are ignored."""
        if self._received_ms is not None and (term, clock_ms) < (self._term, self._received_ms):
            return
        self._min_ms = self.estimate_ms(now_ms) or 0
        self._term, self._received_ms, self._received_at_ms = term, clock_ms, now_ms

    def start_as_leader(
        self,
        term: int,
        last_stamp_ms: int,
        estimates: Iterable[int | None],
        wall_clocks_ms: Iterable[int],
        now_ms: int,
    ) -> None:
        """Start the clock of a new leader.

        `wall_clocks_ms` holds the log times derived from the voters' system clocks. They are used
        only if no node has an estimate.
        """
        known = [estimate for estimate in estimates if estimate is not None]
        # Use the lower median: a low log time only delays timers; a high one expires jobs early.
        clocks_ms = sorted(wall_clocks_ms)
        start_ms = max(known) if known else clocks_ms[(len(clocks_ms) - 1) // 2]
        self._term, self._received_at_ms = term, now_ms
        self._min_ms = self._received_ms = max(last_stamp_ms, start_ms)
