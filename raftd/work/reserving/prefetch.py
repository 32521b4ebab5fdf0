"""Adaptive prefetching: how many jobs a worker reserves in advance, and when it hands them back.

Prefetching hides the commit between two jobs, which matters only if the jobs are short. A
prefetched job is unavailable to other workers, so a worker holds only the jobs that it expects to
start within milliseconds, and hands them back if that expectation fails.

`Window` decides, without a clock or I/O. `Prefetcher` applies the decisions to a subscription.
"""

from collections.abc import Sequence
from functools import partial
from math import inf

from raftd.client import Client, PolicyDocument, internal
from raftd.client.brokers.policy_reader import request_policy
from raftd.client.core.core import Core
from raftd.client.core.reservations import Subscription
from raftd.common.limits import MAX_CREDIT
from raftd.work.outcome import Attempt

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


#: Seconds between adjustments while the worker prefetches, and otherwise.
_OPEN_INTERVAL_S = 0.05
_CLOSED_INTERVAL_S = 0.2
#: Seconds between two readings of the policies: a constant, and an addition for each tube.
_POLICY_INTERVAL_S = 1.0
_POLICY_INTERVAL_PER_TUBE_S = 0.02


class Prefetcher:
    """The prefetching of a subscription to `tubes`. Use it from one thread. No method blocks."""

    def __init__(
        self, client: Client, subscription: Subscription, tubes: Sequence[str], now_s: float
    ) -> None:
        self._client = client
        self._subscription = subscription
        self._concurrency = subscription.concurrency
        self._window = Window(self._concurrency, now_s)
        self._limits = _TubeLimits(client, tubes)

    def job_ended(self, attempt: Attempt) -> None:
        self._window.job_ended(attempt.duration_s, has_group=bool(attempt.job.group))

    def adjust(self) -> float:
        """Resize the window or hand jobs back. Return the seconds until the next call."""
        internal.run_in_core(self._client, self._adjust)
        return _OPEN_INTERVAL_S if self._window.is_open else _CLOSED_INTERVAL_S

    def _adjust(self, core: Core, now_s: float) -> None:
        subscription, window = self._subscription, self._window
        count = window.measure(now_s)
        if subscription.is_closed or not subscription.id or not subscription.prefetch:
            return
        has_earlier_jobs = core.has_earlier_jobs(subscription)
        if count and (has_earlier_jobs or self._limits.exist(now_s)):
            count = 0
        # The client raises the concurrency if finished jobs stay reserved, as at the memory limit.
        is_backed_up = window.is_open and subscription.concurrency > self._concurrency
        size = window.resize(count, subscription.unsent_credit < 0, now_s)
        waited_s = now_s - subscription.ready[0].arrived_s if subscription.ready else 0.0
        if is_backed_up or window.must_hand_back(waited_s, now_s):
            if core.hand_back(subscription, self._concurrency, now_s):
                window.close()
        elif size != subscription.prefetch:
            core.set_prefetch(subscription, size, now_s)


class _TubeLimits:
    """The tubes whose policies may rule out prefetching. Policies are read in the background."""

    def __init__(self, client: Client, tubes: Sequence[str]) -> None:
        self._client = client
        self._tubes = tubes
        self._interval_s = _POLICY_INTERVAL_S + _POLICY_INTERVAL_PER_TUBE_S * len(tubes)
        self._limited = set(tubes)
        self._pending_reads = 0
        self._next_read_s = -inf

    def exist(self, now_s: float) -> bool:
        """Return whether a tube has a limit or an unknown policy. Call this in the core."""
        if now_s >= self._next_read_s and not self._pending_reads:
            if now_s >= self._next_read_s + self._interval_s:  # the last reading is outdated
                self._limited = set(self._tubes)
            self._next_read_s = now_s + self._interval_s
            self._pending_reads = len(self._tubes)
            for tube in self._tubes:
                request_policy(self._client, tube, partial(self._policy_received, tube))
        return bool(self._limited)

    def _policy_received(self, tube: str, policy: PolicyDocument | None) -> None:
        self._pending_reads -= 1
        if policy is not None and allows_prefetching(policy):
            self._limited.discard(tube)
        else:
            self._limited.add(tube)
