"""The size limits of a tube, its overflow, and its dead letters (docs/reference/job-behavior.md).

Each can cause the other: a full tube can dead-letter its oldest jobs, and a dead letter can make a
full dead letter tube drop its oldest jobs.

Overflow evicts the least urgent jobs, oldest first, because they are at the end of the ready queue.
Finding the oldest job overall would require another index.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import takewhile
from operator import gt

from raftd.protocol.schema.policy import NO_POLICY, DeadReason
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import records
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure
from raftd.server.jobs.workflows import groups, parents_and_replacements


def has_room(tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Return whether `jobs` new jobs of `size_bytes` in total fit without removing a job."""
    policy = tube.policy
    return policy is None or not (
        0 < policy.max_jobs < tube.jobs + jobs or 0 < policy.max_bytes < tube.bytes + size_bytes
    )


def make_room(queue: Queue, tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Make room for `jobs` new jobs of `size_bytes` in total. Return whether they fit.

    Depending on `overflow`, this removes the oldest of the least urgent ready jobs. One removal per
    new job is always allowed; further removals are limited by the entry's work budget. If that does
    not make enough room, no job is removed.
    """
    if has_room(tube, jobs, size_bytes):
        return True
    evicted = _select_evicted(queue, tube, jobs, size_bytes)
    return evicted is not None and _evict(queue, tube, evicted)


def has_room_in_all(queue: Queue, growth: Mapping[str, tuple[int, int]]) -> bool:
    """Return whether (jobs, bytes) fit in each named tube without removing a job."""
    for name, (jobs, size_bytes) in growth.items():
        if (tube := queue.policies.tubes.get(name)) and not has_room(tube, jobs, size_bytes):
            return False
    return True


def make_room_in_all(queue: Queue, growth: Mapping[str, tuple[int, int]]) -> bool:
    """Make room for (jobs, bytes) in each named tube. Return whether they fit in all of them."""
    if has_room_in_all(queue, growth):
        return True
    tubes = [tube for name in growth if (tube := queue.policies.tubes.get(name))]
    # Dead letters are moved first, because their destination may be one of these tubes. The other
    # tubes evict jobs only after all of them have been checked.
    if not all(
        make_room(queue, tube, *growth[tube.name]) for tube in filter(_moves_overflow, tubes)
    ):
        return False
    selected = []
    for tube in tubes:
        evicted = _select_evicted(queue, tube, *growth[tube.name])
        if evicted is None or (evicted and _moves_overflow(tube)):
            return False
        selected.append((tube, evicted))
    return all(_evict(queue, tube, evicted) for tube, evicted in selected)


def _moves_overflow(tube: Tube) -> bool:
    return tube.policy is not None and tube.policy.overflow == "dead_letter_oldest"


def _select_evicted(queue: Queue, tube: Tube, jobs: int, size_bytes: int) -> list[Job] | None:
    """Return the jobs to evict so that the new jobs fit, or None if they cannot fit."""
    policy = tube.policy or NO_POLICY
    excess_jobs = tube.jobs + jobs - policy.max_jobs if policy.max_jobs else 0
    excess_bytes = tube.bytes + size_bytes - policy.max_bytes if policy.max_bytes else 0
    if excess_jobs <= 0 and excess_bytes <= 0:
        return []
    if policy.overflow == "reject" or excess_jobs > len(tube.ready):
        return None
    evicted: list[Job] = []
    cost = queue.costs.eviction
    # To keep each request short, a put evicts at most about 700 jobs more than it adds. A tube can
    # exceed its limit by more after the limit was lowered, and then rejects the put.
    max_jobs = jobs + max(0, queue.work_limit - queue.work_units) // cost
    for job in _least_urgent_jobs(queue, tube):
        if (excess_jobs <= 0 and excess_bytes <= 0) or len(evicted) == max_jobs:
            break
        evicted.append(job)
        excess_jobs -= 1
        excess_bytes -= len(job.body)
    queue.work_units += max(0, len(evicted) - jobs) * cost
    if excess_jobs > 0 or excess_bytes > 0:
        return None
    queue.charge_to_batch(min(len(evicted), jobs) * cost)
    return evicted


def _evict(queue: Queue, tube: Tube, jobs: list[Job]) -> bool:
    """Drop or dead-letter ready jobs. Return False if the dead letter tube is full."""
    if jobs and _moves_overflow(tube) and not _make_dead_letter_room(queue, tube, jobs):
        return False
    # Evicting a job can unblock the next of its group, which must not be dispatched then.
    for job in jobs:
        reservations.dequeue(queue, [job])
    for job in jobs:
        if _moves_overflow(tube):
            dead_letter_job(queue, job, "overflow")
        else:
            queue.policies.dropped += 1
            placement.discard(queue, job, Departure.DROPPED)
    return True


def _least_urgent_jobs(queue: Queue, tube: Tube) -> Iterator[Job]:
    """Yield the ready jobs, highest priority number first, and oldest first within a priority."""
    last = tube.ready.max()
    while last is not None:
        first = (last[0], 0)
        for _, id in takewhile(partial(gt, (last[0] + 1, 0)), tube.ready.from_item(first)):
            yield queue.jobs[id]
        last = tube.ready.before(first)


def _make_dead_letter_room(queue: Queue, tube: Tube, jobs: list[Job]) -> bool:
    """Make room for `jobs` in the dead letter tube of `tube`. Return whether they fit.

    A full dead letter tube can drop its oldest jobs, but does not move them to another tube.
    """
    assert tube.policy is not None
    target = queue.tubes.get(tube.policy.dead_letter)
    if target is None or target.policy is None:
        return True
    policy, size_bytes = target.policy, sum(len(job.body) for job in jobs)
    if policy.overflow == "drop_oldest":
        return make_room(queue, target, len(jobs), size_bytes)
    return has_room(target, len(jobs), size_bytes)


def dead_letter_job(queue: Queue, job: Job, reason: DeadReason) -> None:
    """Move `job` to the dead letter tube, or bury it if that tube is not configured or is full."""
    tube = job.tube
    target = (tube.policy or NO_POLICY).dead_letter
    records.job_died(queue, job, reason)
    groups.job_stopped(queue, job)
    queue.tracking.link_keys.job_stopped(job.id)
    parents_and_replacements.job_ended(queue, job, "dead")
    if not target or not _make_dead_letter_room(queue, tube, [job]):
        placement.make_buried(queue, job, JobEventKind.DEAD, None)
        return
    placement.record_death(queue, job)
    records.move_job(queue, job, queue.tube(target))
    placement.make_ready(queue, job, JobEventKind.DEAD, None)
    reservations.dispatch(queue, tube)  # the concurrency limit may permit another reservation
