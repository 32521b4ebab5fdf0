"""The source of a worker's jobs: a subscription or a burst."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from raftd.client import AsyncClient, Client
from raftd.work.bridge import run_blocking
from raftd.work.heartbeat import Heartbeat
from raftd.work.options import WorkOptions
from raftd.work.outcome import Attempt
from raftd.work.reserving.burst import Burst
from raftd.work.reserving.prefetch import Prefetcher

#: Seconds between adjustments of a worker that does not adapt its prefetching.
_ADJUST_INTERVAL_S = 0.2


class JobSource:
    """The jobs of a process. `on_slot` is called for each further job that it may run at once.

    A replacement starts with fewer slots than `--threads`, and receives the others as the jobs of
    its predecessors end. Call `adjust` and `job_ended` from one thread. `Attempt` starts the
    time limit of a job.
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        options: WorkOptions,
        heartbeat: Heartbeat,
        on_slot: Callable[[], object],
    ) -> None:
        self._client = client
        self._options = options
        self._heartbeat = heartbeat
        self._on_slot = on_slot
        self._slots = 0
        self._prefetcher: Prefetcher | None = None
        self._subscription = None
        #: Waits for the next job, and returns None after `stop`. Await it for an AsyncClient.
        self.reserve: Callable[[], Any]
        self.stop: Callable[[], None]
        if options.is_burst:
            burst = Burst(client, options.tubes, has_predecessors=self._lacks_slots)
            self.reserve, self.stop = burst.reserve, burst.stop
            if isinstance(client, Client):
                self.reserve = partial(_reserve_blocking, burst, threading.Lock())
        else:
            slots = heartbeat.slots
            jobs: Any = client.jobs(
                *options.tubes,
                prefetch=self._count_reserved(slots),
                concurrency=slots,
                auto_start=False,
            )
            self.reserve = partial(next if isinstance(client, Client) else anext, jobs, None)
            self.stop, self._subscription = jobs.stop, jobs._subscription

    def job_ended(self, attempt: Attempt) -> None:
        if self._prefetcher is not None:
            self._prefetcher.job_ended(attempt)

    def adjust(self) -> float:
        """Add new slots, and adapt the prefetching. Return the seconds until the next call."""
        if (added := self._heartbeat.slots - self._slots) > 0:
            self._slots += added
            self._client._invoke(self._resize_subscription)
            for _ in range(added):
                self._on_slot()
        return _ADJUST_INTERVAL_S if self._prefetcher is None else self._prefetcher.adjust()

    def _resize_subscription(self, now_s: float) -> None:
        if (subscription := self._subscription) is not None and not subscription.is_closed:
            subscription.concurrency = self._slots
            self._client.core.set_prefetch(subscription, self._count_reserved(self._slots), now_s)
            if self._options.adapts_prefetch and not self._lacks_slots():
                self._prefetcher = Prefetcher(self._client, subscription)

    def _lacks_slots(self) -> bool:
        return self._slots < self._options.concurrency

    def _count_reserved(self, slots: int) -> int:
        return slots + self._options.prefetch - self._options.concurrency


def _reserve_blocking(burst: Burst, lock: threading.Lock) -> Any:
    with lock:
        return run_blocking(burst.reserve())
