"""Calls that put, reserve, finish and read jobs. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from hashlib import blake2b
from time import time
from typing import Any, Literal

import msgspec

from raftd.client.calls import arguments
from raftd.client.calls.arguments import milliseconds, text, whole_number
from raftd.client.calls.base import Call, check
from raftd.client.core.requests import ignore
from raftd.client.core.reservations import Reservation
from raftd.client.errors import KeyReused, NotFound, Refused, StaleToken, TubeFull
from raftd.client.results import JobInfo, JobResult, UniquePutResult
from raftd.limits import MAX_DELIVERED_BYTES, MAX_JOBS_PER_RESERVE
from raftd.schema import operations
from raftd.schema import replies as r
from raftd.wire import client as w

PRIORITY = 65_536
TTR_S = 60.0
#: Maximum number of jobs per `reserve_many` call. The call is split into several requests, because
#: a single large command would delay other clients.
MAX_RESERVE_COUNT = 1_000
_FINGERPRINT_BYTES = 16

Until = Literal["deleted", "reserved"]

# -- put ----------------------------------------------------------------------------------------


def put(
    tube: str,
    bodies: list[bytes],
    delay: float,
    run_at: datetime | None,
    ttr: float | None,
    ttl: float | None,
    priority: int | None,
    key: str | None,
    copy_to: Sequence[str] = (),
    only_existing: bool = False,
    unique: operations.Unique | None = None,
) -> Call[list[int]]:
    """Put jobs and return their ids."""
    tube, key = text("tube", tube), None if key is None else text("key", key)
    pri = PRIORITY if priority is None else whole_number("priority", priority)
    ttr_ms = milliseconds("ttr", TTR_S if ttr is None else ttr)
    delay_ms = milliseconds("delay", _delay_until(run_at, delay))
    jobs = [operations.NewJob(pri, delay_ms, ttr_ms, body) for body in bodies]
    if ttl == 0:
        raise Refused("ttl must be greater than 0")
    ttl_ms = 0 if ttl is None else milliseconds("ttl", ttl)
    copies = tuple(arguments.tubes([copy_to])) if copy_to else ()
    # Without `copy_to` and `ttl`, the fingerprint must match the one that older clients compute.
    destination = [tube, copies, ttl_ms] if copies or ttl_ms else tube
    fingerprint = _fingerprint(destination, jobs, run_at) if key else b""
    operation = operations.Put(
        tube,
        jobs,
        key or "",
        fingerprint,
        unique,
        priority is None,
        ttr is None,
        ttl_ms,
        copies,
        bool(only_existing),
    )

    def reject(reply: object) -> None:
        name = " or ".join(map(repr, operation.tubes))
        match reply:
            case r.NotFound():
                raise NotFound(f"tube {name} does not exist; no job was put")
            case r.OutOfMemory():
                raise TubeFull("cannot put jobs: the cluster is low on memory or disk space")
            case r.TubeFull():
                raise TubeFull(f"tube {name} is full (policy limit reached); no job was put")
            case r.KeyReused():
                raise KeyReused(f"idempotency key {key!r} was already used for different jobs")

    return Call(
        operation,
        r.InsertedMany,
        lambda reply: list(range(reply.first, reply.first + reply.count)),
        reject,
    )


def put_one(tube: str, body: bytes, *options: Any, **named: Any) -> Call[int]:
    """Put one job with the `options` of `put`, and return its id."""
    call: Call[Any] = put(tube, [body], *options, **named)
    return msgspec.structs.replace(call, convert=lambda reply: reply.first)


def put_unique(
    tube: str, body: bytes, key: str, until: Until, for_s: float | None, *options: Any
) -> Call[UniquePutResult]:
    """Put a job with the `options` of `put`, unless the tube has a job with the unique `key`."""
    arguments.check_choice("until", until, "deleted", "reserved")
    if for_s == 0:
        raise Refused("unique_for must be greater than 0")
    for_ms = milliseconds("unique_for", for_s or 0)
    unique = operations.Unique(text("unique", key), until == "reserved", for_ms)
    call: Call[Any] = put_one(tube, body, *options, unique=unique)
    return msgspec.structs.replace(
        call, convert=lambda reply: UniquePutResult(reply.first, not reply.is_repeat)
    )


def _delay_until(run_at: datetime | None, delay: float) -> float:
    """Return the delay in seconds until `run_at`, or `delay` if `run_at` is None.

    Raises Refused if both are given, or if `run_at` has no time zone.
    """
    if run_at is None:
        return delay
    if not isinstance(run_at, datetime) or run_at.tzinfo is None:
        raise Refused("run_at must be a timezone-aware datetime")
    if delay:
        raise Refused("delay and run_at cannot be combined")
    return max(0.0, run_at.timestamp() - time())


def _fingerprint(
    destination: object, jobs: list[operations.NewJob], run_at: datetime | None
) -> bytes:
    """Return a digest that is the same for each retry of a put."""
    if run_at is not None:  # the delay shrinks between retries
        jobs = [msgspec.structs.replace(job, delay_ms=run_at.timestamp()) for job in jobs]
    return blake2b(
        msgspec.msgpack.encode([destination, jobs]), digest_size=_FINGERPRINT_BYTES
    ).digest()


# -- reserve ------------------------------------------------------------------------------------


def reserve(tubes: Sequence[str], count: int, timeout: float | None) -> Call[list[r.Job]]:
    """Return a call that reserves one batch of jobs. Its result is empty on timeout."""
    timeout_ms = None if timeout is None else milliseconds("timeout", timeout)
    operation = operations.Reserve(list(tubes), min(count, MAX_JOBS_PER_RESERVE), timeout_ms)
    return Call(operation, r.Jobs, lambda reply: reply.jobs, wait_s=timeout)


def reserve_more(
    tubes: Sequence[str], count: int, jobs: Sequence[r.Job]
) -> Call[list[r.Job]] | None:
    """Return the next step in reserving `count` jobs, or None when done.

    `jobs` holds the jobs reserved so far. If a step returned fewer jobs than requested, it was
    the last step: no other job is ready, or the bodies have reached the size limit.
    """
    is_last = len(jobs) == count or len(jobs) % MAX_JOBS_PER_RESERVE > 0
    if is_last or sum(len(job.body) for job in jobs) >= MAX_DELIVERED_BYTES:
        return None
    return reserve(tubes, count - len(jobs), 0)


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


def change(operation: Any, problem: str = "") -> Call[None]:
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
            raise StaleToken(
                f"job {id} is not reserved with token {token}; another worker may have reserved it"
            )

    return Call(operation, r.UnchangedJobs, convert)


def change_reserved(
    reservation: Reservation, operation: operations.Operation, wait: bool
) -> Call[None]:
    """Apply an operation to a job that this client has reserved."""
    return Call(operation, r.UnchangedJobs, ignore, reservation=reservation, is_background=not wait)


def flush() -> Call[None]:
    """Return a no-op call that completes after all earlier operations."""
    return Call(operations.Touch([(0, 0)]), r.UnchangedJobs, ignore)


# -- read ---------------------------------------------------------------------------------------


def peek(job: int) -> Call[JobInfo | None]:
    job = _job_id(job)
    return Call(lambda id: w.JobRequest(id, job), w.JobFound, _to_info)


def peek_next(tube: str, state: str) -> Call[JobInfo | None]:
    arguments.check_choice("state", state, "ready", "delayed", "buried")
    tube = arguments.tube(tube)
    return Call(lambda id: w.NextRequest(id, tube, state), w.JobFound, _to_info)


def result(job: int) -> Call[JobResult | None]:
    job = _job_id(job)
    return Call(lambda id: w.ResultRequest(id, job), w.ResultFound, _to_result)


def _job_id(id: int) -> int:
    id = whole_number("id", id)
    check(operations.KickJobs([id]))
    return id


def _to_info(reply: w.JobFound) -> JobInfo | None:
    job = reply.job
    if job is None:
        return None
    fields = msgspec.structs.asdict(job).items()
    return JobInfo(
        *(
            value / 1000 if name.endswith("_ms") and value is not None else value
            for name, value in fields
        )
    )


def _to_result(reply: w.ResultFound) -> JobResult | None:
    job = reply.job
    if job is None:
        return None
    return JobResult(job.id, job.tube, job.attempts, job.finished_ms / 1000, job.result)
