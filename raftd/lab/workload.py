"""Producers and workers that keep running through failures and record all results.

Each runs in its own thread with its own client. An unanswered put or delete may still have taken
effect, so it is recorded separately.
"""

import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable

from raftd.client.blocking import Client
from raftd.client.errors import LostReservation, OutcomeUnknown, TimedOut, Unreachable
from raftd.common.addresses import format_address
from raftd.protocol.connection.url import HostPort

_TUBE = "default"
_TIMEOUT_S = 20.0
_RESERVE_S = 1.0
_JOIN_TIMEOUT_S = 40.0
_POLL_S = 0.05
#: Errors after which the outcome is unknown.
_UNKNOWN_OUTCOME_ERRORS = (OutcomeUnknown, TimedOut)


class Workload:
    """Producers and workers, distributed over the listeners at `addresses`.

    `pause_s` is a producer's maximum pause between puts.
    """

    def __init__(
        self, addresses: list[HostPort], producers: int, workers: int, pause_s: float = 0.004
    ) -> None:
        self._addresses = addresses
        self._pause_s = pause_s
        #: Acknowledged jobs, with the monotonic time of the reply in seconds.
        self.acknowledged: dict[bytes, float] = {}
        #: Number of unanswered puts, which may or may not have created jobs.
        self.unanswered_puts = 0
        #: Successful deletes per job. More than one indicates a duplicate.
        self.completed: Counter[bytes] = Counter()
        #: Jobs with an unanswered delete. They may have been deleted or redelivered.
        self.possibly_completed: set[bytes] = set()
        #: Reservations per job. More than one means that a reservation expired.
        self.reservation_counts: Counter[bytes] = Counter()
        #: Unexpected exceptions that terminated a thread.
        self.errors: list[BaseException] = []
        self._stop_putting = threading.Event()
        self._stop_working = threading.Event()
        self._lock = threading.Lock()
        self._producers = [
            self._create_thread(self._produce, number) for number in range(producers)
        ]
        self._workers = [self._create_thread(self._run_worker, number) for number in range(workers)]

    def _create_thread(self, target: Callable[[int], None], number: int) -> threading.Thread:
        def run() -> None:
            try:
                target(number)
            except BaseException as error:  # would otherwise terminate only this thread
                self.errors.append(error)

        return threading.Thread(target=run, daemon=True)

    # -- interface ----------------------------------------------------------------------------

    def start(self) -> None:
        for thread in self._producers + self._workers:
            thread.start()

    def stop_putting(self) -> None:
        """Stop the producers after their current requests, without waiting."""
        self._stop_putting.set()

    def finish_putting(self) -> None:
        """Stop the producers and wait for them. Raises TimeoutError."""
        self.stop_putting()
        self._join(self._producers)

    def finish(self, timeout_s: float = 60.0) -> None:
        """Stop the producers, wait up to `timeout_s` for the queue to drain, and stop the workers.

        Raises TimeoutError if a thread does not stop. If a thread failed, re-raises its exception.
        """
        self.finish_putting()
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and self.missing() and not self.errors:
            time.sleep(_POLL_S)  # the worker threads are still deleting jobs
        self._stop_working.set()
        self._join(self._workers)
        if self.errors:
            raise self.errors[0]

    def _join(self, threads: list[threading.Thread]) -> None:
        for thread in threads:
            thread.join(_JOIN_TIMEOUT_S)
            if thread.is_alive():
                raise TimeoutError(f"a client received no reply for {_JOIN_TIMEOUT_S:g} s")

    def missing(self) -> set[bytes]:
        """Return the acknowledged jobs that have neither a successful nor an unanswered delete."""
        with self._lock:
            return set(self.acknowledged) - set(self.completed) - self.possibly_completed

    def counts(self) -> tuple[int, int]:
        """Return the number of acknowledged jobs, and how many of them are completed."""
        with self._lock:
            return len(self.acknowledged), len(self.acknowledged.keys() & self.completed.keys())

    def count_duplicates(self) -> int:
        """Return the number of duplicate successful deletes."""
        return sum(self.completed.values()) - len(self.completed)

    def longest_gap_s(self, since: float, until: float) -> float:
        """Return the longest gap between acknowledged puts across all clients, in seconds."""
        with self._lock:
            times = sorted(at for at in self.acknowledged.values() if since <= at <= until)
        return max(later - earlier for earlier, later in itertools.pairwise([since, *times, until]))

    # -- threads ------------------------------------------------------------------------------

    def _client(self, number: int) -> Client:
        """Return a client that connects to one of the nodes first and discovers the others."""
        host, port = self._addresses[number % len(self._addresses)]
        return Client(f"raftd://{format_address(host, port)}", timeout=_TIMEOUT_S)

    def _produce(self, number: int) -> None:
        pause = random.Random(number)
        with self._client(number) as client:
            for count in itertools.count(1):
                if self._stop_putting.is_set():
                    return
                body = b"producer %d job %d" % (number, count)
                try:
                    client.put(_TUBE, body)
                except _UNKNOWN_OUTCOME_ERRORS:
                    with self._lock:
                        self.unanswered_puts += 1
                    continue
                except Unreachable:
                    continue
                with self._lock:
                    self.acknowledged[body] = time.monotonic()
                self._stop_putting.wait(pause.random() * self._pause_s)

    def _run_worker(self, number: int) -> None:
        with self._client(number) as client:
            while not self._stop_working.is_set():
                try:
                    job = client.reserve(_TUBE, timeout=_RESERVE_S)
                except (Unreachable, *_UNKNOWN_OUTCOME_ERRORS):
                    continue
                if job is None:
                    continue
                with self._lock:
                    self.reservation_counts[job.body] += 1
                try:
                    job.delete()
                except LostReservation:
                    continue  # another worker has reserved the job
                except (Unreachable, *_UNKNOWN_OUTCOME_ERRORS):
                    with self._lock:
                        self.possibly_completed.add(job.body)
                    continue
                with self._lock:
                    self.completed[job.body] += 1
