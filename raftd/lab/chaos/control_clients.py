"""Clients for `raftd chaos` that cancel jobs, exceed time limits and wait for outcomes.

Each producer puts a job, perhaps cancels it, and waits for it without a timeout. A header selects
whether the worker succeeds, fails or hangs. `control_checks.py` checks their records.
"""

import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random

from raftd.client import Client, Job, NotFound
from raftd.lab.chaos.control_checks import MAX_ATTEMPTS, ControlledJob, Course, check
from raftd.lab.chaos.workload import ThreadedWorkload, perform
from raftd.protocol.connection.url import HostPort

_TUBE = "control"
_TIME_LIMIT_S = 0.4
_POLICY = {"max_attempts": MAX_ATTEMPTS, "time_limit_s": _TIME_LIMIT_S, "retain_s": 3_600}
_COURSES: dict[Course, int] = {"succeed": 8, "fail": 3, "hang": 3, "expire": 1, "remove": 1}
_CANCEL_RATE = 0.4
_TTR_S = 4.0
_NEVER_S = 86_400
#: Maximum duration of an attempt that does not hang, and maximum time until a cancel, in seconds.
_MAX_WORK_S = 0.1
_MAX_CANCEL_DELAY_S = 0.3
_PRODUCERS = 6
_WORKERS = 3
_PREFETCH = 2
#: Polling interval for hanging handlers, in seconds.
_CHECK_INTERVAL_S = 0.05


class ControlWorkload(ThreadedWorkload):
    """Clients that exercise cancels, time limits and waits. Call `check` at the end of the run."""

    def __init__(self) -> None:
        super().__init__()
        self._policy_set = threading.Event()
        self._jobs: dict[str, ControlledJob] = {}  # by name
        self._timed_out: list[int] = []  # the job of each attempt that exceeded its time limit

    def start(self, addresses: list[HostPort]) -> None:
        producers = [self._connect(addresses, f"control producer {n}") for n in range(_PRODUCERS)]
        workers = [self._connect(addresses, f"control worker {n}") for n in range(_WORKERS)]
        runs: list[Callable[[], None]] = [self._supervise]
        runs += [partial(self._produce, *producer) for producer in enumerate(producers)]
        runs += [partial(self._run_worker, client) for client in workers]
        self._start_threads(runs)

    def check(self) -> None:
        """Add the violations to `problems`, and the numbers of checks to `counts`."""
        jobs = [job for job in list(self._jobs.values()) if job.id]
        outcomes = ("done", "dead", "cancelled", "expired", "removed")
        self.counts = Counter({"waits checked": len(jobs), **{f"  {name}": 0 for name in outcomes}})
        self.problems += check(jobs, self.calls, self.counts)
        self.counts["attempts stopped by a time limit"] = len(self._timed_out)

    def _supervise(self) -> None:
        """Set the policy. Then wait until all waits have ended and no handler hangs."""
        self._retry(lambda: self._clients[0].set_policy(_TUBE, _POLICY))
        self._policy_set.set()
        self._stop_putting.wait()
        for thread in self._threads[1 : 1 + _PRODUCERS]:
            thread.join()
        while any(job.hanging for job in self._jobs.values()):
            if self._stop_working.wait(_CHECK_INTERVAL_S):
                return
        self.is_done = True

    # -- producers ----------------------------------------------------------------------------

    def _produce(self, number: int, client: Client) -> None:
        random = Random(client.core.token)
        self._policy_set.wait()
        for name in (f"control producer {number} job {n}" for n in count()):
            if self._stop_putting.is_set():
                return
            (course,) = random.choices(list(_COURSES), list(_COURSES.values()))
            job = self._jobs[name] = ControlledJob(name, course)
            job.id = self._retry(partial(_put, client, job))
            if course == "remove":
                with suppress(NotFound):  # an earlier try has deleted it
                    self._retry(partial(client.delete, job.id))
            elif random.random() < _CANCEL_RATE:
                self._stop_working.wait(random.uniform(0, _MAX_CANCEL_DELAY_S))
                job.cancelled = perform(partial(client.cancel, job.id))
            job.result = client.wait(job.id)

    # -- workers ------------------------------------------------------------------------------

    def _run_worker(self, client: Client) -> None:
        random = Random(client.core.token)
        for job in client.jobs(_TUBE, prefetch=_PREFETCH):
            record, course = self._jobs[job.body.decode()], job.headers["course"]
            record.tokens.append(job.token)
            if course == "hang":
                self._hang(job, record)
            else:
                self._stop_working.wait(random.uniform(0, _MAX_WORK_S))
            if course != "succeed":
                perform(partial(job.fail, "simulated failure"))
            elif job.cancelled and random.random() < 0.5:
                perform(job.release)
            elif (effect := perform(partial(job.delete, job.body))) != "no":
                record.completed = "yes" if record.completed == "yes" else effect

    def _hang(self, job: Job, record: ControlledJob) -> None:
        """Block until the attempt is stopped. The client keeps touching the job."""
        stopped = threading.Event()
        record.hanging.add(job.token)
        job.on_lost(stopped.set)
        job.on_cancelled(stopped.set)
        while not stopped.wait(_CHECK_INTERVAL_S):
            if self._stop_working.is_set():
                break
        record.hanging.discard(job.token)
        if job.timed_out:
            self._timed_out.append(job.id)


def _put(client: Client, job: ControlledJob) -> int:
    return client.put(
        _TUBE,
        job.name,
        delay=_NEVER_S if job.course in ("expire", "remove") else 0,
        ttr=_TTR_S,
        ttl=_MAX_CANCEL_DELAY_S if job.course == "expire" else None,
        key=job.name,
        headers={"course": job.course},
    )
