"""The handlers that delete, release, bury, cancel or kick jobs.

Each handler looks up its job with a permission check, and returns the refusal if that fails. For
the touch of a job, see `time_to_run.py`.
"""

from collections.abc import Callable, Sequence

from raftd.common.limits import MAX_KICKED_JOBS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import NO_POLICY
from raftd.protocol.schema.users import Right
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.auth.permissions import Refusal
from raftd.server.jobs.capacity import admission
from raftd.server.jobs.capacity.request_costs import Cost
from raftd.server.jobs.handlers import parent_closing, time_to_run
from raftd.server.jobs.levels import old_limits
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.policies import failures, records, unique_keys
from raftd.server.jobs.policies.failures import Cause, Report
from raftd.server.jobs.policies.retained_results import DEFAULT_RETAIN_MS, FinishedJob, ResultExtras
from raftd.server.jobs.sessions import runs
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts, history, lineages
from raftd.server.jobs.tracking.departures import Departure, DoneEnding
from raftd.server.jobs.workflows import parents_and_replacements, step_values, suspensions

_DELETED, _COMPLETED = JobEventKind.DELETED, Departure.COMPLETED  # avoids slow enum lookups

# -- reserved jobs ------------------------------------------------------------------------------


def delete(
    queue: Queue,
    session: AnySession,
    id: int,
    token: int = 0,
    result: bytes = b"",
    unsent: o.UnsentResult = "",
    read: o.ReadSignals | None = None,
) -> r.Deleted | Refusal:
    """Delete a job. Deleting an unreserved job requires manage permission on its tube."""
    job = permissions.find_reserved_job(queue, session, id, token)
    if isinstance(job, Job):
        complete(queue, session, [job], [result], None, unsent, read)
        return r.Deleted()
    job = job if token else _find_queued_job(queue, session, id)
    if not isinstance(job, Job):
        return job
    reservations.dequeue(queue, [job])
    placement.remove(queue, [job], Departure.DELETED)
    job.tube.cmd_delete += 1
    placement.report_event(queue, job, _DELETED, session.key)
    reservations.queued_job_removed(queue, job.tube)
    if not job.tube.jobs:
        queue.drop_if_unused(job.tube)
    return r.Deleted()


def complete_runs(queue: Queue, session: AnySession, delete: o.Delete, index: int) -> int:
    """Complete the jobs of `delete` from `index`, for as long as the session has reserved them.

    Return the index of the first job that remains.
    """
    held = delete.jobs
    while index < len(held):
        id, token = held[index]
        job = permissions.find_reserved_job(queue, session, id, token)
        if not isinstance(job, Job):
            break
        is_last = index + 1 == len(held)
        jobs = [job] if is_last else runs.find_completable(queue, session, job, held, index + 1)
        results = delete.results[index : index + len(jobs)] or [delete.result] * len(jobs)
        complete(queue, session, jobs, results, delete.reports, delete.unsent, delete.read_signals)
        index += len(jobs)
    return index


def complete(
    queue: Queue,
    session: AnySession,
    jobs: list[Job],
    results: Sequence[bytes],
    reports: dict[int, o.AttemptReport] | None = None,
    unsent: o.UnsentResult = "",
    read: o.ReadSignals | None = None,
) -> None:
    """Remove a run of reserved jobs as done. Either all their `results` are empty, or none is."""
    if queue.workflows.cleanups.count and queue.needs_cleanup(jobs[0]):
        _end_cleanup(queue, session, jobs[0])
        return
    tube, has_kept_data = jobs[0].tube, queue.rules.has_kept_data
    owner, completions = "", None
    if queue.access.is_enabled and has_kept_data:
        owner = queue.access.holders.get(jobs[0].id, "")
    if queue.policies.histories and history.is_kept(tube):
        completions = history.find_completions(queue, jobs, read)
    queue.observer.jobs_completed(jobs, reports if has_kept_data else None)
    reservations.end_reservations(queue, jobs)
    ending: DoneEnding = "empty" if queue.rules.keeps_results else "done"
    if results[0] or unsent or (tube.policy is not None and tube.policy.retain_ms):
        ending = _keep_results(queue, session, jobs, results, owner, unsent)
    elif queue.workflows.journals.count and not (tube.policy or NO_POLICY).discards_results:
        for job in jobs:
            if step_values.find_kept(queue.workflows.journals.get(job.id)):
                _store_results(queue, session, [job], [b""], owner)
    placement.remove(queue, jobs, _COMPLETED, owner, ending, completions)
    tube.cmd_delete += len(jobs)
    queue.on_job_event(_DELETED, jobs, session.key)
    if tube.waiters:
        reservations.reservation_ended(queue, tube)
    if not tube.jobs:
        queue.drop_if_unused(tube)


