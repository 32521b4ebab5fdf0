"""Unique keys: which job holds a key, and when the key is freed (docs/applications/jobs.md)."""

from __future__ import annotations

from raftd.protocol.schema.operations import Unique
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.state import Queue


def find_unique_job(queue: Queue, tube: str, key: str) -> Job | None:
    """Return the job that holds the unique key in the tube, or None if the key is free."""
    job = queue.policies.unique.get((tube, key))
    if job is not None and has_expired_key(queue, job):
        free_unique_key(queue, job)
        return None
    return job


def read_unique_job(queue: Queue, tube: str, key: str, now_ms: int) -> Job | None:
    """Return the job that holds the unique key at `now_ms`, without changing the state."""
    if (result_record := queue.result_records.find(tube, key.encode())) is not None:
        return result_record if result_record.is_readable(now_ms) else None
    job = queue.policies.unique.get((tube, key))
    return None if job is None or 0 < queue.policy_record(job).unique_until_ms <= now_ms else job


def has_expired_key(queue: Queue, job: Job) -> bool:
    return 0 < queue.policy_record(job).unique_until_ms <= queue.now_ms


def set_unique_key(queue: Queue, job: Job, unique: Unique) -> None:
    record = queue.edit_policy_record(job)
    record.unique, record.until_reserved = unique.key, unique.until_reserved
    record.unique_until_ms = queue.now_ms + unique.for_ms if unique.for_ms else 0
    queue.policies.unique[job.tube.name, unique.key] = job
    queue.policies.unique_key_bytes += text_bytes(unique.key)


def copy_key(queue: Queue, source: Job, dead_job: Job) -> None:
    """Record the key of `source` for a dead job without a key, which can reclaim it later."""
    key, record = queue.policy_record(source), queue.edit_policy_record(dead_job)
    record.unique, record.until_reserved = key.unique, key.until_reserved
    record.unique_until_ms = key.unique_until_ms
    queue.policies.unique_key_bytes += text_bytes(key.unique)


def free_unique_key(queue: Queue, job: Job, *, keep_key: bool = False) -> None:
    """Release the job's unique key, if any, so that other jobs in the tube can use it.

    With `keep_key`, the key stays in the job's record so that `clear_dead_state` can reclaim it.
    """
    record = queue.policies.policy_records.get(job.id)
    if record is None or not record.unique:
        return
    key = (job.tube.name, record.unique)
    if queue.policies.unique.get(key) is job:
        del queue.policies.unique[key]
    if not keep_key or not queue.rules.keeps_keys_of_dead_jobs:
        queue.policies.unique_key_bytes -= text_bytes(record.unique)
        record.unique = ""
        record.unique_until_ms = 0
        record.until_reserved = False


def is_key_taken(queue: Queue, job: Job, tube: str) -> bool:
    """Return whether another job in `tube` holds the unique key of `job`."""
    key = queue.policy_record(job).unique
    if not key or has_expired_key(queue, job):
        return False
    return find_unique_job(queue, tube, key) not in (None, job)
