"""Unique keys: which job holds a key, and when the key is freed (docs/applications/jobs.md)."""

from msgspec.structs import replace

from raftd.protocol.schema.operations import Unique
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.containers.lasting_keys import LastingKey
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import lineages
from raftd.server.jobs.tracking.departures import DONE_ENDINGS, Ending


def find_unique_job(queue: Queue, tube: str, key: str) -> Job | None:
    """Return the job that holds the unique key in the tube, or None if the key is free."""
    job = queue.policies.unique.get((tube, key))
    if job is not None and has_expired_key(queue, job):
        free_unique_key(queue, job)
        return None
    return job


def find_holder(queue: Queue, tube: str, key: str) -> int:
    """Return the id of the job that holds the key, or 0. With a lasting key, it may have ended."""
    if id := queue.policies.lasting.find_holder(tube, key, queue.now_ms):
        return id
    return job.id if (job := find_unique_job(queue, tube, key)) else 0


def read_unique_job(queue: Queue, tube: str, key: str, now_ms: int) -> Job | None:
    """Return the job that holds the unique key at `now_ms`, without changing the state."""
    if (result_record := queue.result_records.find(tube, key.encode())) is not None:
        return result_record if result_record.is_readable(now_ms) else None
    if id := queue.policies.lasting.find_holder(tube, key, now_ms):
        return queue.jobs.get(id)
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
    lasting, tube = queue.policies.lasting, job.tube.name
    if id := lasting.find_holder(tube, unique.key, queue.now_ms):  # `job` is its successor
        lasting.add(job.id, lasting.by_id[id])
        lasting.forget(id)
    elif unique.is_lasting:
        lasting.add(job.id, LastingKey(tube, unique.key, find_retention_ms(queue, tube)))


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
    return find_holder(queue, tube, key) not in (0, job.id)


# -- lasting keys -------------------------------------------------------------------------------


def find_retention_ms(queue: Queue, name: str) -> int:
    """Return the time for which a tube keeps lasting keys, or 0 if it accepts none."""
    tube = queue.policies.tubes.get(name)
    return (tube.policy or NO_POLICY).retain_ms if tube is not None else 0


def find_lasting_until_ms(queue: Queue, row: LastingKey) -> int:
    """Return the time until which a key lasts if its job ends now. No policy can shorten it."""
    return queue.now_ms + max(row.retain_ms, find_retention_ms(queue, row.tube))


def job_leaving(queue: Queue, job: Job, ending: Ending) -> None:
    """Start the retention of a job's lasting key, if it has one."""
    if (row := queue.policies.lasting.by_id.get(job.id)) is None:
        return
    record = queue.policy_record(job)
    failures = job.started_attempts - record.ignored_attempts - (ending in DONE_ENDINGS)
    ended = replace(
        row,
        ending="dead" if record.origin else ending,
        until_ms=find_lasting_until_ms(queue, row),
        created_ms=job.created_ms,
        finished_ms=record.died_ms or queue.now_ms,
        failures=record.attempts if record.origin else failures,
        size_bytes=len(job.body),
        lineage=lineages.of_job(queue, job),
    )
    queue.policies.lasting.add(job.id, ended)


def job_restored(queue: Queue, id: int) -> None:
    """Undo `job_leaving` for a job that is put back."""
    if (row := queue.policies.lasting.find(id, queue.now_ms)) is not None:
        queue.policies.lasting.add(id, LastingKey(row.tube, row.key, row.retain_ms))
    else:
        queue.policies.lasting.forget(id)
