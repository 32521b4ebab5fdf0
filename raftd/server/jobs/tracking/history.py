"""The recording of jobs in the history of their tubes (I71).

`containers/job_records.py` stores the records.
"""

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from raftd.common.limits import (
    MAX_CHECKPOINTS_LISTED,
    MAX_RECORDED_BODY_BYTES,
    MIN_STORED_BODY_BYTES,
)
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema.operations import ReadSignals
from raftd.protocol.schema.replies import JobOutcome
from raftd.server.jobs.containers.job_records import JobRecord
from raftd.server.jobs.model.job import Job, ResultRecord
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import records
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts
from raftd.server.jobs.workflows import mailboxes
from raftd.server.jobs.workflows.journals import Journal


class Completion(NamedTuple):
    """The attempt that has completed a job."""

    started_ms: int
    worker: str
    read: ReadSignals | None = None


def is_kept(tube: Tube | None) -> bool:
    """Return whether a tube records its jobs."""
    policy = tube.policy if tube is not None else None
    return policy is not None and policy.has_history and policy.retain_ms > 0


def find_completions(
    queue: Queue, jobs: Iterable[Job], read: ReadSignals | None
) -> dict[int, Completion]:
    """Return the current attempts of reserved jobs, by job id."""
    return {
        job.id: Completion(
            attempts.find_started_ms(queue, job), attempts.find_worker(queue, job), read
        )
        for job in jobs
    }


def job_put(queue: Queue, job: Job, unique: str = "") -> None:
    """Make a draft for a new job, if it needs one.

    Each node moves large bodies to its files at another time, so only the put can read them.
    """
    if (unique or len(job.body) >= MIN_STORED_BODY_BYTES) and is_kept(job.tube):
        assert isinstance(job.body, bytes)
        table, body = queue.policies.history, job.body[:MAX_RECORDED_BODY_BYTES]
        number = 0
        if not queue.rules.counts_drafts:
            number = table.last_number = table.last_number + 1
        table.add(job.id, JobRecord(number, job.tube.name, body, unique))


def measure_drafts(queue: Queue, tube: str, lengths: Iterable[int], unique: str) -> int:
    """Return the memory that `job_put` would add to jobs with bodies of these lengths."""
    if not queue.rules.counts_drafts or not is_kept(queue.tubes.get(tube)):
        return 0
    empty_bytes = JobRecord(0, tube, b"", unique).measure()
    return sum(
        empty_bytes + min(length, MAX_RECORDED_BODY_BYTES)
        for length in lengths
        if unique or length >= MIN_STORED_BODY_BYTES
    )


def job_leaving(
    queue: Queue, job: Job, outcome: JobOutcome | None, completion: Completion | None
) -> None:
    """Record a job whose data is about to be removed. Without an outcome, it is being replaced.

    A dead job is recorded as dead in the tube in which it died, if that tube has a history.
    """
    table, state = queue.policies.history, queue.policy_record(job)
    draft = table.forget(job.id)
    if outcome is None or type(job) is ResultRecord:
        return
    if state.origin and is_kept(origin := queue.tubes.get(state.origin)):
        assert origin is not None
        tube, outcome, failures, completion = origin, "dead", state.attempts, None
    elif is_kept(job.tube):
        tube, failures = job.tube, records.failed_attempts(queue, job) - (outcome == "done")
    else:
        return
    assert tube.policy is not None
    details = queue.tracking.find_details(job.id)
    last_worker = details.failures[-1][1] if details.failures else ""
    started_ms, worker, read = completion or Completion(0, last_worker)
    journal = queue.workflows.journals.get(job.id)
    body = draft.body if draft else job.body if len(job.body) < MIN_STORED_BODY_BYTES else b""
    assert isinstance(body, bytes)
    table.last_number += 1
    record = JobRecord(
        table.last_number,
        tube.name,
        body,
        draft.unique if draft else state.unique,
        outcome,
        len(job.body),
        details.headers,
        queue.workflows.find_group_name(job.id),
        job.pri,
        job.ttr_ms,
        details.time_limit_ms,
        job.created_ms,
        started_ms,
        state.died_ms if outcome == "dead" else queue.now_ms,
        queue.now_ms + tube.policy.retain_ms,
        failures,
        queue.clients.errors.get(job.id) or "",
        worker,
        _list_checkpoints(journal, read) if journal else (),
        queue.tracking.ancestors.get(job.id) or b"",
    )
    table.add(job.id, record)


def _list_checkpoints(
    journal: Journal, read: ReadSignals | None
) -> tuple[tuple[str, int, int, int], ...]:
    newest = list(islice(reversed(journal.checkpoints.items()), MAX_CHECKPOINTS_LISTED))
    renamed = {
        slot: names.join(names.UNREAD, name, names.parse(slot).use)
        for slot, name in ({} if read is None else mailboxes.find_unread(journal, read)).items()
    }
    return tuple(
        (renamed.get(name, name), each.time_ms, each.run_ms, len(each.body))
        for name, each in newest[::-1]
    )
