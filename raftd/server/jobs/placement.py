"""The creation of jobs, their placement in the queues of a tube, and their removal.

A job changes its state in two steps. `reservations.dequeue` or `reservations.end_reservations`
takes it out of the old state, and a function here then queues or removes it. Between the two steps,
the job is *dequeued*: it is in the job table, but in no queue, and must not be dispatched.
"""

from collections.abc import Mapping, Sequence
from itertools import repeat

from msgspec.structs import replace

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.checkpoint_names import DEATH
from raftd.protocol.schema.operations import NewJob, Put
from raftd.server.jobs import reservations
from raftd.server.jobs.containers.side_tables import OptionRows
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import (
    BURIALS_PER_MS,
    NO_ACTIVITY,
    URGENT_PRI,
    WAITING_MS,
    Activity,
    Job,
    JobState,
    ResultRecord,
    SessionKey,
    share_number,
)
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import records, unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts, history, lineages
from raftd.server.jobs.tracking.departures import Departure, DoneEnding, Ending
from raftd.server.jobs.workflows import groups, handled_failures, parents_and_replacements, turns

#: Minimum time to run, as in beanstalkd.
_MIN_TTR_MS = 1_000
_READY, _PUT = JobState.READY, JobEventKind.PUT  # avoids slow enum lookups

#: The priority, delay and time to run of new jobs.
Template = c.Put | c.BulkPut | NewJob


