"""Tube policies (docs/queues.md).

A policy is evaluated each time a job event occurs, so a change also affects existing jobs. The
exception is a job's time to live, which is fixed when the job enters the tube.

Functions that move, requeue or dead-letter a job expect the caller to have dequeued it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import takewhile
from operator import gt

from raftd.jobs import placement, reservations
from raftd.jobs.containers.timers import Kind
from raftd.jobs.model.job import Job, JobState, SessionKey
from raftd.jobs.model.job_events import JobEventKind
from raftd.jobs.model.tube import Tube
from raftd.jobs.policies import records, tube_expiry
from raftd.jobs.state import Queue
from raftd.jobs.workflows import dependencies, groups
from raftd.limits import MAX_POLICIES
from raftd.schema import replies as r
from raftd.schema.policy import NO_POLICY, DeadReason, Policy, PolicyChange, forms_cycle

_OUTCOMES: dict[JobEventKind, r.JobOutcome] = {
    JobEventKind.EXPIRED: "expired",
    JobEventKind.DROPPED: "removed",
    JobEventKind.SUPERSEDED: "removed",
    JobEventKind.CANCELLED: "cancelled",
}

# -- changes ------------------------------------------------------------------------------------


def apply_changes(queue: Queue, changes: list[PolicyChange]) -> r.PoliciesSet | r.PolicyRefused:
    """Apply policy changes atomically. Each change must be for a different tube."""
    policies = queue.policies
    current, new = policies.tubes, {change.tube: change.policy for change in changes}

    def find_policy(name: str) -> Policy | None:
        if name in new:
            return new[name]
        return current[name].policy if name in current else None

    for change in changes:
        version = current[change.tube].version if change.tube in current else 0
        if change.version not in (None, version):
            return r.PolicyRefused("conflict", change.tube, version)
    for name in new:
        if forms_cycle(name, find_policy):
            return r.PolicyRefused("circle", name, 0)
    added = sum(policy is not None and name not in current for name, policy in new.items())
    if added and len(current) + added > MAX_POLICIES:
        return r.PolicyRefused("too-many", changes[0].tube, 0)
    policies.last_version += 1
    for name, policy in new.items():
        if policy is not None:
            tube = current[name] = queue.tube(name)
            tube.version = policies.last_version
        elif name in current:
            tube = current.pop(name)
            tube.version = 0
        else:
            continue
        old, tube.policy = tube.policy, policy
        tube_expiry.reset(queue, tube, tube.is_temporary)
        if tube.groups is not None:
            groups.policy_changed(queue, tube)
        # Refill the token bucket only if the rate or burst has changed, so that unrelated policy
        # changes cannot bypass the rate limit.
        if old is None or policy is None or (old.rate, old.burst) != (policy.rate, policy.burst):
            tube.bucket_full_us = 0
            reservations.clear_rate_limit(queue, tube)
        reservations.dispatch(queue, tube)
        queue.drop_if_unused(tube)
    return r.PoliciesSet(policies.last_version)


def resume_tube(queue: Queue, tube: Tube) -> None:
    """Resume a rate-limited tube once a token is available."""
    reservations.clear_rate_limit(queue, tube)
    reservations.dispatch(queue, tube)


# -- size limits --------------------------------------------------------------------------------


def has_room(tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Return whether `jobs` new jobs of `size_bytes` in total fit without removing a job."""
    policy = tube.policy
    return policy is None or not (
        0 < policy.max_jobs < tube.jobs + jobs or 0 < policy.max_bytes < tube.bytes + size_bytes
    )


