"""Runs: consecutive jobs of one tube that a session reserves or completes together.

The transitions that reserve, dequeue, complete and remove jobs take a run, and a single job is a
run of one. They check rights and limits once for a run, and update counters and indexes in bulk.
Every job passes through them, so no job can miss a feature that is added to a transition.

Each transition finishes the whole run before the next transition begins. This must give the same
state, replies and events as one job at a time (I75). A run therefore ends wherever one job can
affect what happens to the next, and this module lists those cases. A new feature with such an
effect needs a case here, and its jobs in `tests/packages/server/jobs/test_runs.py`.

A separate fast path would spare single jobs a few percent, but would have to repeat every rule.
"""

from collections.abc import Iterable, Sequence
from itertools import islice, takewhile

from raftd.protocol.schema.operations import JobAndToken
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import headroom
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import AnySession, Wait
from raftd.server.jobs.state import Queue


def find_ready(queue: Queue, job: Job, max_jobs: int) -> Iterable[Job]:
    """Return `job`, which its tube delivers next, and the jobs that can be reserved with it."""
    tube, policy = job.tube, job.tube.policy
    # Groups and retries take turns, so each reservation determines the next job.
    if tube.groups is not None or tube.retries is not None or (policy is not None and policy.rate):
        return (job,)
    if headroom.is_tight(queue):  # each reservation can change which jobs are favored
        return (job,)
    if policy is not None and policy.concurrency:
        max_jobs = min(max_jobs, policy.concurrency - tube.reserved)
    return islice(tube.ungrouped, max_jobs)  # type: ignore[arg-type]  # see `ReadyJob`


def count_acceptable(queue: Queue, wait: Wait, job_units: int) -> int:
    """Return the maximum length of the next run for `wait`, if each job costs `job_units`."""
    count = wait.credit if wait.is_subscription and wait.accepts_jobs else 1
    if job_units:  # like a single job, the last one can exceed the work limit
        count = min(count, -((queue.work_units - queue.work_limit) // job_units))
    if len(wait.unfinished) < wait.concurrency:  # a run is either started or prefetched
        count = min(count, wait.in_progress - len(wait.unfinished))
    return max(1, count)


def find_completable(
    queue: Queue, session: AnySession, job: Job, held: Sequence[JobAndToken], start: int
) -> list[Job]:
    """Return `job`, which `session` may complete, and the jobs that can be completed with it.

    The candidates are the jobs in `held` from the index `start`.
    """
    tube = job.tube
    # The end of a job can lift a limit of its tube or group, and cause a delivery.
    can_deliver = tube.waiters and (tube.groups is not None or tube.unblocked)
    if can_deliver or tube.dead:  # a dead job has an outcome of its own
        return [job]
    jobs = permissions.find_alike(queue, session, job, held, start)
    if (cleanups := queue.workflows.cleanups).count:  # so has a job that has cleaned up
        jobs = list(takewhile(lambda each: each.id not in cleanups, jobs)) or [job]
    if queue.workflows.parents.count:  # no result is pinned for a parent that has been removed
        for count, each in enumerate(jobs, 1):
            if each.id in queue.workflows.parents:
                return jobs[:count]
    return jobs
