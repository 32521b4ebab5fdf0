"""The removal or dead-lettering of a job whose time to live has elapsed (`records.py`)."""

from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.policies import overflow_and_dead_letters, records
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure

#: The delay until the next try to remove a dead letter that a worker has reserved.
_RECHECK_MS = 10_000


def is_overdue(queue: Queue, job: Job) -> bool:
    """Return whether the timer for the time to live of `job` is due, and must fire first.

    After an outage, an earlier timer would otherwise hand the job to a waiting worker.
    """
    record = queue.policy_record(job)
    is_due = 0 < record.expires_ms <= queue.now_ms and not record.has_expired
    return is_due and queue.rules.expires_retries


def ttl_expired(queue: Queue, job: Job) -> None:
    """Expire `job` if it is ready or delayed.

    A reserved job expires only when it is requeued. A buried job stays buried.
    """
    record = queue.policies.policy_records[job.id]
    queue.timers.remove((record.expires_ms, Kind.EXPIRE, job.id))
    if not records.find_ttl_ms(queue, job):  # the limit was removed, or the steps have begun
        record.expires_ms = 0
        return
    record.has_expired = True
    if job.state in (JobState.READY, JobState.DELAYED):
        reservations.dequeue(queue, [job])
        expire(queue, job)


def expire(queue: Queue, job: Job) -> None:
    tube = job.tube
    queue.policies.expired += 1
    queue.work_units += queue.costs.eviction
    if (tube.policy or NO_POLICY).on_expire == "dead_letter":
        overflow_and_dead_letters.dead_letter_job(queue, job, "expired")
        return
    placement.discard(queue, job, Departure.EXPIRED)
    reservations.reservation_ended(queue, tube)
    queue.drop_if_unused(tube)


def dead_ttl_expired(queue: Queue, job: Job) -> None:
    """Remove a dead job, unless a worker of its dead letter tube is running it (I72)."""
    if job.state is JobState.RESERVED:
        records.set_dead_ttl(queue, job, _RECHECK_MS)
    else:
        queue.work_units += queue.costs.eviction
        placement.discard_queued(queue, job, Departure.DEAD_EXPIRED)