def _end_cleanup(queue: Queue, session: AnySession, job: Job) -> None:
    """Remove a reserved job that has cleaned up, or whose worker cannot do so."""
    reservations.end_reservations(queue, [job])
    queue.edit_activity(job).releases += 1  # the attempt has not failed
    placement.report_event(queue, job, JobEventKind.RELEASED, session.key)
    placement.discard(queue, job, Departure.CANCELLED)
    reservations.reservation_ended(queue, job.tube)
    queue.drop_if_unused(job.tube)


def _keep_results(
    queue: Queue,
    session: AnySession,
    jobs: list[Job],
    results: Sequence[bytes],
    owner: str,
    unsent: o.UnsentResult,
) -> DoneEnding:
    """Store the results of a run, or record why they are missing. Return the ending of the jobs."""
    policy, has_results = jobs[0].tube.policy or NO_POLICY, results[0] != b""
    if not queue.rules.keeps_results:
        if not policy.retain_ms:
            return "done"
        _store_results(queue, session, jobs, results, owner)
        return "retained" if has_results and queue.rules.has_kept_data else "done"
    if loss := "not-retained" if policy.discards_results else "" if has_results else unsent:
        for job in jobs:
            parent = parents_and_replacements.find_result_reader(queue, job)
            queue.workflows.result_lost(parent, loss)
        return loss
    _store_results(queue, session, jobs, results, owner)
    return "result-expired" if has_results else "empty"


def _store_results(
    queue: Queue, session: AnySession, jobs: list[Job], results: Sequence[bytes], owner: str
) -> None:
    """Store the results of a run until they expire, and keep them for parents."""
    tube, now_ms, has_parents = jobs[0].tube, queue.now_ms, queue.workflows.parent_ids.count
    retain_ms = (tube.policy or NO_POLICY).retain_ms
    until_ms, is_default = now_ms + (retain_ms or DEFAULT_RETAIN_MS), not retain_ms
    for index, job in enumerate(jobs):
        result = results[index]
        parent = parents_and_replacements.find_result_reader(queue, job) if has_parents else 0
        if parent and queue.workflows.parents[parent].lacked:
            parent = 0
        failures = records.failed_attempts(queue, job) - 1  # the last attempt succeeded
        finished = FinishedJob(
            tube.name, failures, now_ms, until_ms, result, owner, parent, is_default
        )
        if queue.rules.has_budgets:
            extras = None
            if queue.side_tables.totals.size_bytes or queue.policies.lasting.size_bytes:
                finished, extras = _add_extras(queue, job, finished)
            queue.policies.finished.add(job.id, finished, owner, extras)
            if not is_default:
                admission.charge_debt(queue, session, len(result))
        elif queue.rules.has_kept_data:
            queue.policies.finished.add(job.id, finished)
        else:
            old_limits.store_result(queue, job.id, finished)


