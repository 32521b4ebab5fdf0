"""Clients for `raftd chaos` that test policies and schedules.

Workers fail at random. Each job must be either completed or dead-lettered, but not both, and must
not exceed its tube's attempt limit. A schedule must put exactly one job per second. Requests and
replies are recorded as in `python_clients.py`, so the model also checks unique keys.
"""

import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from raftd.client import (
    Client,
    Job,
    JobInfo,
    LostReservation,
    ScheduleInfo,
    Unreachable,
)
from raftd.lab.chaos.workload import JOIN_TIMEOUT_S, UNKNOWN_OUTCOME_ERRORS, ThreadedWorkload
from raftd.protocol.connection.url import HostPort

_TUBE = "policies"
_EXPIRING_TUBE = "policies.expiring"
_SCHEDULED_TUBE = "policies.scheduled"
_DEAD_LETTER_TUBE = "policies.dead"
_MAX_ATTEMPTS = 3
_POLICIES = {
    _TUBE: {
        "max_attempts": _MAX_ATTEMPTS,
        "backoff": [0.05, 0.2],
        "dead_letter": _DEAD_LETTER_TUBE,
        "concurrency": 8,
    },
    _EXPIRING_TUBE: {"ttl_s": 1, "on_expire": "dead_letter", "dead_letter": _DEAD_LETTER_TUBE},
    _SCHEDULED_TUBE: {
        "max_attempts": _MAX_ATTEMPTS,
        "dead_letter": _DEAD_LETTER_TUBE,
        "retain_s": 60,
    },
}
_SCHEDULE = "periodic"
_INTERVAL_MS = 1_000
_TTR_S = 4.0
_FAILURE_RATE = 0.4
_PRODUCERS = 4
_WORKERS = 3
_PREFETCH = 4
#: Mean seconds between puts. Too many jobs would slow down the check.
_PUT_PAUSE_S = 0.04
#: Polling interval for unfinished jobs, in seconds.
_CHECK_INTERVAL_S = 0.1


