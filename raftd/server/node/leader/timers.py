"""Fire the state machine's timers when there is no client traffic.

Log time advances only with new entries, so the leader appends an empty entry when a timer is due.
"""

from collections.abc import Callable

from raftd.common.clock import Clock, DelayedCall
from raftd.raft.core import Raft
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.leader.proposals import can_propose, try_propose

#: Minimum time in milliseconds between an entry and a following empty entry. This limits timers to
#: 100 entries per second.
TIMER_ENTRY_GAP_MS = 10


class TimerProposals:
    """Proposes empty entries. `wake` schedules a loop iteration."""

    def __init__(self, raft: Raft, clock: Clock, wake: Callable[[], None]) -> None:
        self._raft = raft
        self._clock = clock
        self._wake = wake
        self._timer_call: DelayedCall | None = None
        self._timer_call_at_ms = 0

    def stop(self) -> None:
        if self._timer_call is not None:
            self._timer_call.cancel()
            self._timer_call = None

    def poll(self, machine: StateMachine, now_ms: int) -> bool:
        """Append an empty entry if timers are due and no pending entry will fire them.

        Return whether an entry was appended. Call this whenever timers may have changed.
        """
        if not can_propose(self._raft, machine) or (due_ms := machine.next_due_ms()) is None:
            return False
        log = self._raft.log
        clock_ms = self._raft.clock_ms() or 0
        if log.last_index > machine.applied_index and log.last_time_ms >= due_ms:
            return False
        wait_ms = max(due_ms, log.last_time_ms + TIMER_ENTRY_GAP_MS) - clock_ms
        if wait_ms <= 0 and try_propose(self._raft, b""):
            return True
        self._wake_in(wait_ms if wait_ms > 0 else TIMER_ENTRY_GAP_MS, now_ms)
        return False

    def _wake_in(self, wait_ms: int, now_ms: int) -> None:
        """Schedule an iteration in `wait_ms`, unless an earlier one is scheduled."""
        at_ms = now_ms + wait_ms
        if self._timer_call is not None:
            if self._timer_call_at_ms <= at_ms:
                return
            self._timer_call.cancel()
        self._timer_call_at_ms = at_ms
        self._timer_call = self._clock.callLater(wait_ms / 1000, self._timer_due)

    def _timer_due(self) -> None:
        self._timer_call = None
        self._wake()