def make_ready(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    """Put the job into the ready queue. The job listener receives `event` and `session`."""
    job.state = _READY
    tube, counts, pri = job.tube, queue.counts, job.pri
    counts.ready += 1
    if tube.groups is None and not job.activity.retry_since_ms:
        tube.ungrouped.add(job)
    else:
        groups.add_ready(queue, job)
    if pri < URGENT_PRI:
        tube.urgent += 1
        counts.urgent += 1
    queue.on_job_event(event, [job], session)
    if tube.waiters:
        reservations.dispatch(queue, tube)


def make_delayed(
    queue: Queue, job: Job, delay_ms: int, event: JobEventKind, session: SessionKey | None
) -> None:
    job.state = JobState.DELAYED
    job.due_ms = due_ms = queue.now_ms + delay_ms
    job.tube.delayed.add((due_ms, job.id))
    queue.counts.delayed += 1
    if delay_ms < WAITING_MS:
        queue.timers.add((due_ms, Kind.DELAY, job.id))
    queue.on_job_event(event, [job], session)
    reservations.reservation_ended(queue, job.tube)


def make_buried(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    job.state = JobState.BURIED
    record_death(queue, job)
    turns.end_retries(job)
    last = job.tube.buried.max()
    key = last[0] + 1 if last is not None else 1
    if queue.rules.dates_burials:
        key = max(key, queue.now_ms * BURIALS_PER_MS)
    job.burial_key = key
    job.tube.buried.add((key, job.id))
    queue.counts.buried += 1
    records.count_dead_buried(queue, job, 1)
    groups.job_stopped(queue, job)
    queue.tracking.link_keys.job_stopped(job.id)
    parents_and_replacements.count_buried(queue, job, 1)
    queue.on_job_event(event, [job], session)
    reservations.reservation_ended(queue, job.tube)


def record_death(queue: Queue, job: Job) -> None:
    """Mark the point at which a job with steps has died or was buried, for its next worker."""
    journals = queue.workflows.journals
    if queue.rules.reports_checkpoints and journals.has_begun(job.id):
        journals.append_event(job.id, DEATH, queue.now_ms, job.tube.name.encode())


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
    if job.activity is not NO_ACTIVITY:
        queue.activities += 1
    tube.jobs += 1
    tube.bytes += size_bytes
    queue.bodies.total_bytes += size_bytes
    if size_bytes >= MIN_STORED_BODY_BYTES:
        queue.bodies.add(job)


def remove(
    queue: Queue,
    jobs: Sequence[Job],
    departure: Departure,
    owner: str = "",
    done_ending: DoneEnding = "done",
    completions: Mapping[int, history.Completion] | None = None,
) -> None:
    """Remove a run of dequeued jobs. The caller must call `drop_if_unused` on their tube.

    A dead job keeps the outcome "dead", so it must be a run of its own. `owner` is the user who has
    finished the jobs or stored the value, and `done_ending` describes the result of jobs that are
    done. `completions` is by job id, and is needed only in a tube with a history.
    """
    tube, tracking, workflows = jobs[0].tube, queue.tracking, queue.workflows
    outcome, ended_in = departure.outcome, tube.name
    if queue.policies.histories or queue.policies.history.by_id.count:
        for job in jobs:
            history.job_leaving(queue, job, outcome, completions[job.id] if completions else None)
    if outcome and queue.policies.lasting.size_bytes:
        for job in jobs:
            unique_keys.job_leaving(queue, job, done_ending if outcome == "done" else outcome)
    if tube.groups is not None:
        for job in jobs:
            groups.job_removed(queue, job)
    index = 0  # each job can be the last one that has a parent, children or a replacement
    while outcome and (
        workflows.parent_ids.count or workflows.parents.count or workflows.replacements
    ):
        parents_and_replacements.job_removed(queue, jobs[index], outcome)
        if (index := index + 1) == len(jobs):
            break
    ids, total_bytes = [], 0
    for job in jobs:
        ids.append(job.id)
        total_bytes += (size_bytes := len(job.body))
        if size_bytes >= MIN_STORED_BODY_BYTES:
            queue.bodies.remove(job)
        if job.activity is not NO_ACTIVITY:
            queue.activities -= 1
        if type(job) is ResultRecord:
            queue.result_records.remove(job)
    queue.jobs.remove_all(ids)
    if queue.side_tables.totals.size_bytes:
        for job in jobs:
            if outcome and outcome != "done":
                tracking.link_keys.job_stopped(job.id)
            if (record := queue.policies.policy_records.get(job.id)) is not None:
                if record.origin:
                    ended_in, outcome = record.origin, "dead"
                records.job_removed(queue, job)
        queue.side_tables.jobs_removed(ids)
    if outcome and queue.rules.tracks_jobs:
        ending: Ending = done_ending if outcome == "done" else outcome
        tracking.endings.add(ids, ended_in, ending, owner)
    if tracking.cancelled:
        tracking.cancelled.difference_update(ids)
    count = len(ids)
    if queue.rules.counts_departures:
        tracking.departures[departure] += count
    tube.jobs -= count
    tube.bytes -= total_bytes
    queue.bodies.total_bytes -= total_bytes


def exchange(queue: Queue, job: Job, record: ResultRecord) -> None:
    """Store a dequeued job as `record`. It keeps its id and body, so no departure is counted."""
    count = queue.tracking.departures[Departure.REPLACED]
    remove(queue, [job], Departure.REPLACED)
    queue.tracking.departures[Departure.REPLACED] = count
    add(queue, record)


# -- expiry, eviction and cancellation ----------------------------------------------------------


def discard(queue: Queue, job: Job, departure: Departure) -> None:
    """Remove a dequeued job that no session has deleted or replaced, and report its event."""
    remove(queue, [job], departure)
    report_event(queue, job, departure.event, None)


def discard_queued(queue: Queue, job: Job, departure: Departure) -> None:
    """Dequeue and discard a job, and drop its tube if that is now unused."""
    reservations.dequeue(queue, [job])
    discard(queue, job, departure)
    queue.drop_if_unused(job.tube)


def remove_if_cancelled(
    queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None
) -> bool:
    """Remove a job whose reservation has ended with `event`, if it was cancelled meanwhile.

    A job whose steps have begun is queued for its cleanup instead.
    """
    if job.id not in queue.tracking.cancelled:
        return False
    report_event(queue, job, event, session)
    if queue.rules.cleans_up and queue.has_begun_steps(job):
        queue.tracking.cancelled.remove(job.id)
        begin_cleanup(queue, job)
        return True
    discard(queue, job, Departure.CANCELLED)
    reservations.reservation_ended(queue, job.tube)
    queue.drop_if_unused(job.tube)
    return True


def report_event(queue: Queue, job: Job, event: JobEventKind, session: SessionKey | None) -> None:
    """Report an event for a dequeued job. The listener must not see it as reserved."""
    job.state = JobState.READY
    queue.on_job_event(event, [job], session)


def cancel(queue: Queue, job: Job) -> None:
    """Remove a job. If it is reserved, mark it instead, and notify its worker.

    A marked job is removed when its reservation ends, and counts as done only if it is deleted. A
    job whose steps have begun is not removed, but cleans up, unless its cleanup has already failed.
    """
    cleans_up = _cleans_up_if_cancelled(queue, job)
    if cleans_up and job.id in queue.workflows.cleanups:
        return
    queue.workflows.cleanups.discard(job.id)  # of a dead job, whose new children are cancelled too
    if job.state is not JobState.RESERVED:
        reservations.dequeue(queue, [job])
        if cleans_up:
            tube = job.tube
            if origin := queue.policy_record(job).origin:
                revive(queue, job, origin)
            begin_cleanup(queue, job)
            queue.drop_if_unused(tube)
            return
        discard(queue, job, Departure.CANCELLED)
        reservations.queued_job_removed(queue, job.tube)
        queue.drop_if_unused(job.tube)
    elif job.id not in queue.tracking.cancelled:
        queue.tracking.cancelled.add(job.id)
        attempts.notify_worker(queue, job, "cancelled")
        if cleans_up:
            unique_keys.free_unique_key(queue, job)


def _cleans_up_if_cancelled(queue: Queue, job: Job) -> bool:
    if not (queue.rules.cleans_up and queue.workflows.journals.has_begun(job.id)):
        return False
    if job.state is not JobState.BURIED and not queue.policy_record(job).dead_reason:
        return True
    return (
        queue.rules.cleans_up_stopped_jobs
        and job.id not in queue.workflows.cleanups
        # A dead letter task that has started takes the place of the cleanup.
        and job.state is not JobState.RESERVED
        and not handled_failures.has_handler_begun(queue, job)
    )


def cleans_up_if_replaced(queue: Queue, job: Job) -> bool:
    return queue.rules.cleans_up_replaced_jobs and queue.has_begun_steps(job)


def revive(queue: Queue, job: Job, name: str) -> None:
    """Make a dequeued job that was dead or buried a live job of the tube `name`."""
    if name != job.tube.name:
        records.move_job(queue, job, queue.tube(name))
    records.clear_dead_state(queue, job)
    groups.job_replayed(queue, job)


def begin_cleanup(queue: Queue, job: Job) -> None:
    """Queue a dequeued job for its cleanup, with new attempts.

    It waits while a timer cancels its children, which therefore excludes those of the cleanup.
    """
    workflows = queue.workflows
    parent = workflows.parents.get(job.id)
    workflows.cleanups[job.id] = has_children = parent is not None and parent.pending > 0
    workflows.journals[job.id].token = 0  # it is no longer suspended
    unique_keys.free_unique_key(queue, job)
    if records.failed_attempts(queue, job):
        queue.edit_policy_record(job).ignored_attempts = job.started_attempts
    if has_children:
        parents_and_replacements.set_timer(queue, job.id, queue.now_ms)
        make_delayed(queue, job, WAITING_MS, JobEventKind.CLEANUP, None)
    else:
        make_ready(queue, job, JobEventKind.CLEANUP, None)


# -- new jobs -----------------------------------------------------------------------------------


def apply_defaults(
    queue: Queue, name: str, job: NewJob, takes_pri: bool, takes_ttr: bool
) -> NewJob:
    """Return `job` with the selected defaults of the tube `name`, where its policy has them.

    Listeners call this before they submit a put, so the log contains the final values. A schedule
    calls it at each occurrence.
    """
    tube = queue.policies.tubes.get(name)
    if tube is None or tube.policy is None:
        return job
    if takes_pri and tube.policy.default_pri is not None:
        job = replace(job, pri=tube.policy.default_pri)
    if takes_ttr and tube.policy.default_ttr_ms:
        job = replace(job, ttr_ms=tube.policy.default_ttr_ms)
    return job


def to_job(id: int, tube: Tube, new: Template, body: bytes, created_ms: int) -> Job:
    ttr_ms = share_number(new.ttr_ms) if new.ttr_ms > _MIN_TTR_MS else _MIN_TTR_MS
    activity = Activity(new.delay_ms) if new.delay_ms else NO_ACTIVITY
    return Job(share_number(new.pri), id, tube, ttr_ms, body, created_ms, activity)


def insert(
    queue: Queue,
    tube: Tube,
    new: Template,
    bodies: Sequence[bytes],
    sessions: BulkSessions,
    put: Put | None = None,
    is_waiting: bool = False,
) -> int:
    """Create the jobs of a bulk put, which differ only in their bodies, and return the first id.

    `sessions` has the session that puts each job; see `place` for the other arguments. The jobs are
    placed one at a time while they need individual work, for example while a worker is waiting, and
    the rest in bulk (I51).
    """
    first_id, count = queue.last_id + 1, len(bodies)
    queue.last_id += count
    queue.total_jobs += count
    tube.total_jobs += count
    rows = queue.side_tables.to_rows(put) if put is not None else ()
    is_bulk = count > 1 and not (new.delay_ms or rows or is_waiting or _has_options(tube, put))
    for index in range(count):
        job = to_job(first_id + index, tube, new, bodies[index], queue.now_ms)
        if is_bulk and not tube.waiters:
            _place_in_bulk(queue, job, bodies[index:], sessions[index:])
            break
        place(queue, job, _PUT, sessions[index], put, rows, is_waiting)
    return first_id


def _has_options(tube: Tube, put: Put | None) -> bool:
    """Return whether `place` does more for a new job than to make it ready."""
    if tube.policy is not None and (tube.policy.ttl_ms or tube.policy.is_ordered):
        return True
    return put is not None and any(
        (put.ttl_ms, put.unique, put.group, put.parent, put.open_ms, put.is_buried)
    )


def _place_in_bulk(
    queue: Queue, first: Job, bodies: Sequence[bytes], sessions: BulkSessions
) -> None:
    """Add a ready copy of `first` for each body. No bytecode runs for a job with a small body."""
    tube, count, sizes = first.tube, len(bodies), list(map(len, bodies))
    ids = list(range(first.id, first.id + count))
    pris, ttrs, times = repeat(first.pri), repeat(first.ttr_ms), repeat(first.created_ms)
    jobs = list(map(Job, pris, ids, repeat(tube), ttrs, bodies, times, repeat(NO_ACTIVITY)))
    queue.jobs.add_all(ids, jobs)
    tube.jobs += count
    tube.bytes += sum(sizes)
    queue.bodies.total_bytes += sum(sizes)
    if max(sizes) >= MIN_STORED_BODY_BYTES:
        for job in jobs:
            if len(job.body) >= MIN_STORED_BODY_BYTES:
                queue.bodies.add(job)
                history.job_put(queue, job)
    tube.ungrouped.add_all(jobs)
    queue.counts.ready += count
    if first.pri < URGENT_PRI:
        tube.urgent += count
        queue.counts.urgent += count
    queue.on_job_event(_PUT, jobs, sessions[0], sessions)


def place(
    queue: Queue,
    job: Job,
    event: JobEventKind,
    session: SessionKey | None,
    put: Put | None,
    rows: OptionRows,
    is_waiting: bool,
) -> None:
    """Add a new job with the options of `put` and their `rows`, and put it into its queue.

    With `is_waiting`, the job is delayed until `parents_and_replacements.end_wait` is called.
    """
    add(queue, job)
    if queue.policies.histories:
        history.job_put(queue, job, put.unique.key if put and put.unique else "")
    delay_ms, policy = job.activity.delay_ms, job.tube.policy
    if (put is not None and put.group) or (policy is not None and policy.is_ordered):
        groups.job_put(queue, job, put)
    if put is not None:
        for table, row in rows:
            table[job.id] = row
        _apply_options(queue, job, put)
        if put.is_buried:
            groups.job_put_buried(queue, job)
            make_buried(queue, job, event, session)
            return
    if is_waiting:
        make_delayed(queue, job, WAITING_MS + delay_ms, event, session)
        return
    if (policy is not None and policy.ttl_ms) or (put is not None and put.ttl_ms):
        if put is not None and put.is_retry:
            records.start_ttl_of_retry(queue, job)
        else:
            records.start_ttl(queue, job)
    if delay_ms > 0:
        make_delayed(queue, job, delay_ms, event, session)
    else:
        make_ready(queue, job, event, session)


def _apply_options(queue: Queue, job: Job, put: Put) -> None:
    if put.ttl_ms:
        records.set_ttl(queue, job, put.ttl_ms)
    if put.unique is not None:
        unique_keys.set_unique_key(queue, job, put.unique)
    if put.parent:
        parents_and_replacements.add_child(queue, job, put.parent)
        if ancestors := lineages.find_ancestors(queue, put):
            queue.tracking.ancestors[job.id] = ancestors
    if put.open_ms:
        parents_and_replacements.open_parent(queue, job, put.open_ms)


def restore(queue: Queue, put: c.PutBack, session: SessionKey) -> None:
    """Recreate a deleted job with its original id."""
    assert put.id not in queue.jobs, "job ids are unique (I18)"
    tube = queue.tube(put.tube)
    ttr_ms = max(put.ttr_ms, _MIN_TTR_MS)
    job = Job(put.pri, put.id, tube, ttr_ms, put.body, queue.now_ms, NO_ACTIVITY)
    add(queue, job)
    history.job_put(queue, job)
    options = Put(
        put.tube, [], headers=put.headers, time_limit_ms=put.time_limit_ms, traits=(put.traits,)
    )
    for table, row in queue.side_tables.to_rows(options):
        table[job.id] = row
    if put.ttl_ms:
        records.set_ttl(queue, job, put.ttl_ms)
    if put.group:
        groups.rejoin(queue, job, put.group)
    if put.parent:
        parents_and_replacements.restore_child(queue, job, put.parent)
    records.start_ttl(queue, job, put.expires_ms)
    make_ready(queue, job, JobEventKind.RESTORED, session)
