"""Adaptive prefetching: applies the decisions of `window.py` to a worker's subscription."""

from __future__ import annotations

from functools import partial
from math import inf

from raftd.client import AsyncClient, Client, NotAuthorized, TubePolicy
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.base import Call
from raftd.client.core.reservations import Reservation, Subscription
from raftd.errors import RaftdError
from raftd.work.outcome import Attempt
from raftd.work.reserving.window import Window, allows_prefetching

#: Seconds between adjustments while the worker prefetches, and otherwise.
_OPEN_INTERVAL_S = 0.05
_CLOSED_INTERVAL_S = 0.2
#: Seconds between two readings of the policies: a constant, and an addition for each tube.
_POLICY_INTERVAL_S = 1.0
_POLICY_INTERVAL_PER_TUBE_S = 0.02


class Prefetcher:
    """The prefetching of one subscription. Use it from one thread. No method blocks."""

    def __init__(self, client: Client | AsyncClient, subscription: Subscription) -> None:
        self._client = client
        self._subscription = subscription
        self._concurrency = subscription.concurrency
        self._window = Window(self._concurrency, client._now_s)
        self._limits = _TubeLimits(client, subscription.tubes)
        #: The jobs that were running when others were handed back. The cluster no longer counts
        #: them toward the concurrency, so after a crash, prefetched jobs would fail in their place.
        self._earlier: list[Reservation] = []

    def job_ended(self, attempt: Attempt) -> None:
        self._window.job_ended(attempt.duration_s, has_group=bool(attempt.job.group))

    def adjust(self) -> float:
        """Resize the window or hand jobs back. Return the seconds until the next call."""
        self._client._invoke(self._adjust)
        return _OPEN_INTERVAL_S if self._window.is_open else _CLOSED_INTERVAL_S

    def _adjust(self, now_s: float) -> None:
        core, subscription, window = self._client.core, self._subscription, self._window
        count = window.measure(now_s)
        if subscription.is_closed or not subscription.id or not subscription.prefetch:
            return
        self._earlier = list(filter(core.is_held, self._earlier))
        if count and (self._earlier or not core.spares_prefetched or self._limits.exist(now_s)):
            count = 0
        # The client raises the concurrency if finished jobs stay reserved, as at the memory limit.
        is_backed_up = window.is_open and subscription.concurrency > self._concurrency
        size = window.resize(count, subscription.unsent_credit < 0, now_s)
        waited_s = now_s - subscription.ready[0].arrived_s if subscription.ready else 0.0
        if is_backed_up or window.must_hand_back(waited_s, now_s):
            if core.hand_back(subscription, self._concurrency, now_s):
                window.close()
                self._earlier = core.find_delivered(subscription)
        elif size != subscription.prefetch:
            core.set_prefetch(subscription, size, now_s)


class _TubeLimits:
    """The tubes whose policies may rule out prefetching. Policies are read in the background."""

    def __init__(self, client: Client | AsyncClient, tubes: list[str]) -> None:
        self._client = client
        self._tubes = tubes
        self._interval_s = _POLICY_INTERVAL_S + _POLICY_INTERVAL_PER_TUBE_S * len(tubes)
        self._limited = set(tubes)
        self._pending_reads = 0
        self._next_read_s = -inf

    def exist(self, now_s: float) -> bool:
        """Return whether a tube has a limit or an unknown policy. Hold the client's lock."""
        if now_s >= self._next_read_s and not self._pending_reads:
            if now_s >= self._next_read_s + self._interval_s:  # the last reading is outdated
                self._limited = set(self._tubes)
            self._next_read_s = now_s + self._interval_s
            self._pending_reads = len(self._tubes)
            for tube in self._tubes:
                call = tube_calls.policy(tube)
                self._client._submit(call, partial(self._policy_received, tube, call))
        return bool(self._limited)

    def _policy_received(self, tube: str, call: Call[TubePolicy | None], reply: object) -> None:
        self._pending_reads -= 1
        self._limited.add(tube)
        try:
            found = call.parse(reply)
        except NotAuthorized:
            self._next_read_s = inf  # the node logs each rejected request
        except RaftdError:
            pass
        else:
            if found is None or allows_prefetching(found.policy):
                self._limited.remove(tube)
