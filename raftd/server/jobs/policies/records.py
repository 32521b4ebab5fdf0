"""The data that policies keep for a job: its attempts, its time to live, and why it has died.

Most jobs need none of it, so it is a `PolicyRecord` in a side table instead of a part of `Job`.
"""

from raftd.protocol.schema.policy import NO_POLICY, DeadReason
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import groups, turns


def failed_attempts(queue: Queue, job: Job) -> int:
    """Return the number of failed attempts since the last reset. `job` must not be reserved."""
    return job.started_attempts - queue.policy_record(job).ignored_attempts


# -- time to live -------------------------------------------------------------------------------


def set_ttl(queue: Queue, job: Job, ttl_ms: int) -> None:
    """Give a job its own time to live, without starting it."""
    queue.policies.ttls[job.id] = ttl_ms
    queue.edit_policy_record(job)


def find_ttl_ms(queue: Queue, job: Job) -> int:
    """Return the shorter of the job's and its tube's time to live, or 0 if neither applies.

    None applies once the job's steps have begun, because an expiry would leave their work undone.
    """
    if queue.rules.exempts_steps_from_ttl and queue.has_begun_steps(job):
        return 0
    own_ms, tube_ms = queue.policies.ttls.get(job.id) or 0, (job.tube.policy or NO_POLICY).ttl_ms
    return min(own_ms, tube_ms) or own_ms or tube_ms


def start_ttl(queue: Queue, job: Job, expires_ms: int = 0) -> None:
    """Start the time to live of a job that was put, moved, kicked or restored.

    A restored job keeps its original expiry time, `expires_ms`.
    """
    if ttl_ms := find_ttl_ms(queue, job):
        record = queue.edit_policy_record(job)
        record.expires_ms = expires_ms or queue.now_ms + ttl_ms
        queue.timers.add((record.expires_ms, Kind.EXPIRE, job.id))
        if queue.rules.expires_retries and (own_ms := queue.policies.ttls.get(job.id)):
            own_expires_ms = expires_ms or queue.now_ms + own_ms
            if own_expires_ms != _find_own_expiry_ms(queue, job):
                queue.policies.own_expiries[job.id] = own_expires_ms


def start_ttl_of_retry(queue: Queue, job: Job) -> None:
    """Start the time to live of a new job with which a framework retries a failed task."""
    if not queue.rules.expires_retries:
        return
    if not _exempts_retries(job.tube):
        start_ttl(queue, job)
    elif expires_ms := _find_own_expiry_ms(queue, job):
        start_ttl(queue, job, expires_ms)


def exempt_from_tube_ttl(queue: Queue, job: Job) -> None:
    """Leave a job that has failed only its own time to live, if its tube exempts retries (I27)."""
    expires_ms = queue.policy_record(job).expires_ms
    if not expires_ms or not _exempts_retries(job.tube):
        return
    own_expires_ms = _find_own_expiry_ms(queue, job)
    if not own_expires_ms:
        cancel_expiry(queue, job)
    elif own_expires_ms > max(expires_ms, queue.now_ms):
        cancel_expiry(queue, job)
        start_ttl(queue, job, own_expires_ms)


def _exempts_retries(tube: Tube) -> bool:
    """Return whether the tube's time to live would discard a job that has attempts left."""
    policy = tube.policy or NO_POLICY
    return policy.max_attempts > 0 and policy.on_expire == "discard"


def _find_own_expiry_ms(queue: Queue, job: Job) -> int:
    """Return the time at which the job's own time to live elapses, or 0 if it has none."""
    if own_ms := queue.policies.ttls.get(job.id):
        return queue.policies.own_expiries.get(job.id) or job.created_ms + own_ms
    return 0


def find_own_ttl_left_ms(queue: Queue, job: Job, now_ms: int) -> int | None:
    """Return the rest of the job's own time to live. A kick or the end of a wait restarts it."""
    if not (own_ms := queue.policies.ttls.get(job.id)) or not find_ttl_ms(queue, job):
        return None
    if job.state is JobState.BURIED or job.is_waiting:
        return own_ms
    return max(0, _find_own_expiry_ms(queue, job) - now_ms)


def find_ttl_left_ms(queue: Queue, job: Job) -> int | None:
    """Return the time within which a worker must start `job`, or None without a limit."""
    expires_ms = queue.policy_record(job).expires_ms
    if not expires_ms or not queue.rules.delivers_ttl or not find_ttl_ms(queue, job):
        return None
    return max(0, expires_ms - queue.now_ms)


def cancel_expiry(queue: Queue, job: Job) -> None:
    record = queue.policies.policy_records.get(job.id)
    if record is not None and record.expires_ms:
        if not record.has_expired:
            queue.timers.remove((record.expires_ms, Kind.EXPIRE, job.id))
        record.expires_ms, record.has_expired = 0, False


# -- job events ---------------------------------------------------------------------------------


