"""The source of a worker's jobs, a subscription or a burst, and the limits of a process."""

import queue
import threading
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

from raftd.client import Client, Job, Jobs, RaftdError, internal
from raftd.client.core.core import Core
from raftd.client.core.reservations import Subscription
from raftd.common.system.memory import measure_own_peak_bytes
from raftd.work.control import CHECK_INTERVAL_S
from raftd.work.heartbeat import Heartbeat
from raftd.work.options import WorkOptions, log
from raftd.work.outcome import Attempt
from raftd.work.reserving.burst import Burst
from raftd.work.reserving.prefetch import Prefetcher


class JobSource:
    """The jobs of a process, until `--max-jobs` or `--max-memory`. Each job occupies a slot.

    A replacement starts with fewer slots than `--concurrency`, and receives the others as the jobs
    of its predecessors end. Only the control thread may call `adjust` and `job_ended`.
    """

    def __init__(self, client: Client, options: WorkOptions, heartbeat: Heartbeat) -> None:
        self._client = client
        self._options = options
        self._heartbeat = heartbeat
        self._slots = 0
        #: An item for each free slot, or the job that `refill` has left for it. This is faster than
        #: a semaphore.
        self._free_slots: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._requested = count(1)
        self._taken = count(1)
        self._has_ended = False
        self._on_change: Callable[[], object] = lambda: None
        self._prefetcher: Prefetcher | None = None
        self._burst_lock = threading.Lock()
        #: Keeps the tubes from expiring while the process has jobs but no other subscription.
        self._watch = self._watch_tubes() if options.is_burst else None
        self._jobs: Burst | Jobs
        if options.is_burst:
            self._jobs = Burst(
                client,
                options.tubes,
                has_predecessors=self._lacks_slots,
                journal=options.burst_journal,
            )
        else:
            slots, reserved = heartbeat.slots, self._count_reserved(heartbeat.slots)
            self._jobs = client.jobs(
                *options.tubes, prefetch=reserved, concurrency=slots, auto_start=False
            )

    @property
    def is_drained(self) -> bool:
        """Whether no further job will arrive, and all slots are free."""
        return self._has_ended and self._free_slots.qsize() == self._slots

    @property
    def has_ended(self) -> bool:
        return self._has_ended

    def watch(self, on_change: Callable[[], object]) -> None:
        """Call `on_change` when a job arrives or a slot becomes free. A burst cannot do this."""
        assert isinstance(self._jobs, Jobs)
        self._on_change = on_change
        self._jobs.on_arrival(on_change)

    def take(self, wait: bool) -> Job | None:
        """Return a job, or None if the source has ended. Without `wait`, also if none can start."""
        if not wait and (self._has_ended or self._free_slots.empty()):
            return None
        if (job := self._free_slots.get() or self._reserve(wait)) is None:
            self._free_slots.put(None)
            return None
        if next(self._taken) == self._options.max_jobs:
            self._retire(f"reached --max-jobs {self._options.max_jobs}")
        return job

    def refill(self, tubes: Container[str]) -> Job | None:
        """Return a prefetched job of `tubes` for the slot of an ended job, or free that slot.

        A job of another tube goes with the slot to the thread that waits for it in `take`.
        """
        job = None
        if isinstance(self._jobs, Jobs) and not (self._has_ended or self._options.max_jobs):
            with suppress(RaftdError):  # `take` raises it again
                job = self._jobs.get_nowait()
        if job is not None and job.tube in tubes:
            return job
        self._free_slots.put(job)
        return None

    def _reserve(self, wait: bool) -> Job | None:
        if wait and next(self._requested) > (self._options.max_jobs or inf):
            return None  # other threads wait for the last jobs of this process
        if isinstance(self._jobs, Jobs):
            return next(self._jobs, None) if wait else self._jobs.get_nowait()
        with self._burst_lock:
            if (job := self._jobs.reserve()) is None:
                self.stop()
            return job

    def return_credit(self, attempt: Attempt) -> None:
        """Ask for the next job if the reservation of `attempt` has ended before its function."""
        subscription = attempt.reservation.subscription
        if subscription is not None and attempt.reservation in subscription.lost_jobs:
            internal.run_in_core(self._client, partial(_return_credit, subscription))

    def free_slot(self) -> None:
        self._free_slots.put(None)
        self._on_change()

    def check_memory(self) -> None:
        """Measure the memory. Call this after a job, so that each process makes progress."""
        max_mib = self._options.max_memory_mib
        if max_mib is not None and (used_mib := measure_own_peak_bytes() / (1 << 20)) > max_mib:
            self._retire(f"exceeded --max-memory {max_mib} with {used_mib:.0f} MiB")

    def _retire(self, reason: str) -> None:
        if not self._heartbeat.is_retiring:
            self._heartbeat.retire()
            self._watch = self._watch or self._watch_tubes()
            log.info("this process has %s; it exits when its running jobs have finished", reason)
        self.stop()

    def _watch_tubes(self) -> Jobs:
        return internal.watch(self._client, self._options.tubes)

    def stop(self) -> None:
        self._has_ended = True
        self._jobs.stop()

    def close(self) -> None:
        if isinstance(self._jobs, Burst):
            self._jobs.close()

    def job_ended(self, attempt: Attempt) -> None:
        if self._prefetcher is not None:
            self._prefetcher.job_ended(attempt)

    def adjust(self) -> float:
        """Add new slots, and adapt the prefetching. Return the seconds until the next call."""
        if (added := self._heartbeat.slots - self._slots) > 0:
            self._slots += added
            internal.run_in_core(self._client, self._resize_subscription)
            for _ in range(added):
                self.free_slot()
        return CHECK_INTERVAL_S if self._prefetcher is None else self._prefetcher.adjust()

    def _resize_subscription(self, core: Core, now_s: float) -> None:
        if isinstance(self._jobs, Jobs) and not self._has_ended:
            subscription = internal.find_subscription(self._jobs)
            subscription.concurrency = self._slots
            core.set_prefetch(subscription, self._count_reserved(self._slots), now_s)
            if self._options.adapts_prefetch and not self._lacks_slots():
                self._prefetcher = Prefetcher(
                    self._client, subscription, self._options.tubes, now_s
                )

    def _lacks_slots(self) -> bool:
        return self._slots < self._options.concurrency

    def _count_reserved(self, slots: int) -> int:
        return slots + self._options.prefetch - self._options.concurrency


def _return_credit(subscription: Subscription, core: Core, now_s: float) -> None:
    subscription.return_withheld_credit()
    if not (subscription.ready or subscription.is_closed):  # otherwise, credit can be collected
        core.set_prefetch(subscription, subscription.prefetch, now_s)
