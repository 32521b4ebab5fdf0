"""Calls that reserve, finish and read jobs. Times are in seconds."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, get_args

import msgspec

from raftd.client import verdicts
from raftd.client.calls import arguments
from raftd.client.calls.arguments import Key, milliseconds, text, whole_number
from raftd.client.calls.base import AwaitedJob, Call, Page, check
from raftd.client.core.pending_requests import FLUSH, ignore
from raftd.client.core.reservations import Reservation
from raftd.client.errors import NotFound, Refused, StaleToken
from raftd.client.results import FailedAttempt, JobInfo, JobResult, MissingResult, result_gone
from raftd.client.retry import Duration
from raftd.common.limits import (
    MAX_DELIVERED_BYTES,
    MAX_FOUND_JOBS,
    MAX_JOBS_PER_OPERATION,
    MAX_JOBS_PER_RESERVE,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.search import Search, SearchOutcome, SearchState
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_search_problem

#: Maximum number of jobs per `reserve_many` call. The call is split into several requests, because
#: a single large command would delay other clients.
MAX_RESERVE_COUNT = 1_000

#: The fields of `w.JobInfo` that have another name in `JobInfo`. Other fields only lose "_ms".
_RENAMED_FIELDS = {
    "pri": "priority",
    "failures": "attempts",
    "attempts": "death_attempts",
    "dead_ms": "dead_for",
    "buried_ms": "buried_for",
    "running_ms": "running_for",
    "size_bytes": "size",
    "is_cancelled": "cancelled",
    "created_ms": "created_time",
    "started_ms": "started_time",
    "finished_ms": "finished_time",
}
_JOB_NAMES = [
    _RENAMED_FIELDS.get(name, name.removesuffix("_ms")) for name in w.JobInfo.__struct_fields__
]
#: Return the values of a `w.JobInfo` in the order of the fields of `JobInfo`.
_reorder = itemgetter(*map(_JOB_NAMES.index, JobInfo.__struct_fields__))
#: The positions of the times in a `w.JobInfo`.
_TIMES = [at for at, name in enumerate(w.JobInfo.__struct_fields__) if name.endswith("_ms")]


class _NoDelay(int):
    """The type of a default value that equals 0, but differs from a delay of 0 that is passed."""


NO_DELAY = _NoDelay()

# -- reserve ------------------------------------------------------------------------------------


def reserve(
    tubes: Sequence[str], count: int, timeout: Duration | None, takes_turns: bool = False
) -> Call[list[r.Job]]:
    """Return a call that reserves one batch of jobs. Its result is empty on timeout."""
    timeout_ms = None if timeout is None else milliseconds("timeout", timeout)
    count, takes_turns = min(count, MAX_JOBS_PER_RESERVE), bool(takes_turns) and len(tubes) > 1
    operation = operations.Reserve(list(tubes), count, timeout_ms, takes_turns)
    return Call(operation, r.Jobs, lambda reply: reply.jobs, wait_s=_to_seconds(timeout_ms))


def reserve_more(
    tubes: Sequence[str], count: int, jobs: Sequence[r.Job], takes_turns: bool = False
) -> Call[list[r.Job]] | None:
    """Return the next step in reserving `count` jobs, or None when done.

    `jobs` holds the jobs reserved so far. If a step returned fewer jobs than requested, it was
    the last step: no other job is ready, or the bodies have reached the size limit.
    """
    is_last = len(jobs) == count or len(jobs) % MAX_JOBS_PER_RESERVE > 0
    if is_last or sum(len(job.body) for job in jobs) >= MAX_DELIVERED_BYTES:
        return None
    return reserve(tubes, count - len(jobs), 0, takes_turns)


def check_subscription(
    tubes: list[str], prefetch: int, concurrency: int = 1
) -> operations.Subscribe:
    """Return the validated arguments of a subscription. Raises Refused."""
    operation = operations.Subscribe(
        tubes, arguments.count("prefetch", prefetch), arguments.count("concurrency", concurrency)
    )
    check(operation)
    return operation


# -- change -------------------------------------------------------------------------------------


def change(operation: operations.JobsOperation, problem: str = "") -> Call[None]:
    """Apply an operation to the single job in its `jobs` field.

    If the operation does not apply to the job, the call raises NotFound with the message
    "job ID `problem`", or StaleToken if `problem` is empty.
    """
    (job,) = operation.jobs
    id, token = job if isinstance(job, tuple) else (job, 0)

    def convert(reply: r.UnchangedJobs) -> None:
        if reply.jobs and problem:
            raise NotFound(f"job {id} {problem}")
        if reply.jobs:
            raise stale_token(id, token)

    return Call(operation, r.UnchangedJobs, convert)


def stale_token(id: int, token: int) -> StaleToken:
    return StaleToken(
        f"job {id} is not reserved with token {token}; another worker may have reserved it"
    )


def change_reserved(
    reservation: Reservation, operation: operations.Operation, wait: bool
) -> Call[None]:
    """Apply an operation to a job that this client has reserved."""
    # The node has chosen the id and the token of a delete, and the core checks its result.
    is_checked = type(operation) is operations.Delete and not operation.reports
    return Call(
        operation,
        r.UnchangedJobs,
        ignore,
        reservation=reservation,
        is_background=not wait,
        is_checked=is_checked,
    )


def cancel_many(ids: Iterable[int | JobInfo]) -> list[Call[int]]:
    """Return the calls that cancel jobs. Each returns the number of changed jobs."""
    batches = arguments.id_batches(ids, MAX_JOBS_PER_OPERATION)
    return [_count_changes(operations.CancelJobs(batch)) for batch in batches]


def delete_many(ids: Iterable[int | JobInfo]) -> list[Call[int]]:
    """Return the calls that delete jobs. Each returns the number of deleted jobs."""
    batches = arguments.id_batches(ids, MAX_JOBS_PER_OPERATION)
    return [_count_changes(operations.Delete([(id, 0) for id in batch])) for batch in batches]


def _count_changes(operation: operations.JobsOperation) -> Call[int]:
    return Call(operation, r.UnchangedJobs, lambda reply: len(operation.jobs) - len(reply.jobs))


def conclude(job: r.Job, error: BaseException) -> operations.Operation:
    """Return the operation that finishes a job whose processing has raised `error`."""
    jobs = [(job.id, job.token)]
    if isinstance(error, verdicts.Suspended):
        return error.operation
    if isinstance(error, verdicts.Snooze):
        return operations.Release(jobs, _verdict_delay_ms(error), is_snooze=True)
    if not isinstance(error, verdicts.Retry | verdicts.Bury):
        message, traceback = arguments.error(error), arguments.traceback(error)
        return operations.Fail(jobs, 0, message, default_backoff=True, traceback=traceback)
    message = arguments.error(error.error)
    traceback = arguments.traceback(error.error) or arguments.traceback(error)
    if isinstance(error, verdicts.Retry):
        delay_ms = _verdict_delay_ms(error)
        return operations.Fail(jobs, delay_ms, message, not delay_ms, traceback=traceback)
    if isinstance(error, verdicts.DeadLetter):
        return operations.DeadLetter(jobs, message, traceback)
    return operations.Bury(jobs, None, message, traceback)


def release(
    jobs: list[operations.JobAndToken], delay: Duration, priority: int | None
) -> operations.Release:
    return operations.Release(jobs, milliseconds("delay", delay), arguments.priority(priority))


def snooze(jobs: list[operations.JobAndToken], delay: Duration) -> operations.Release:
    return operations.Release(jobs, milliseconds("delay", delay), is_snooze=True)


def _verdict_delay_ms(verdict: verdicts.Retry | verdicts.Snooze) -> int:
    return milliseconds("delay", verdicts.limit_delay_s(verdict.seconds))


def flush(wait_s: float = 0) -> Call[None]:
    """Return a no-op call that completes after all earlier operations."""
    return Call(FLUSH, r.UnchangedJobs, ignore, wait_s=wait_s)


# -- read ---------------------------------------------------------------------------------------


def peek(job: int, includes_history: bool = False) -> Call[JobInfo | None]:
    job = check_id(job)
    return Call(lambda id: w.JobRequest(id, job, includes_history), w.JobFound, _to_info)


def peek_unique(tube: str, key: Key, includes_history: bool = False) -> Call[JobInfo | None]:
    return read_unique(tube, key, _to_info, includes_history)


def peek_by_id_or_key(id: int | None, tube: str, key: Key | None) -> Call[JobInfo | None]:
    if id is not None and key is None and not tube:
        return peek(id)
    if id is None and key is not None and tube:
        return peek_unique(tube, key)
    raise Refused("peek requires either an id, or both tube and unique")


def read_unique[T](
    tube: str, key: Key, convert: Callable[[w.JobFound], T], includes_history: bool = False
) -> Call[T]:
    tube, key = arguments.tube(tube), arguments.key("unique", key)
    check(operations.Unique(key))
    return Call(lambda id: w.UniqueRequest(id, tube, key, includes_history), w.JobFound, convert)


def peek_next(tube: str, state: str) -> Call[JobInfo | None]:
    arguments.check_choice("state", state, "ready", "delayed", "buried")
    tube = arguments.tube(tube)
    return Call(lambda id: w.NextRequest(id, tube, state), w.JobFound, _to_info)


def result(job: int) -> Call[JobResult | None]:
    job = check_id(job)

    def convert(reply: w.ResultFound) -> JobResult | None:
        if reply.error:
            raise result_gone(job, reply.error)
        return None if reply.job is None else convert_result(reply.job)

    return Call(lambda id: w.ResultRequest(id, job), w.ResultFound, convert)


def wait(job: int, timeout: Duration | None) -> Call[JobResult]:
    job = check_id(job)
    timeout_ms = None if timeout is None else milliseconds("timeout", timeout)

    def convert(reply: w.Waited) -> JobResult:
        assert reply.outcome != "pending"  # the core repeats the request
        if reply.outcome == "unknown":
            raise NotFound(f"job {job} does not exist, has ended too long ago, or may not be read")
        if loss := reply.result_loss:
            return MissingResult(job, reply.tube, reply.attempts, 0.0, b"", "done", loss)
        body = reply.result or b""
        return JobResult(job, reply.tube, reply.attempts, 0.0, body, reply.outcome, reply.error)

    return Call(AwaitedJob(job), w.Waited, convert, wait_s=_to_seconds(timeout_ms))


def check_search(
    tube: str,
    state: SearchState,
    body: str = "",
    error: str = "",
    headers: Mapping[str, str] | None = None,
    origin: str = "",
    group: str = "",
    parent: int = 0,
    error_kind: str = "",
    outcome: SearchOutcome = "",
    newest_first: bool = False,
) -> Search:
    """Return the validated conditions of a search. Raises Refused."""
    if state != "":
        arguments.check_choice("state", state, *filter(None, get_args(SearchState)))
    if outcome != "":
        arguments.check_choice("outcome", outcome, *filter(None, get_args(SearchOutcome)))
    search = Search(
        text("tube", tube),
        state,
        text("body", body),
        text("error", error),
        arguments.headers(headers),
        text("origin", origin),
        arguments.key("group", group),
        check_id(parent) if parent != 0 else 0,
        text("error_kind", error_kind),
        outcome,
        bool(newest_first),
    )
    if problem := find_search_problem(w.FindRequest(0, search)):
        raise Refused(problem)
    return search


def find(search: Search, after: int, body_bytes: int | None = None) -> Call[Page[JobInfo, int]]:
    return Call(
        lambda id: w.FindRequest(id, search, after, MAX_FOUND_JOBS, body_bytes),
        w.JobsFound,
        lambda reply: (list(map(_convert_job, reply.jobs)), None if reply.is_done else reply.after),
    )


def check_id(id: int) -> int:
    """Return a validated job id. Raises Refused."""
    id = whole_number("id", id)
    check(operations.KickJobs([id]))
    return id


def _to_seconds(time_ms: int | None) -> float | None:
    return None if time_ms is None else time_ms / 1000


def _to_info(reply: w.JobFound) -> JobInfo | None:
    return None if reply.job is None else _convert_job(reply.job)


def _convert_job(job: w.JobInfo) -> JobInfo:
    """Convert a job from the protocol, matching the fields by name."""
    values: list[Any] = list(msgspec.structs.astuple(job))
    for position in _TIMES:
        if values[position] is not None:
            values[position] /= 1000
    return msgspec.structs.replace(
        JobInfo(*_reorder(values)),
        headers=dict(job.headers),
        time_limit=job.time_limit_ms / 1000 or None,
        failed_attempts=tuple(
            FailedAttempt(attempt.ago_ms / 1000, attempt.worker, attempt.error)
            for attempt in job.failed_attempts
        ),
    )


def convert_result(job: w.FinishedInfo) -> JobResult:
    return JobResult(job.id, job.tube, job.attempts, job.finished_ms / 1000, job.result)
