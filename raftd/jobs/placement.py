"""Adding jobs to a tube's ready, delayed and buried queues, and removing them."""

from __future__ import annotations

from raftd.jobs import reservations
from raftd.jobs.containers.timers import Kind
from raftd.jobs.model import (
    BURIALS_PER_MS,
    URGENT_PRI,
    Job,
    JobEventKind,
    JobState,
    SessionKey,
    Tube,
)
from raftd.jobs.policies import records
from raftd.jobs.state import Queue
from raftd.jobs.tracking.tables import JobDetails
from raftd.limits import MIN_STORED_BODY_BYTES
from raftd.schema import commands as c
from raftd.schema.levels import REPLAYS_LEVEL, VERSION_0_3_LEVEL
from raftd.schema.operations import NewJob, Plan, Put, Unique
from raftd.schema.replies import JobOutcome

#: Minimum time to run, as in beanstalkd.
_MIN_TTR_MS = 1_000
_READY = JobState.READY  # avoids a slow enum lookup in `make_ready`


def make_ready(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    """Put the job into the ready queue. The job listener receives `event` and `session`."""
    job.state = _READY
    tube, counts, pri = job.tube, queue.counts, job.pri
    tube.ready.add((pri, job.id))
    counts.ready += 1
    if pri < URGENT_PRI:
        tube.urgent += 1
        counts.urgent += 1
    queue.on_job_event(event, job, session)
    if tube.waiters:
        reservations.dispatch(queue, tube)


def make_delayed(
    queue: Queue, job: Job, delay_ms: int, event: JobEventKind, session: SessionKey | None
) -> None:
    job.state = JobState.DELAYED
    job.deadline_ms = queue.now_ms + delay_ms
    job.tube.delayed.add((job.deadline_ms, job.id))
    queue.counts.delayed += 1
    queue.timers.add((job.deadline_ms, Kind.DELAY, job.id))
    queue.on_job_event(event, job, session)
    reservations.reservation_ended(queue, job.tube)


def make_buried(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    job.state = JobState.BURIED
    last = job.tube.buried.max()
    job.deadline_ms = last[0] + 1 if last is not None else 1
    if queue.level >= REPLAYS_LEVEL:
        job.deadline_ms = max(job.deadline_ms, queue.now_ms * BURIALS_PER_MS)
    job.tube.buried.add((job.deadline_ms, job.id))
    queue.counts.buried += 1
    queue.on_job_event(event, job, session)
    reservations.reservation_ended(queue, job.tube)


def enqueue(
    queue: Queue, job: Job, delay_ms: int, event: JobEventKind, session: SessionKey | None
) -> None:
    """Put the job into the ready queue, or into the delay queue if there is a delay."""
    if delay_ms > 0:
        make_delayed(queue, job, delay_ms, event, session)
    else:
        make_ready(queue, job, event, session)


def add(queue: Queue, job: Job) -> None:
    """Add a job with an unused id to the job table and the totals, but not to a queue."""
    tube, size_bytes = job.tube, len(job.body)
    queue.jobs.add(job.id, job)
    tube.jobs += 1
    tube.bytes += size_bytes
    queue.bodies.total_bytes += size_bytes
    if size_bytes >= MIN_STORED_BODY_BYTES:
        queue.bodies.add(job)


def remove(queue: Queue, job: Job, outcome: JobOutcome) -> None:
    """Remove a dequeued job. The caller must call `drop_if_unused` on its tube.

    A dead job keeps the outcome "dead".
    """
    id, tube, tracking = job.id, job.tube, queue.tracking
    del queue.jobs[id]
    ended_in = tube.name
    if queue.clients.errors:
        queue.clients.remove_error(id)
    if id in queue.policies.policy_records:
        if origin := queue.policy_record(job).origin:
            ended_in, outcome = origin, "dead"
        records.job_removed(queue, job)
    if queue.level >= VERSION_0_3_LEVEL:
        tracking.endings.add(id, ended_in, outcome)
    if tracking.details or tracking.cancelled:
        tracking.remove_details(id)
        tracking.cancelled.discard(id)
    size_bytes = len(job.body)
    tube.jobs -= 1
    tube.bytes -= size_bytes
    queue.bodies.total_bytes -= size_bytes
    if size_bytes >= MIN_STORED_BODY_BYTES:
        queue.bodies.remove(job)


# -- new jobs -----------------------------------------------------------------------------------


def to_details(put: Put | Plan | c.PutBack) -> JobDetails | None:
    """Return the details for the jobs of a put or a schedule, or None if they have none."""
    return JobDetails(put.headers, put.time_limit_ms) if put.headers or put.time_limit_ms else None


def insert(
    queue: Queue,
    tube: Tube,
    put: c.Put | NewJob,
    session: SessionKey | None,
    unique: Unique | None = None,
    ttl_ms: int = 0,
    details: JobDetails | None = None,
) -> int:
    """Create a job and put it into its queue. Return its id."""
    id = queue.last_id = queue.last_id + 1
    ttr_ms = put.ttr_ms if put.ttr_ms > _MIN_TTR_MS else _MIN_TTR_MS
    job = Job(id, tube, put.pri, put.delay_ms, ttr_ms, put.body, queue.now_ms)
    add(queue, job)
    queue.total_jobs += 1
    tube.total_jobs += 1
    if details is not None:
        queue.tracking.set_details(id, details)
    if ttl_ms:
        queue.policies.ttls[id] = ttl_ms
    if ttl_ms or tube.policy is not None:
        records.start_ttl(queue, job)
    if unique is not None:
        records.set_unique_key(queue, job, unique)
    if put.delay_ms > 0:
        make_delayed(queue, job, put.delay_ms, JobEventKind.PUT, session)
    else:
        make_ready(queue, job, JobEventKind.PUT, session)
    return id


def restore(queue: Queue, put: c.PutBack, session: SessionKey) -> None:
    """Recreate a deleted job with its original id."""
    assert put.id not in queue.jobs, "job ids are unique (I18)"
    tube = queue.tube(put.tube)
    ttr_ms = max(put.ttr_ms, _MIN_TTR_MS)
    job = Job(put.id, tube, put.pri, 0, ttr_ms, put.body, queue.now_ms)
    add(queue, job)
    if (details := to_details(put)) is not None:
        queue.tracking.set_details(job.id, details)
    if put.ttl_ms:
        queue.policies.ttls[job.id] = put.ttl_ms
    records.start_ttl(queue, job, put.expires_ms)
    make_ready(queue, job, JobEventKind.RESTORED, session)


def insert_ready(queue: Queue, tube: Tube, puts: list[NewJob], session: SessionKey) -> None:
    """Insert ready jobs in bulk. The tube must have no waiters and no policy.

    This takes half the time of calling `insert` for each job.
    """
    now_ms, first, count = queue.now_ms, queue.last_id + 1, len(puts)
    jobs = [
        Job(
            id,
            tube,
            put.pri,
            put.delay_ms,
            put.ttr_ms if put.ttr_ms > _MIN_TTR_MS else _MIN_TTR_MS,
            put.body,
            now_ms,
        )
        for id, put in enumerate(puts, first)
    ]
    queue.last_id += count
    queue.jobs.add_all(first, jobs)
    queue.total_jobs += count
    tube.total_jobs += count
    tube.jobs += count
    size_bytes = sum([len(put.body) for put in puts])
    tube.bytes += size_bytes
    queue.bodies.total_bytes += size_bytes
    for job in [job for job in jobs if len(job.body) >= MIN_STORED_BODY_BYTES]:
        queue.bodies.add(job)
    items = [(put.pri, id) for id, put in enumerate(puts, first)]
    tube.ready.add_all(items)
    queue.counts.ready += count
    urgent = sum(pri < URGENT_PRI for pri, _ in items)
    tube.urgent += urgent
    queue.counts.urgent += urgent
    event, on_job_event = JobEventKind.PUT, queue.on_job_event
    for job in jobs:
        on_job_event(event, job, session)
