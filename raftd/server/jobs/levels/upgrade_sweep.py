"""The conversion of the state when the cluster reaches feature levels 9 and 10.

At level 9, the delayed jobs in which frameworks have stored results become result records.

At level 10, a *sweep* visits the jobs in id order, so all nodes complete it at the same entry. It
turns the pinned result records into result sets, and the errors into kept data. It also frees
expired unique keys: below level 9, version 0.4 freed an expired key before it rejected a put, and
other versions did not. Nodes can therefore differ in expired keys, which count toward the limits.
Until the sweep has ended, no unique key counts, so that all nodes admit the same puts.
"""

from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S, RESULT_TUBE_PREFIX
from raftd.server.jobs.capacity import (
    framework_results,
    memory_and_disk_limits,
    memory_estimate,
    released_clients,
)
from raftd.server.jobs.capacity.framework_results import MAX_LIFETIME_MS
from raftd.server.jobs.model.job import Job, Keeping, ResultRecord
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.state import Queue

#: Number of jobs that an entry visits. An entry cannot put as many, so the sweep always ends.
MAX_SWEPT_JOBS = 4_000


def raise_level(queue: Queue, level: int) -> None:
    """Raise the feature level to at least `level`, and start the conversions that it requires."""
    before = queue.rules
    queue.level = max(queue.level, level)
    if queue.rules.has_kept_data and not before.has_kept_data:
        names = (name for name in queue.tubes if name.startswith(RESULT_TUBE_PREFIX))
        queue.result_records.unconverted = sorted(names)
        queue.tracking.endings.set_aside()
    if queue.rules.has_budgets and not before.has_budgets:
        queue.space.swept_id = 0


def has_ended(queue: Queue) -> bool:
    """Return whether nodes that differed only in expired keys now have the same state."""
    return queue.rules.has_budgets and queue.space.swept_id is None


def sweep_after(queue: Queue, id: int) -> None:
    """Convert the next jobs after `id`."""
    ids = queue.jobs.ids_after(id, MAX_SWEPT_JOBS)
    for job in map(queue.jobs.__getitem__, ids):
        if unique_keys.has_expired_key(queue, job):
            unique_keys.free_unique_key(queue, job)
        if job.id not in queue.kept_errors:
            queue.kept_errors.recount(job.id, "")
        _convert_pin(queue, job)
    is_last = len(ids) < MAX_SWEPT_JOBS
    queue.space.swept_id = None if is_last else ids[-1]
    if id == 0 or is_last:  # the way in which the jobs count has changed
        memory_estimate.measure(queue)
        memory_and_disk_limits.restart_allowances(queue)


def convert_next_record(queue: Queue) -> None:
    """Convert the last delayed job of a pending tube to a result record, or finish the tube."""
    name = queue.result_records.unconverted[-1]
    last = queue.tubes[name].delayed.max() if name in queue.tubes else None
    if last is not None:
        job = queue.jobs[last[1]]
        record = queue.policy_record(job)
        key = record.unique.encode()
        is_convertible = job.activity.delay_ms >= RECORD_DELAY_S * 1_000 and not job.is_waiting
        if key and is_convertible and queue.result_records.find(name, key) is None:
            is_pinned = released_clients.is_needed_by_chord(name, record.unique, len(job.body))
            expires_ms = record.expires_ms or queue.now_ms + MAX_LIFETIME_MS
            framework_results.convert(
                queue, job, expires_ms, key, Keeping(None if is_pinned else "")
            )
            if queue.rules.has_budgets:
                _convert_pin(queue, queue.jobs[job.id])
            return
    queue.result_records.unconverted.pop()


def _convert_pin(queue: Queue, job: Job) -> None:
    if type(job) is ResultRecord and job.keeper.owner is None:
        name = released_clients.find_set_name(job.tube.name, job.key.decode())
        framework_results.convert(queue, job, job.expires_ms, job.key, Keeping("", name, False))
