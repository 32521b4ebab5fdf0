"""Whether a job may stay in its worker during a short wait, instead of being suspended.

It may if a suspension would change nothing for this job or any other. The answer is only advice,
which the worker requests again while it waits, so it does not pass through the log.
"""

from collections.abc import Iterable
from itertools import chain

from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import ClientSession, Wait
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.attempts import find_time_limit_ms


def may_stay(queue: Queue, job: Job, token: int, now_ms: int) -> bool:
    """Return whether `job` may keep its reservation with `token` while it waits."""
    if job.state is not JobState.RESERVED or job.token != token:
        return False
    return not (_needs_suspension(queue, job, now_ms) or _delays_others(queue, job, now_ms))


def _needs_suspension(queue: Queue, job: Job, now_ms: int) -> bool:
    """Return whether a rule applies to the end or the start of the job's attempts."""
    tube = job.tube
    return bool(
        find_time_limit_ms(queue, job)
        or queue.is_last_attempt(job)  # a crash during the wait would make it dead
        or job.id in queue.tracking.cancelled
        or tube.pause_until_ms > now_ms
        or (tube.policy is not None and tube.policy.rate)
    )


def _delays_others(queue: Queue, job: Job, now_ms: int) -> bool:
    """Return whether a ready job could use the slot of `job`, or its place under a limit."""
    holder = queue.holder(job)
    waits = holder.waits.values() if isinstance(holder, ClientSession) else ()
    if not any(wait.is_subscription and job.tube in wait.all_tubes for wait in waits):
        return True  # the worker is stopping, or runs a burst
    # An ordered group blocks its later jobs behind a suspended job as well.
    is_ordered = job.tube.policy is not None and job.tube.policy.is_ordered
    if job.tube.unblocked or (job.tube.blocked and not is_ordered):
        return True
    return any(_has_available_job(tube, now_ms) for wait in waits for tube in _list_busy(wait))


def _list_busy(wait: Wait) -> Iterable[Tube]:
    """Return the tubes of a wait that can have a job. A set knows its idle tubes."""
    tube_set = wait.tube_set
    return wait.tubes if tube_set is None else chain(tube_set.ranks, tube_set.changed)


def _has_available_job(tube: Tube, now_ms: int) -> bool:
    return tube.unblocked > 0 and tube.pause_until_ms <= now_ms and not tube.is_limited
