"""Check that log time keeps pace with real time, even after restarts with wrong clocks."""

from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS

#: Tolerance for log time in milliseconds. Estimates are inexact, and nodes persist their clock
#: readings only after log time has drifted from them by one second.
_SLACK_MS = 2_000
#: Tolerance for clock drift, as a fraction of the elapsed time.
_MAX_DRIFT = 0.04


class LogTimeCheck:
    """A check that each new leader's log time is consistent with that of earlier leaders.

    Log time may jump ahead only if so many machines have rebooted that the new leader must rely on
    wall clocks. It may fall behind only if at least one machine has rebooted.
    """

    def __init__(self) -> None:
        self._log_ms = 0.0
        self._at_us = 0
        self._is_behind_allowed = False

    def find_problem(self, leader: Process, running: dict[int, Process]) -> str:
        """Check a new leader's log time. Return a description of the problem, or "" if none."""
        now_us = leader.world.scheduler.now_us
        log_ms = leader.node.raft.clock_ms() or 0
        expected_ms = self._log_ms + (now_us - self._at_us) / US_PER_MS
        ahead_ms = round(log_ms - expected_ms)
        slack_ms = _SLACK_MS + _MAX_DRIFT * now_us / US_PER_MS
        is_first = not self._log_ms
        if is_first or ahead_ms > 0:
            self._log_ms, self._at_us = log_ms, now_us
        voters = leader.node.raft.voters
        without_log_time = [
            node
            for node in voters
            if node not in running
            or not _has_stored_log_time(running[node], expected_ms + slack_ms)
        ]
        self._is_behind_allowed |= bool(without_log_time) and not is_first
        quorum = len(voters) // 2 + 1
        if not is_first and ahead_ms > slack_ms and len(without_log_time) <= quorum // 2:
            return f"log time of node {leader.node_id} is {ahead_ms} ms ahead of elapsed time"
        if not is_first and ahead_ms < -slack_ms and not self._is_behind_allowed:
            return f"log time of node {leader.node_id} is {-ahead_ms} ms behind elapsed time"
        return ""


def _has_stored_log_time(process: Process, max_ms: float) -> bool:
    """Return whether the node has stored an earlier leader's log time since its machine booted.

    A time above `max_ms` is the new leader's own. It can store that before it reports its election.
    """
    clocks = process.store.identity.clocks
    boot = process.world.boot_clock(process.node_id)
    return clocks is not None and clocks.boot_id == boot.id and clocks.log_ms <= max_ms
