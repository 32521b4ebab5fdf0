"""The conversion of the state when the cluster reaches feature level 10.

The sweep visits the jobs in id order, so all nodes complete it at the same entry. It turns the
pinned values into sets, and the errors into kept data. It also frees expired unique keys.

Below level 9, version 0.4 freed an expired key before it rejected a put, and other versions did
not. Nodes can therefore differ in expired keys, which count toward the limits. Until the sweep has
ended, no unique key counts, so that all nodes admit the same puts.
"""

from __future__ import annotations

from raftd.jobs.capacity import (
    framework_results,
    memory_and_disk_limits,
    memory_estimate,
    old_levels,
    released_clients,
)
from raftd.jobs.model.job import Job, Keeping, Value
from raftd.jobs.policies import unique_keys
from raftd.jobs.state import Queue
from raftd.schema.levels import KEY_EXPIRY_LEVEL

#: Number of jobs that an entry visits. An entry cannot put as many, so the sweep always ends.
MAX_SWEPT_JOBS = 4_000


def start(queue: Queue) -> None:
    queue.space.swept_id = 0


def has_ended(queue: Queue) -> bool:
    """Return whether nodes that differed only in expired keys now have the same state."""
    return queue.level >= KEY_EXPIRY_LEVEL and queue.space.swept_id is None


def sweep_after(queue: Queue, id: int) -> None:
    """Convert the next jobs after `id`."""
    ids = queue.jobs.ids_after(id, MAX_SWEPT_JOBS)
    for job in map(queue.jobs.__getitem__, ids):
        if unique_keys.has_expired_key(queue, job):
            unique_keys.free_unique_key(queue, job)
        if job.id not in queue.kept_errors:
            queue.count_errors(job.id, "")
        _convert_pin(queue, job)
    is_last = len(ids) < MAX_SWEPT_JOBS
    queue.space.swept_id = None if is_last else ids[-1]
    if id == 0 or is_last:  # the way in which the jobs count has changed
        memory_estimate.measure(queue)
        memory_and_disk_limits.restart_allowances(queue)


def convert_next_value(queue: Queue) -> None:
    """Continue the conversion of the values from before feature level 9."""
    if (id := old_levels.convert_next_value(queue)) is not None:
        _convert_pin(queue, queue.jobs[id])


def _convert_pin(queue: Queue, job: Job) -> None:
    if type(job) is Value and job.keeper.owner is None:
        name = released_clients.find_set_name(job.tube.name, job.key.decode())
        framework_results.convert(queue, job, job.expires_ms, job.key, Keeping("", name, False))
