"""Replaying dead letters and buried jobs, and clearing tubes (docs/reference/job-behavior.md).

Both run in bounded steps. Each step processes jobs in id order, starting after the last job of the
previous step. Processed jobs are no longer selected, so repeating a step has no further effect.
"""

from collections.abc import Callable

from raftd.common.limits import MAX_REPLAY_JOBS, MAX_REPLAY_SCAN
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Clear, Replay, Selection
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.auth import audit
from raftd.server.jobs.capacity import released_clients
from raftd.server.jobs.handlers import job_operations
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import overflow_and_dead_letters, unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import handled_failures, parents_and_replacements


def is_selected(queue: Queue, selection: Selection, job: Job) -> bool:
    """Return whether `job` belongs to the selection."""
    if job.tube.name != selection.tube or job.state is JobState.RESERVED:
        return False
    record = queue.policy_record(job)
    is_dead_letter = record.dead_reason != "" and job.tube.name != record.origin
    if job.state is not JobState.BURIED and not is_dead_letter:
        return False
    since_ms = record.died_ms if record.dead_reason else job.created_ms
    if job.state is JobState.BURIED:
        since_ms = max(since_ms, job.buried_ms)
    is_in_time = selection.from_ms <= since_ms and (
        not selection.before_ms or since_ms <= selection.before_ms
    )
    return (
        is_in_time
        and (not selection.origin or record.origin == selection.origin)
        and selection.error in (queue.clients.errors.get(job.id) or "")
    )


def count(queue: Queue, selection: Selection, after: int, max_jobs: int) -> r.Replayed:
    """Count the selected jobs among the next `max_jobs` jobs after the id `after`.

    In the result, `done` is the count and `skipped` is the number of those jobs that are buried.
    """
    ids = queue.jobs.ids_after(after, max_jobs)
    ids_in_range = [id for id in ids if not selection.up_to or id <= selection.up_to]
    found = [job for id in ids_in_range if is_selected(queue, selection, job := queue.jobs[id])]
    buried = sum(job.state is JobState.BURIED for job in found)
    return r.Replayed(
        len(found),
        buried,
        ids_in_range[-1] if ids_in_range else after,
        len(ids_in_range) < max_jobs,
    )


def replay(queue: Queue, session: AnySession, operation: Replay) -> r.Replayed:
    """Perform one replay step: move, kick or delete the next batch of selected jobs."""
    after, selection = operation.after, operation.which
    ids = sorted({id for id in operation.ids if id > after})
    reply = _process(
        queue,
        ids if operation.ids else queue.jobs.ids_after(after, MAX_REPLAY_SCAN),
        after,
        selection.up_to,
        lambda job: is_selected(queue, selection, job),
        lambda job: _replay_job(queue, session, operation, job),
    )
    action = f"replay-{operation.action}"
    if operation.action == "delete" and queue.rules.audits_removals:
        _record_removal(queue, session, action, selection.tube, not (after or ids), reply)
    else:
        _record(queue, session, action, selection.tube, after, reply)
    return reply


def clear(queue: Queue, session: AnySession, operation: Clear) -> r.Replayed:
    """Delete the next batch of a tube's jobs in a given state."""
    after, tube, state = operation.after, queue.tubes.get(operation.tube), operation.state
    if tube is None:
        return r.Replayed(0, 0, after, True)
    jobs = {"ready": tube.ready, "delayed": tube.delayed, "buried": tube.buried}[state]
    ids = (
        sorted(id for _, id in jobs if id > after)
        if len(jobs) < MAX_REPLAY_SCAN
        else queue.jobs.ids_after(after, MAX_REPLAY_SCAN)
    )
    reply = _process(
        queue,
        ids,
        after,
        operation.up_to,
        lambda job: job.tube is tube and job.state is JobState[state.upper()],
        lambda job: type(job_operations.delete(queue, session, job.id)) is r.Deleted,
    )
    if queue.rules.has_kept_data and released_clients.is_cleared_routinely(tube.name):
        return reply
    if queue.rules.audits_removals:
        _record_removal(queue, session, f"clear-{state}", tube.name, not after, reply)
    else:
        _record(queue, session, f"clear-{state}", tube.name, after, reply)
    return reply