def make_room(queue: Queue, tube: Tube, jobs: int, size_bytes: int) -> bool:
    """Make room for `jobs` new jobs of `size_bytes` in total. Return whether they fit.

    Depending on `overflow`, this removes the oldest of the least urgent ready jobs. One removal per
    new job is always allowed; further removals are limited by the entry's step budget. If that does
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
    return has_room_in_all(queue, growth) or _evict_in_all(queue, growth)


def _evict_in_all(queue: Queue, growth: Mapping[str, tuple[int, int]]) -> bool:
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
    max_jobs = jobs + max(0, queue.step_limit - queue.steps) // cost
    for job in _least_urgent_jobs(queue, tube):
        if (excess_jobs <= 0 and excess_bytes <= 0) or len(evicted) == max_jobs:
            break
        evicted.append(job)
        excess_jobs -= 1
        excess_bytes -= len(job.body)
    queue.steps += max(0, len(evicted) - jobs) * cost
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
        reservations.dequeue(queue, job)
    for job in jobs:
        if _moves_overflow(tube):
            dead_letter_job(queue, job, "overflow")
        else:
            queue.policies.dropped += 1
            discard(queue, job, JobEventKind.DROPPED)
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


# -- job events ---------------------------------------------------------------------------------


def job_failed(
    queue: Queue,
    job: Job,
    delay_ms: int,
    event: JobEventKind,
    session: SessionKey | None,
) -> None:
    """Requeue `job` after a failed attempt, or dead-letter it if that was the last attempt.

    `delay_ms` is the delay that the worker requested; 0 selects the policy's backoff. `event` and
    `session` are passed to the job listener.
    """
    policy = job.tube.policy
    if policy is not None:
        attempts = records.failed_attempts(queue, job)
        if policy.max_attempts and attempts >= policy.max_attempts:
            last_attempt_failed(queue, job, "attempts", event, session)
            return
        queue.edit_activity(job).delay_ms = delay_ms = delay_ms or policy.delay_ms(job.id, attempts)
    requeue(queue, job, delay_ms, event, session)


def last_attempt_failed(
    queue: Queue, job: Job, reason: DeadReason, event: JobEventKind, session: SessionKey | None
) -> None:
    """Report a failed attempt, and dead-letter `job`."""
    if remove_if_cancelled(queue, job, event, session):
        return
    _report_event(queue, job, event, session)
    queue.steps += queue.costs.eviction
    dead_letter_job(queue, job, reason)


def requeue(
    queue: Queue,
    job: Job,
    delay_ms: int,
    event: JobEventKind,
    session: SessionKey | None,
) -> None:
    """Return `job` to its tube, or expire it if its time to live elapsed while it was reserved.

    If its replacement is waiting, the job is removed, so that the replacement runs instead.
    """
    if remove_if_cancelled(queue, job, event, session):
        return
    if queue.policy_record(job).has_expired and records.find_ttl_ms(queue, job):
        _report_event(queue, job, event, session)
        _expire(queue, job)
    elif queue.workflows.replacements and dependencies.is_superseded(queue, job):
        _report_event(queue, job, event, session)
        discard(queue, job, JobEventKind.SUPERSEDED)
        reservations.reservation_ended(queue, job.tube)
    else:
        placement.enqueue(queue, job, delay_ms, event, session)


def discard(queue: Queue, job: Job, event: JobEventKind) -> None:
    """Remove a dequeued job that has expired, or was evicted, superseded or cancelled."""
    placement.remove(queue, job, _OUTCOMES[event])
    _report_event(queue, job, event, None)


def remove_if_cancelled(
    queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None
) -> bool:
    """Remove a job whose reservation has ended with `event`, if it was cancelled meanwhile."""
    if job.id not in queue.tracking.cancelled:
        return False
    _report_event(queue, job, event, session)
    discard_cancelled(queue, job)
    return True


def discard_cancelled(queue: Queue, job: Job) -> None:
    """Remove a cancelled job that is neither queued nor reserved."""
    tube = job.tube
    discard(queue, job, JobEventKind.CANCELLED)
    reservations.reservation_ended(queue, tube)
    queue.drop_if_unused(tube)


def _report_event(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    """Report an event for a dequeued job. The listener must not see it as reserved."""
    job.state = JobState.READY
    queue.on_job_event(event, job, session)


# -- time to live -------------------------------------------------------------------------------


def ttl_expired(queue: Queue, job: Job) -> None:
    """Expire `job` if it is ready or delayed.

    A reserved job expires only when it is requeued. A buried job stays buried.
    """
    record = queue.policies.policy_records[job.id]
    queue.timers.remove((record.expires_ms, Kind.EXPIRE, job.id))
    if not records.find_ttl_ms(queue, job):  # the limit was removed after the job was put
        record.expires_ms = 0
        return
    record.has_expired = True
    if job.state in (JobState.READY, JobState.DELAYED):
        reservations.dequeue(queue, job)
        _expire(queue, job)


def _expire(queue: Queue, job: Job) -> None:
    tube = job.tube
    queue.policies.expired += 1
    queue.steps += queue.costs.eviction
    if (tube.policy or NO_POLICY).on_expire == "dead_letter":
        dead_letter_job(queue, job, "expired")
        return
    discard(queue, job, JobEventKind.EXPIRED)
    reservations.reservation_ended(queue, tube)
    queue.drop_if_unused(tube)


# -- dead letters -------------------------------------------------------------------------------


def dead_letter_job(queue: Queue, job: Job, reason: DeadReason) -> None:
    """Move `job` to the dead letter tube, or bury it if that tube is not configured or is full."""
    tube = job.tube
    target = (tube.policy or NO_POLICY).dead_letter
    records.job_died(queue, job, reason)
    groups.job_stopped(queue, job)
    dependencies.job_ended(queue, job, "dead")
    if not target or not _make_dead_letter_room(queue, tube, [job]):
        placement.make_buried(queue, job, JobEventKind.DEAD, None)
        return
    records.move_job(queue, job, queue.tube(target))
    placement.make_ready(queue, job, JobEventKind.DEAD, None)
    reservations.dispatch(queue, tube)  # the concurrency limit may permit another reservation
