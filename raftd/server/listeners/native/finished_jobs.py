"""Lookups in the history of tubes and among lasting keys, for the client protocol and HTTP."""

from collections.abc import Container
from typing import cast

from msgspec.structs import replace

from raftd.protocol.schema.policy import NO_POLICY
from raftd.protocol.schema.replies import JobOutcome
from raftd.protocol.wire import client as w
from raftd.server.jobs.containers.job_records import JobRecord
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.tracking.departures import DONE_ENDINGS


def find_finished(
    machine: StateMachine, id: int, now_ms: int, readable: Container[str]
) -> w.JobInfo | None:
    """Return a job that has ended, with its result, if its record is in a `readable` tube."""
    record = machine.policies.history.find(id, now_ms) or _find_lasting(machine, id, now_ms)
    if record is None or record.tube not in readable:
        return None
    done = machine.policies.finished.find(id, now_ms) if record.outcome == "done" else None
    return replace(describe_record(id, record, now_ms), result=done.result if done else None)


def _find_lasting(machine: StateMachine, id: int, now_ms: int) -> JobRecord | None:
    """Return what a lasting key knows of a job that has ended."""
    row = machine.policies.lasting.find(id, now_ms)
    if row is None or row.ending is None:
        return None
    outcome = "done" if row.ending in DONE_ENDINGS else cast(JobOutcome, row.ending)
    record = JobRecord(0, row.tube, b"", row.key, outcome, row.size_bytes, failures=row.failures)
    return replace(record, created_ms=row.created_ms, finished_ms=row.finished_ms)


def find_former_holder(machine: StateMachine, tube: str, key: str, now_ms: int) -> int:
    """Return the id of the newest job that had a unique key, or 0.

    A job that died before the time that the history covers does not count. It may have had a
    successor that is done, and whose record has expired.
    """
    if id := machine.policies.lasting.find_holder(tube, key, now_ms):
        return id
    id, died_ms = machine.policies.history.find_unique(tube, key), 0
    if (job := machine.jobs.get(id)) is not None:
        died_ms = machine.policy_record(job).died_ms
    elif (record := machine.policies.history.find(id, now_ms)) and record.outcome == "dead":
        died_ms = record.finished_ms
    policy = machine.tubes[tube].policy if tube in machine.tubes else None
    return 0 if died_ms and died_ms + (policy or NO_POLICY).retain_ms <= now_ms else id


def describe_record(id: int, record: JobRecord, now_ms: int) -> w.JobInfo:
    return w.JobInfo(
        id=id,
        tube=record.tube,
        state="finished",
        pri=record.pri,
        age_ms=max(0, now_ms - record.created_ms),
        delay_ms=0,
        ttr_ms=record.ttr_ms,
        left_ms=0,
        token=0,
        reserves=0,
        timeouts=0,
        releases=0,
        buries=0,
        kicks=0,
        failures=record.failures,
        error=record.error,
        body=record.body,
        size_bytes=record.size_bytes,
        headers=record.headers,
        time_limit_ms=record.time_limit_ms,
        worker=record.worker,
        unique=record.unique,
        group=record.group,
        outcome=record.outcome,
        created_ms=record.created_ms,
        started_ms=record.started_ms,
        finished_ms=record.finished_ms,
        is_body_cut=len(record.body) < record.size_bytes,
        checkpoints=len(record.checkpoints),
    )
