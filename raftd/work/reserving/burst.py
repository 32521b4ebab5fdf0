"""Reserve jobs until none is ready, and none that waits for other jobs can still run.

A burst relies on other workers for the jobs that they have reserved, and for children in other
tubes. It waits neither for an operator nor for a delay, even indirectly, except for the delay of a
job that has lacked room.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from math import ceil, inf
from time import monotonic

from raftd.client import Children, Client, Job, JobInfo, Refused, internal
from raftd.client.brokers.policy_reader import find_unreadable, read_policy
from raftd.client.calls import jobs as job_calls
from raftd.client.calls.rights import read_rights
from raftd.common.limits import MAX_GROUPS_LISTED, MAX_TUBES_PER_REQUEST
from raftd.work.options import log
from raftd.work.reserving.postponed_jobs import PostponedJobs

#: Number of a parent's pending children in one tube that are examined.
_MAX_CHILDREN = 100
#: Parents that are nested more deeply are assumed to make progress.
_MAX_DEPTH = 20


class DependentJobs:
    """The blocked and waiting jobs of `tubes`. Without `trusts_others`, no other worker counts."""

    def __init__(self, client: Client, tubes: Sequence[str], trusts_others: bool) -> None:
        self._client = client
        self._tubes = list(tubes)
        self._trusts_others = trusts_others
        #: The job that the last call has found, so that the next call needs no search.
        self._awaited: JobInfo | None = None
        #: A clause for the log if children can be paused or delayed in a hidden tube.
        self._limit: str | None = None

    def find_expected(self) -> str:
        """Describe a job or group that can still become available, or return ""."""
        if self._awaited is not None and self._is_still_expected(self._awaited):
            return self._describe(self._awaited)
        unreadable = find_unreadable(self._client)
        for tube in [tube for tube in self._tubes if tube not in unreadable]:
            try:
                if description := self._find_in(tube):
                    return description
            except Refused:  # the user may not read the tube
                self._tubes.remove(tube)
        return ""

    def _is_still_expected(self, old: JobInfo) -> bool:
        job = self._awaited = self._client.peek(old.id)
        if job is None or job.state != "delayed":
            return False
        return job.children != old.children or self._can_proceed(job, 0)

    def _find_in(self, tube: str) -> str:
        stats = self._client.stats(tube)
        if stats is None or stats.pause_left:
            return ""
        if self._trusts_others and stats.blocked and stats.reserved:
            groups = self._client.groups(tube, MAX_GROUPS_LISTED)
            if len(groups) < stats.groups or any(g.blocked and g.reserved for g in groups):
                return f"the blocked jobs in tube {tube}"
        if stats.delayed:
            for job in self._search(tube, 0):
                if self._can_proceed(job, 0):
                    self._awaited = job
                    return self._describe(job)
        return ""

    def _describe(self, job: JobInfo) -> str:
        if job.waits_for != "children":
            return _describe(job)
        if self._limit is None:
            self._limit = internal.call(self._client, read_rights()).describe_limit()
        return _describe(job) + self._limit

    def _can_proceed(self, job: JobInfo, depth: int) -> bool:
        """Return whether workers alone will complete a job."""
        if (
            job.awaits.startswith(internal.checkpoint_names.RESULT)
            and job.children is not None
            and job.children.pending
        ):
            return self._can_children_end(job.id, job.children, depth)
        if job.state == "buried" or (job.state == "delayed" and job.left):
            return False
        if job.waits_for == "group":
            groups = self._client.groups(job.tube, MAX_GROUPS_LISTED)
            return not any(g.name == job.group and g.blocked and not g.reserved for g in groups)
        if job.waits_for == "predecessor":
            stats = self._client.stats(job.tube)
            return self._trusts_others and stats is not None and stats.reserved > 0
        if job.waits_for == "children" and job.children is not None:
            return self._can_children_end(job.id, job.children, depth)
        return True

    def _can_children_end(self, parent: int, children: Children, depth: int) -> bool:
        if children.is_open or children.buried:
            return False
        if not children.pending or depth == _MAX_DEPTH:
            return True
        if not self._trusts_others:
            return False
        for stats in self._client.tubes():
            if not (stats.blocked or stats.delayed or stats.pause_left):
                continue
            for child in islice(self._search(stats.tube, parent), _MAX_CHILDREN):
                is_paused = stats.pause_left and child.state != "reserved"
                if is_paused or not self._can_proceed(child, depth + 1):
                    return False
        return True

    def _search(self, tube: str, parent: int) -> Iterator[JobInfo]:
        """Return the pending children of `parent`, or the delayed jobs if it is 0."""
        search = job_calls.check_search(tube, "" if parent else "delayed", parent=parent)
        return internal.search(self._client, search, parent, body_bytes=0)


def _describe(job: JobInfo) -> str:
    cause = f"the {job.waits_for} of " if job.waits_for else ""
    return f"{cause}job {job.id} in tube {job.tube}"


#: Seconds to wait for the first connection. A burst must end, even if the URL is wrong.
CONNECT_TIMEOUT_S = 15.0
#: Seconds that each reserve waits while more jobs can be expected.
_RESERVE_TIMEOUT_S = 0.25
#: Maximum of that time while waiting for other workers, because each check can search for jobs.
_MAX_RESERVE_TIMEOUT_S = 2.0
#: Minimum time in seconds for which a stuck job is snoozed.
_STUCK_DELAY_S = 1.0
#: Seconds for which the other parts of the tubes precede a part that was found empty.
_EMPTY_S = 1.0


@dataclass
class _Part:
    """Tubes that fit in one reserve. The cluster compares jobs only within a request."""

    tubes: list[str]
    #: The priority and the time of its last job. Its next job is rarely more urgent.
    last_job: tuple[int, float] = (0, -inf)
    empty_s: float = -inf

    def rank(self) -> tuple[bool, int, float]:
        return monotonic() < self.empty_s + _EMPTY_S, *self.last_job

    def record(self, job: Job | None) -> Job | None:
        if job is None:
            self.last_job, self.empty_s = (0, monotonic()), monotonic()
        else:
            self.last_job, self.empty_s = (job.priority, monotonic()), -inf
        return job


class Burst:
    """The ready jobs of `tubes`, for one caller at a time. No job is prefetched.

    With `trusts_others`, the burst also waits for jobs that depend on other workers.
    `has_predecessors` returns whether the processes that this process replaces still run jobs.
    `journal` is as in `PostponedJobs`.
    """

    def __init__(
        self,
        client: Client,
        tubes: Sequence[str],
        trusts_others: bool = True,
        has_predecessors: Callable[[], bool] = lambda: False,
        journal: int | None = None,
    ) -> None:
        self._client = client
        self._tubes = tubes
        count = ceil(len(tubes) / MAX_TUBES_PER_REQUEST)
        self._parts = [_Part(list(tubes[start::count])) for start in range(count)]
        self._has_predecessors = has_predecessors
        self._running: list[Job] = []
        self._dependents = DependentJobs(client, tubes, trusts_others)
        self._postponed = PostponedJobs(client, journal)
        self._trusts_others = trusts_others
        #: The time since which only stuck jobs have been reserved, or None.
        self._stuck_s: float | None = None
        self._has_ended = False

    def reserve(self) -> Job | None:
        """Return the next job, or None if no further job is expected. Raises RaftdError.

        A running job can put further jobs, or free a concurrency slot.
        """
        if not self._client.session:
            self._client.connect(CONNECT_TIMEOUT_S)
        timeout_s, is_last_try, logged = 0.0, False, ""
        while not self._has_ended:
            if (job := self._reserve_unless_stuck(timeout_s)) is not None:
                self._running.append(job)
                self._stuck_s = None
                return job
            if is_last_try:
                self.stop()
            elif self._has_predecessors() or self._is_rate_limited():
                timeout_s = _RESERVE_TIMEOUT_S
            elif expected := self._dependents.find_expected() or self._find_postponed():
                self._postponed.record_progress()  # other workers can make room during the wait
                if timeout_s and expected != logged:
                    log.info("waiting for %s", logged := expected)
                timeout_s = min(max(_RESERVE_TIMEOUT_S, 2 * timeout_s), _MAX_RESERVE_TIMEOUT_S)
            else:  # a job can have become ready during the checks
                timeout_s, is_last_try = 0.0, True
        return None

    def _find_postponed(self) -> str:
        job = self._postponed.find_expected()
        return _describe(job) if job is not None else ""

    def _reserve_unless_stuck(self, timeout_s: float) -> Job | None:
        """Return a job, or None if only stuck jobs are ready. They are snoozed without a run."""
        while True:
            job = self._reserve_beside_running_jobs()
            if job is None and not self._has_ended:
                job = self._reserve_from_parts(timeout_s)
            if job is None or not self._postponed.is_stuck(job.id, (j.id for j in self._running)):
                return job
            # The delay grows, so that all jobs are eventually delayed at the same time.
            self._stuck_s, timeout_s = self._stuck_s or monotonic(), 0
            job.snooze(_STUCK_DELAY_S + monotonic() - self._stuck_s, wait=False)

    def _reserve_from_parts(self, timeout_s: float) -> Job | None:
        parts = sorted(self._parts, key=_Part.rank)
        for part in parts:
            wait_s = timeout_s if part is parts[-1] else 0
            job = self._client.reserve(*part.tubes, timeout=wait_s, takes_turns=True)
            if part.record(job) is not None:
                return job
        return None

    def _reserve_beside_running_jobs(self) -> Job | None:
        """Wait for a job until no job is running. Return None if none has arrived.

        A plain reserve would start its time limit while a running job can block the event loop.
        """
        is_waiting = self._is_waiting()
        while is_waiting:
            parts = sorted(self._parts, key=_Part.rank)
            for part in parts:
                if job := part.record(self._receive(part.tubes, is_last=part is parts[-1])):
                    return job
            is_waiting = len(parts) > 1 and self._is_waiting()
        return None

    def _receive(self, tubes: list[str], is_last: bool) -> Job | None:
        """Subscribe until a job arrives, or until the other parts of the tubes need their turn."""
        jobs = self._client.jobs(*tubes, auto_start=False)
        try:
            if not is_last:
                self._client.flush()  # a ready job arrives before the reply
                if (job := jobs.get_nowait()) is not None:
                    return job
            while is_last and self._is_waiting():
                with suppress(TimeoutError):
                    return jobs.get(_RESERVE_TIMEOUT_S)
                if len(self._parts) > 1:
                    break
        finally:
            jobs.stop()
        if not self._has_ended:
            # A job that was being delivered must return, or the next reserve would miss it.
            self._client.flush()
        return None

    def _is_waiting(self) -> bool:
        return self._has_running_jobs() and not self._has_ended

    def _has_running_jobs(self) -> bool:
        jobs, self._running = self._running, []
        for job in jobs:
            reservation = internal.find_reservation(job)
            if reservation.has_slot or job.is_held:  # a rejected job is held again
                self._running.append(job)
            elif not reservation.lacks_room:
                self._postponed.record_progress()
            elif self._trusts_others:
                self._postponed.add(job.id)
        return bool(self._running)

    def set_aside(self, job: Job) -> None:
        """Do not wait for a job that stays reserved."""
        self._running.remove(job)

    def stop(self) -> None:
        self._has_ended = True

    def close(self) -> None:
        """Leave the jobs that the last attempts have postponed to the next process."""
        self._has_running_jobs()

    def _is_rate_limited(self) -> bool:
        """Return whether a ready job waits only for the rate limit of its tube."""
        for tube in self._tubes:
            policy = read_policy(self._client, tube)
            if policy is None or not policy.rate:
                continue
            stats = self._client.stats(tube)
            if stats is None or stats.pause_left:
                continue
            if stats.ready and (policy.concurrency is None or stats.reserved < policy.concurrency):
                return True
        return False