def _add_extras(
    queue: Queue, job: Job, finished: FinishedJob
) -> tuple[FinishedJob, ResultExtras | None]:
    """Return a result with the job's kept steps and lineage, for as long as the job's key lasts.

    Beyond the allowance of running tasks, only the key lasts, and the result can be evicted.
    """
    steps = step_values.find_kept(queue.workflows.journals.get(job.id))
    key, lineage = queue.policies.lasting.by_id.get(job.id), lineages.of_job(queue, job)
    if key is not None and not queue.policy_record(job).origin:
        until_ms = unique_keys.find_lasting_until_ms(queue, key)
        finished = finished._replace(until_ms=until_ms, is_default=False)
        cost = Cost(memory_bytes=len(finished.result))
        if admission.admit(queue, None, cost, is_started=True) is None:
            return finished, ResultExtras(steps, True, lineage)
    return finished, ResultExtras(steps or None, False, lineage) if steps or lineage else None


def report_attempt(queue: Queue, session: AnySession, report: o.ReportAttempt) -> r.UnchangedJobs:
    queue.observer.attempt_reported(report.tube, report.id, report.report)
    return r.UnchangedJobs([])


def _find_queued_job(queue: Queue, session: AnySession, id: int) -> Job | Refusal:
    """Return a job that the session may delete without a reservation, or an error reply."""
    job = queue.jobs.get(id)
    if job is None:
        return r.NotFound()
    is_reserved = job.state is JobState.RESERVED
    if permissions.has_right(queue, session, Right.MANAGE, job.tube):
        return r.NotFound() if is_reserved else job
    # Workers expect "not found" after their reservation has expired.
    may_have_expired = is_reserved or job.activity.holder == session.key
    if may_have_expired and permissions.has_right(queue, session, Right.WORK, job.tube):
        return r.NotFound()
    return permissions.refuse_job(queue, session, job)


def release(
    queue: Queue,
    session: AnySession,
    id: int,
    token: int,
    delay_ms: int,
    pri: int | None,
    is_snooze: bool = False,
    until: o.Wakeup | None = None,
    is_unfinished: bool = False,
) -> r.Released | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    if queue.needs_cleanup(job) and not (is_unfinished or is_snooze or delay_ms or until):
        _end_cleanup(queue, session, job)
        return r.Released()
    if until is not None and not suspensions.suspend(queue, job, until):
        delay_ms = 0
    job.pri = job.pri if pri is None else pri
    queue.edit_activity(job).delay_ms = delay_ms
    report = Report(delay_ms=delay_ms, sender=session.key)
    holder = queue.holder(job)
    # In beanstalkd, a job keeps its place after a delay.
    keeps_place = job.tube.policy is None and holder is not None and holder.is_connection
    cause = Cause.SNOOZED if is_snooze or (delay_ms and not keeps_place) else Cause.RELEASED
    failures.end_attempt(queue, job, holder, cause, report)
    return r.Released()


def fail(
    queue: Queue,
    session: AnySession,
    id: int,
    token: int,
    delay_ms: int,
    error: str,
    unless_backoff: bool,
    default_backoff: bool,
    traceback: str = "",
    lacks_room: bool = False,
    until: o.Wakeup | None = None,
) -> r.Released | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    owner = permissions.identity(queue, session)
    cause = failures.find_reported_cause(queue, job, lacks_room)
    if until is not None and cause is Cause.FAILED:
        cause = Cause.STEP_FAILED
        delay_ms = delay_ms if suspensions.suspend(queue, job, until) else 0
    report = Report(error, traceback, delay_ms, unless_backoff, default_backoff, session.key, owner)
    failures.end_attempt(queue, job, queue.holder(job), cause, report)
    return r.Released()


def dead_letter(
    queue: Queue, session: AnySession, id: int, token: int, error: str, traceback: str = ""
) -> r.Buried | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    report = Report(
        error, traceback, sender=session.key, owner=permissions.identity(queue, session)
    )
    failures.end_attempt(queue, job, queue.holder(job), Cause.REJECTED, report)
    return r.Buried()