class PolicyWorkload(ThreadedWorkload):
    """Clients that exercise tube policies."""

    def __init__(self) -> None:
        super().__init__()
        self._policies_set = threading.Event()
        self._lock = threading.Lock()
        self._acknowledged: set[int] = set()
        self._completed: Counter[int] = Counter()
        self._possibly_completed: set[int] = set()
        self._first_schedule: ScheduleInfo | None = None  # state after the first put

    # -- interface for `run.py` -------------------------------------------------------------

    def start(self, addresses: list[HostPort]) -> None:
        names = [
            f"policy {role} {number}"
            for role, count in (("producer", _PRODUCERS), ("worker", _WORKERS))
            for number in range(count)
        ]
        clients = [self._connect(addresses, name) for name in names]
        runs: list[Callable[[], None]] = [self._set_up_and_check]
        runs += [partial(self._produce, number) for number in range(_PRODUCERS)]
        runs += [partial(self._run_worker, client) for client in clients[_PRODUCERS:]]
        self._start_threads(runs)

    def summary(self) -> dict[str, int]:
        """Return the result counters, keyed by description."""
        return {"jobs put into tubes with policies": len(self._acknowledged), **self.counts}

    # -- clients ------------------------------------------------------------------------------

    def _set_up_and_check(self) -> None:
        """Set the policies and the schedule. After the last put, check the results."""
        client = self._clients[0]
        self._retry(lambda: client.set_policies(_POLICIES))
        self._retry(
            lambda: client.set_schedule(
                _SCHEDULE,
                {"tube": _SCHEDULED_TUBE, "body": "periodic", "every_s": _INTERVAL_MS / 1000},
            )
        )
        self._policies_set.set()
        while self._first_schedule is None and not self._stop_putting.wait(_INTERVAL_MS / 1000):
            schedule = self._retry(lambda: client.schedule(_SCHEDULE))
            self._first_schedule = schedule if schedule.put else None
        self._stop_putting.wait()
        for thread in self._threads[1 : 1 + _PRODUCERS]:
            thread.join(JOIN_TIMEOUT_S)
        self._retry(lambda: client.pause_schedule(_SCHEDULE))
        self._check_jobs(client)
        self._check_schedule(client)
        self.is_done = True

    def _produce(self, number: int) -> None:
        client, random, count = self._clients[number], Random(number), 0
        self._policies_set.wait()
        while not self._stop_putting.is_set():
            count += 1
            name = f"policy producer {number} job {count}"
            if count % 10 == 0:
                self._put_one(lambda key: client.put(_EXPIRING_TUBE, key, delay=3, key=key), name)
            elif count % 10 == 5:
                self._put_one(
                    partial(self._put_unique, client, f"unique key {random.randrange(3)}"), name
                )
            else:
                self._put_one(lambda key: client.put(_TUBE, key, ttr=_TTR_S, key=key), name)
            self._stop_putting.wait(random.expovariate(1 / _PUT_PAUSE_S))

    def _put_unique(self, client: Client, unique_key: str, key: str) -> int:
        return client.put_unique(_TUBE, key, unique_key, ttr=_TTR_S, key=key).id

    def _put_one(self, put: Callable[[str], int], key: str) -> None:
        id = self._retry(lambda: put(key))
        with self._lock:
            self._acknowledged.add(id)

    def _run_worker(self, client: Client) -> None:
        random = Random(client.core.token)
        for job in client.jobs(_TUBE, _EXPIRING_TUBE, _SCHEDULED_TUBE, prefetch=_PREFETCH):
            if job.attempts >= _MAX_ATTEMPTS:
                self.problems.append(
                    f"attempts: job {job.id} was reserved after {job.attempts} failed attempts"
                )
            self._finish(job, random.random() < _FAILURE_RATE)

    def _finish(self, job: Job, fails: bool) -> None:
        try:
            if fails:
                job.fail("simulated failure")
            else:
                job.delete("done")
        except LostReservation:
            self.counts["  reservations lost"] += 1
            return
        except UNKNOWN_OUTCOME_ERRORS as error:
            if not fails and not isinstance(error, Unreachable):
                with self._lock:
                    self._possibly_completed.add(job.id)
            return
        if not fails and job.tube != _SCHEDULED_TUBE:
            with self._lock:
                self._completed[job.id] += 1

    # -- check --------------------------------------------------------------------------------

    def _check_jobs(self, client: Client) -> None:
        """Wait until each job is completed or dead-lettered, and record violations."""
        unfinished_ids = set(self._acknowledged)
        while unfinished_ids and not self._stop_working.is_set():
            for id in sorted(unfinished_ids):
                job: JobInfo | None = self._retry(partial(client.peek, id))
                with self._lock:
                    is_completed = bool(self._completed[id])
                    is_possibly_completed = id in self._possibly_completed
                if job is None and (is_completed or is_possibly_completed):
                    self.counts["  completed"] += 1
                elif job is not None and job.tube == _DEAD_LETTER_TUBE and not is_completed:
                    self.counts[f"  dead: {job.death}"] += 1
                    if job.death == "attempts" and job.death_attempts != _MAX_ATTEMPTS:
                        self.problems.append(
                            f"attempts: job {id} is dead after {job.death_attempts} attempts"
                        )
                elif job is not None and job.tube == _DEAD_LETTER_TUBE:
                    self.problems.append(f"duplicated: job {id} is both completed and dead")
                else:
                    continue  # still unfinished, or the worker has not recorded the result yet
                unfinished_ids.discard(id)
            self._stop_working.wait(_CHECK_INTERVAL_S)
        self.problems += [
            f"lost: job {id} in a tube with a policy is neither completed nor dead"
            for id in sorted(unfinished_ids)
        ]
        self.problems += [
            f"duplicated: job {id} was completed twice"
            for id, times in self._completed.items()
            if times > 1
        ]

    def _check_schedule(self, client: Client) -> None:
        schedule = self._retry(lambda: client.schedule(_SCHEDULE))
        stats = self._retry(lambda: client.stats(_SCHEDULED_TUBE))
        expected = schedule.put
        if self._first_schedule is not None and self._first_schedule.last is not None:
            expected = self._first_schedule.put + round(
                (schedule.last - self._first_schedule.last).total_seconds() * 1000 / _INTERVAL_MS
            )
        if not schedule.put == expected == stats.total_jobs or schedule.skipped:
            actual = f"{schedule.put} puts, {schedule.skipped} skipped, {stats.total_jobs} jobs"
            self.problems.append(f"schedule: expected {expected} occurrences, found {actual}")
        self.counts["jobs put by the schedule"] = schedule.put