def _process(
    queue: Queue,
    ids: list[int],
    after: int,
    up_to: int,
    is_selected: Callable[[Job], bool],
    process: Callable[[Job], bool],
) -> r.Replayed:
    """Call `process` for up to `MAX_REPLAY_JOBS` of the selected jobs in `ids`.

    `ids` has fewer than `MAX_REPLAY_SCAN` items only at the end of the scan. The batch is charged
    for the actual cost instead of the gateway's worst-case estimate.
    """
    costs, is_last = queue.costs, len(ids) < MAX_REPLAY_SCAN
    scanned = done = skipped = 0
    for id in ids:
        if (up_to and id > up_to) or done + skipped == MAX_REPLAY_JOBS:
            is_last = done + skipped < MAX_REPLAY_JOBS
            break
        scanned += 1
        job = queue.jobs.get(id)
        if job is None or not is_selected(job):
            continue
        if process(job):
            done += 1
        else:
            skipped += 1
    queue.charge_to_batch(scanned * costs.tube + (done + skipped) * (costs.kick + costs.eviction))
    return r.Replayed(done, skipped, ids[scanned - 1] if scanned else after, is_last)


def _record(
    queue: Queue, session: AnySession, action: str, tube: str, after: int, reply: r.Replayed
) -> None:
    """Add an audit record, unless this step is a continuation or all its jobs were skipped."""
    is_continued = after and (
        not queue.rules.audits_partial_replays
        or audit.was_recorded_last(queue, session, action, tube)
    )
    is_rejected = reply.skipped and not reply.done and queue.rules.omits_skipped_replays
    if not is_continued and not is_rejected:
        audit.record(queue, session, action, tube)


def _record_removal(
    queue: Queue, session: AnySession, action: str, tube: str, is_first: bool, reply: r.Replayed
) -> None:
    """Add an audit record for the first step of a removal, and count the jobs of further steps."""
    if reply.skipped and not reply.done:
        return
    if is_first or not audit.add_to_recent(queue, session, action, tube, reply.done):
        audit.record(queue, session, action, tube, jobs=reply.done)


def _replay_job(queue: Queue, session: AnySession, operation: Replay, job: Job) -> bool:
    if operation.action == "delete":
        return type(job_operations.delete(queue, session, job.id)) is r.Deleted
    target = job.tube.name
    if operation.action == "move":
        target = operation.to or queue.policy_record(job).origin
    if queue.rules.keeps_keys_of_dead_jobs and unique_keys.is_key_taken(queue, job, target):
        return False
    if parents_and_replacements.is_outdated(queue, job, target):
        return False
    if not operation.to and handled_failures.is_handled(queue, job, target):
        return False
    if target == job.tube.name:
        return type(job_operations.kick_job(queue, session, job.id)) is r.Kicked
    return target != "" and _move(queue, session, job, target)


def _move(queue: Queue, session: AnySession, job: Job, name: str) -> bool:
    """Move `job` to the tube `name`. Return False if it does not fit."""
    before, target = job.tube, queue.tubes.get(name)
    if target is not None and not _admit(queue, job, target):
        return False
    reservations.dequeue(queue, [job])
    placement.revive(queue, job, name)
    placement.make_ready(queue, job, JobEventKind.MOVED, session.key)
    queue.drop_if_unused(before)
    return True


def _admit(queue: Queue, job: Job, target: Tube) -> bool:
    """Return whether `job` can move to `target`. Older levels evict jobs to make room."""
    if queue.rules.replays_without_evicting:
        return overflow_and_dead_letters.has_room(target, 1, len(job.body))
    before = job.tube
    if not overflow_and_dead_letters.make_room(queue, target, 1, len(job.body)):
        return False
    # Making room may have evicted this job, or unblocked and dispatched it.
    is_gone = queue.jobs.get(job.id) is not job or job.tube is not before
    return not is_gone and job.state is not JobState.RESERVED