def job_reserved(queue: Queue, job: Job) -> None:
    """Free the unique key of `job` if it applies only until the first reservation."""
    if queue.policy_record(job).until_reserved:
        unique_keys.free_unique_key(queue, job)


def job_kicked(queue: Queue, job: Job) -> None:
    """Reset a kicked job's attempts and expiry if it is dead or has a policy or a time to live."""
    record = queue.policies.policy_records.get(job.id)
    has_limits = job.tube.policy is not None or job.id in queue.policies.ttls
    if not has_limits and (record is None or not record.dead_reason):
        return
    cancel_expiry(queue, job)
    if job.started_attempts or record is not None:
        record = queue.edit_policy_record(job)
        record.ignored_attempts = job.started_attempts
        if record.origin == job.tube.name:  # otherwise it stays a dead letter
            clear_dead_state(queue, job)
    start_ttl(queue, job)


def job_removed(queue: Queue, job: Job) -> None:
    """Discard the policy record of a job that no longer exists."""
    cancel_expiry(queue, job)
    unique_keys.free_unique_key(queue, job)
    record = queue.policies.policy_records.discard(job.id)
    if record is not None and record.dead_reason:
        set_dead_ttl(queue, job, 0)
        add_to_dead_count(queue, job.tube, -1)


def job_died(queue: Queue, job: Job, reason: DeadReason) -> None:
    """Record that `job` is dead."""
    queue.policies.died += 1
    queue.policies.ttls.discard(job.id)  # it must not expire again as a dead letter
    queue.policies.own_expiries.discard(job.id)
    cancel_expiry(queue, job)
    record = queue.edit_policy_record(job)
    unique_keys.free_unique_key(queue, job, keep_key=True)
    if not record.dead_reason:  # a job can die again in a dead letter tube that has a policy
        add_to_dead_count(queue, job.tube, 1)
    record.dead_reason, record.died_ms = reason, queue.now_ms
    record.attempts, record.origin = failed_attempts(queue, job), job.tube.name
    set_dead_ttl(queue, job, (job.tube.policy or NO_POLICY).dead_ttl_ms)


def move_job(queue: Queue, job: Job, target: Tube) -> None:
    """Assign `job` to `target`, and reset its attempts and its time to live.

    Unless the job is being dead-lettered, the caller must then call `clear_dead_state`.
    """
    record = queue.edit_policy_record(job)
    record.ignored_attempts = job.started_attempts
    cancel_expiry(queue, job)
    unique_keys.free_unique_key(queue, job, keep_key=True)
    is_dead = record.dead_reason != ""
    _update_counts(job.tube, job, -1, is_dead)
    groups.move(queue, job, target)
    turns.end_retries(job)
    queue.observer.job_moved(job.tube, target)
    job.tube = target
    _update_counts(target, job, 1, is_dead)
    target.total_jobs += 1
    start_ttl(queue, job)


# -- dead jobs ----------------------------------------------------------------------------------


def clear_dead_state(queue: Queue, job: Job) -> None:
    """Mark `job` as no longer dead, and reclaim its unique key unless another job holds it."""
    record = queue.policies.policy_records[job.id]
    if record.dead_reason:
        add_to_dead_count(queue, job.tube, -1)
        set_dead_ttl(queue, job, 0)
        queue.workflows.replacements.pop(job.id, 0)
    record.dead_reason = record.origin = ""
    record.died_ms = record.attempts = 0
    queue.result_sets.parent_changed(job.id)
    if unique_keys.has_expired_key(queue, job) or unique_keys.is_key_taken(
        queue, job, job.tube.name
    ):
        unique_keys.free_unique_key(queue, job)
    elif record.unique:
        queue.policies.unique[job.tube.name, record.unique] = job


def set_dead_ttl(queue: Queue, job: Job, ttl_ms: int) -> None:
    """Remove a dead job after `ttl_ms`, or never if that is 0."""
    expiries = queue.policies.dead_expiries
    if due_ms := expiries.discard(job.id):
        queue.timers.remove((due_ms, Kind.DEAD, job.id))
    if ttl_ms:
        expiries[job.id] = queue.now_ms + ttl_ms
        queue.timers.add((expiries[job.id], Kind.DEAD, job.id))


def add_to_dead_count(queue: Queue, tube: Tube, change: int) -> None:
    tube.dead += change
    queue.policies.dead += change


def count_dead_buried(queue: Queue, job: Job, change: int) -> None:
    """Count a job that enters or leaves the buried state, if it is dead."""
    if queue.policy_record(job).dead_reason:
        job.tube.dead_buried += change
        queue.policies.dead_buried += change


def _update_counts(tube: Tube, job: Job, sign: int, is_dead: bool) -> None:
    """Add `job` to the tube's counts if `sign` is 1, or subtract it if `sign` is -1."""
    tube.jobs += sign
    tube.dead += sign * is_dead
    tube.bytes += sign * len(job.body)
