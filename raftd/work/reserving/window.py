"""The default number of jobs that a worker prefetches. This module has no clock and no I/O.

Prefetching hides the commit between two jobs, which matters only if the jobs are short. A
prefetched job is unavailable to other workers, so a worker holds only the jobs that it expects to
start within milliseconds, and hands them back if that expectation fails.
"""

from __future__ import annotations

from math import inf

from raftd.client import PolicyDocument
from raftd.limits import MAX_CREDIT

#: Seconds for which the prefetched jobs may occupy the handlers. Longer jobs are not prefetched.
_AHEAD_S = 0.02
#: Prefetch at most as many jobs as have recently ended in this time, so that a worker with few jobs
#: does not prefetch.
_THROUGHPUT_S = 0.05
#: Maximum number of prefetched jobs.
MAX_PREFETCHED = 128
#: Seconds after which a prefetched job that has not started is handed back.
MAX_WAIT_S = 0.1
#: Seconds after the last prefetching until unused credit is withdrawn.
_SETTLE_S = 1.0
#: Seconds without prefetching after a job that has a group. A job that is handed back would cost
#: its group a turn.
_GROUP_PAUSE_S = 60.0


def allows_prefetching(policy: PolicyDocument) -> bool:
    """Return whether prefetching preserves the limits of a tube.

    A prefetched job counts toward the limits on reservations. It can also start before the outcome
    of the previous job is committed, so after a crash it could run again despite `max_attempts=1`.
    """
    is_limited = policy.rate or policy.concurrency or policy.group_concurrency or policy.ordered
    return not is_limited and policy.max_attempts != 1


class Window:
    """The number of jobs to reserve, for a worker that runs `concurrency` jobs at a time."""

    def __init__(self, concurrency: int, now_s: float) -> None:
        self._concurrency = concurrency
        #: The number of jobs that have ended since `_measured_s`, and their total duration.
        self._jobs = 0
        self._busy_s = 0.0
        self._measured_s = now_s
        self._has_seen_group = False
        self._paused_until_s = -inf
        #: Time of the last prefetching, or None if the cluster has no credit left from it.
        self._prefetched_s: float | None = None

    @property
    def is_open(self) -> bool:
        """Whether the worker may have prefetched jobs, or may still receive some."""
        return self._prefetched_s is not None

    def job_ended(self, duration_s: float, has_group: bool) -> None:
        self._jobs += 1
        self._busy_s += duration_s
        self._has_seen_group |= has_group

    def measure(self, now_s: float) -> int:
        """Return the number of jobs worth prefetching, judging by the jobs since the last call."""
        jobs, busy_s, elapsed_s = self._jobs, self._busy_s, now_s - self._measured_s
        self._jobs, self._busy_s, self._measured_s = 0, 0.0, now_s
        if self._has_seen_group:
            self._has_seen_group, self._paused_until_s = False, now_s + _GROUP_PAUSE_S
        if now_s < self._paused_until_s or busy_s >= jobs * _AHEAD_S:
            return 0
        by_duration = self._concurrency * _AHEAD_S * jobs / busy_s if busy_s else inf
        by_throughput = jobs * _THROUGHPUT_S / max(elapsed_s, _THROUGHPUT_S)
        return int(min(by_duration, by_throughput, MAX_PREFETCHED, MAX_CREDIT - self._concurrency))

    def resize(self, prefetched: int, has_unused_credit: bool, now_s: float) -> int:
        """Return the number of jobs to reserve, including `prefetched` jobs."""
        if prefetched:
            self._prefetched_s = now_s
        elif self._is_settled(now_s) and not has_unused_credit:
            self.close()
        return self._concurrency + prefetched

    def must_hand_back(self, waited_s: float, now_s: float) -> bool:
        """Return whether to give up jobs and credit. The oldest job has waited for `waited_s`."""
        return self.is_open and (waited_s >= MAX_WAIT_S or self._is_settled(now_s))

    def close(self) -> None:
        self._prefetched_s = None

    def _is_settled(self, now_s: float) -> bool:
        return self._prefetched_s is not None and now_s >= self._prefetched_s + _SETTLE_S
