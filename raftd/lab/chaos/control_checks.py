"""Records of the jobs in `control_clients.py`, and the checks of these records."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from raftd.client import JobResult
from raftd.lab.chaos.workload import Effect
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r

MAX_ATTEMPTS = 2

#: The intended course of a job. Workers run the first three; the others never become ready.
Course = Literal["succeed", "fail", "hang", "expire", "remove"]


@dataclass
class ControlledJob:
    """A job, whose `name` is its body and its result.

    `tokens` are the reservations that a handler has started. `hanging` are those whose handler has
    not been stopped yet. `result` is None until the wait has ended.
    """

    name: str
    course: Course
    id: int = 0
    cancelled: Effect = "no"
    completed: Effect = "no"
    tokens: list[int] = field(default_factory=list)
    hanging: set[int] = field(default_factory=set)
    result: JobResult | None = None


def check(
    jobs: list[ControlledJob], calls: list[RecordedCall], counts: Counter[str]
) -> Iterator[str]:
    """Yield the problems in the records of `jobs`, and add the checks to `counts`."""
    cancels, deliveries = _find_cancels(calls), _find_deliveries(calls)
    for job in jobs:
        if job.hanging:
            yield f"time limit: the handler of job {job.id} was never stopped"
        if job.result is None:
            yield f"wait: the wait for job {job.id} did not end"
            continue
        counts[f"  {job.result.outcome}"] += 1
        if not _agrees(job, job.result):
            yield f"wait: the outcome contradicts the job's record: {job}"
    for job in jobs:
        if job.id not in cancels:
            continue
        counts["cancels checked"] += 1
        counts["  after a handler had the job"] += bool(job.tokens)
        # A handler can still start a job that was delivered before the cancel, until the stop
        # notice arrives. A delivery that is repeated after the cancel is marked, and must not
        # start.
        for token in job.tokens:
            if (index := deliveries[job.id, token]) > cancels[job.id]:
                yield (
                    f"cancel: job {job.id} was cancelled at entry {cancels[job.id]}, "
                    f"but ran again with a delivery from entry {index}"
                )


def _agrees(job: ControlledJob, result: JobResult) -> bool:
    """Return whether the result of a wait is consistent with the job's record."""
    if job.completed == "yes" and result.outcome != "done":
        return False
    match result.outcome:
        case "done":
            return job.completed != "no" and result.body == job.name.encode()
        case "cancelled":
            return job.cancelled != "no"
        case "dead" if job.course not in ("expire", "remove"):
            # A cancel removes a dead job, with its attempts and its error.
            is_removed = (result.attempts, result.error) == (0, "")
            if is_removed:
                return job.cancelled != "no"
            return job.cancelled != "yes" and result.attempts == MAX_ATTEMPTS
    return (job.course, result.outcome) in (("expire", "expired"), ("remove", "removed"))


def _decode[S: msgspec.Struct](value: list[Any] | None, kind: type[S]) -> S | None:
    """Return a recorded struct, or None if it has another type."""
    is_kind = value is not None and value[0] == kind.__struct_config__.tag
    return msgspec.convert(value, kind) if is_kind else None


def _in_log_order(calls: Iterable[RecordedCall]) -> list[RecordedCall]:
    return sorted((call for call in calls if call.index), key=lambda call: call.index)


def _find_cancels(calls: list[RecordedCall]) -> dict[int, int]:
    """Return the first entry that acknowledged a cancel, by job id."""
    indexes: dict[int, int] = {}
    for call in _in_log_order(calls):
        cancel = _decode(call.operation, operations.CancelJobs)
        if cancel and _decode(call.reply[2], r.UnchangedJobs) == r.UnchangedJobs([]):
            indexes.setdefault(cancel.jobs[0], call.index)
    return indexes


def _find_deliveries(calls: list[RecordedCall]) -> dict[operations.JobAndToken, int]:
    """Return the entry of the first delivery that a worker received, by reservation."""
    indexes: dict[operations.JobAndToken, int] = {}
    for call in _in_log_order(calls):
        if pushed := _decode(call.reply[2], r.Pushed):
            indexes.setdefault((pushed.job.id, pushed.job.token), call.index)
    return indexes