def bury(
    queue: Queue,
    session: AnySession,
    id: int,
    token: int,
    pri: int | None,
    error: str = "",
    traceback: str = "",
) -> r.Buried | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    worker = attempts.find_worker(queue, job) if error else ""
    reservations.end_reservations(queue, [job])
    job.pri = job.pri if pri is None else pri
    queue.edit_activity(job).buries += 1
    if error:
        owner = permissions.identity(queue, session)
        failures.record_failure(queue, job, worker, error, traceback)
        failures.store_error(queue, job.id, owner, error)
    if not placement.remove_if_cancelled(queue, job, JobEventKind.BURIED, session.key):
        placement.make_buried(queue, job, JobEventKind.BURIED, session.key)
    return r.Buried()


def report_progress(
    queue: Queue, session: AnySession, id: int, token: int, fraction: float, text: str
) -> r.Touched | Refusal:
    job = permissions.find_reserved_job(queue, session, id, token)
    if not isinstance(job, Job):
        return job
    attempt = attempts.get_or_create(queue, job)
    attempt.progress, attempt.progress_text = fraction, text
    return r.Touched()


# -- cancellations and kicks --------------------------------------------------------------------


def cancel(queue: Queue, session: AnySession, id: int) -> r.Deleted | Refusal:
    job = permissions.find_job(queue, session, id, Right.MANAGE)
    if not isinstance(job, Job):
        return job
    placement.cancel(queue, job)
    return r.Deleted()


def kick(queue: Queue, session: AnySession, kick: o.Kick) -> r.Kicked:
    """Kick up to `count` jobs, limited by the entry's remaining budget.

    If the tube has such jobs, at least one is kicked.
    """
    tube = queue.tubes.get(kick.tube)
    if tube is None:
        return r.Kicked(0)
    jobs = (
        tube.buried if kick.state == "buried" or (tube.buried and not kick.state) else tube.delayed
    )
    count, max_jobs = 0, min(kick.count, MAX_KICKED_JOBS)
    while count < max_jobs and (first := jobs.min()) and not queue.jobs[first[1]].is_waiting:
        if count == 0:
            queue.work_limit += queue.costs.kick  # a reply of 0 must mean "nothing to kick"
        elif queue.work_units >= queue.work_limit and queue.costs.kick:
            break
        _kick(queue, session, queue.jobs[first[1]])
        count += 1
    return r.Kicked(count)


def kick_job(queue: Queue, session: AnySession, id: int) -> r.Kicked | Refusal:
    job = permissions.find_job(queue, session, id, Right.MANAGE)
    if not isinstance(job, Job):
        return job
    if job.state not in (JobState.BURIED, JobState.DELAYED) or job.is_waiting:
        return r.NotFound()
    _kick(queue, session, job)
    return r.Kicked(None)


def _kick(queue: Queue, session: AnySession, job: Job) -> None:
    queue.work_units += queue.costs.kick
    if parents_and_replacements.is_outdated(queue, job, job.tube.name):
        # If the job stayed buried, it would stop each kick of the jobs behind it.
        placement.discard_queued(queue, job, Departure.SUPERSEDED)
        return
    suspensions.job_kicked(queue, job)
    reservations.dequeue(queue, [job])
    queue.edit_activity(job).kicks += 1
    records.job_kicked(queue, job)
    placement.make_ready(queue, job, JobEventKind.KICKED, session.key)


#: Handlers by operation type. Each checks permissions and changes a single job. It receives the
#: job's id, its reservation token if the operation has tokens, and the operation's other fields.
JOB_HANDLERS: dict[type[o.JobsOperation], Callable[..., r.Reply]] = {
    o.Release: release,
    o.Fail: fail,
    o.DeadLetter: dead_letter,
    o.Bury: bury,
    o.Touch: time_to_run.touch,
    o.KickJobs: kick_job,
    o.CancelJobs: cancel,
    o.StartJobs: time_to_run.start_time_limit,
    o.ReportProgress: report_progress,
    o.CloseParents: parent_closing.close,
}
