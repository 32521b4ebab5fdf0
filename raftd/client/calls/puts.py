"""Calls that put jobs, and their options. Times are in seconds.

A client method collects its arguments in `PutOptions`. `to_put` converts them to an operation,
which travels through the log to `raftd/jobs/placement.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from time import time
from typing import Literal, TypedDict

import msgspec

from raftd.client.calls import arguments
from raftd.client.calls.arguments import (
    Key,
    milliseconds,
    positive_milliseconds,
    text,
    whole_number,
)
from raftd.client.calls.attempts import current_attempt
from raftd.client.calls.base import Call, T
from raftd.client.errors import KeyReused, NotFound, Refused, TubeFull
from raftd.client.results import UniquePutResult
from raftd.client.retry import Duration
from raftd.schema import operations
from raftd.schema import replies as r
from raftd.wire.fingerprints import compute_fingerprint

PRIORITY = 65_536
TTR_S = 60.0

Until = Literal["deleted", "reserved"]

#: For the puts of a broker, whether they are follow-ups; otherwise None. The cluster accepts
#: follow-ups at its limits. Those of a broker may also exceed the size limits of a tube: a handler
#: can react to a full tube, but a task's retry or next step is sent by its framework.
is_broker_follow_up: ContextVar[bool | None] = ContextVar("raftd_broker_follow_up", default=None)


class PutOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a put, as the methods of the clients describe them. `to_put` checks them.

    Only the library sets `unique` and the later options, which are those of `operations.Put`.
    """

    delay: Duration = 0
    run_at: datetime | None = None
    ttr: Duration | None = None
    ttl: Duration | None = None
    priority: int | None = None
    key: Key | None = None
    headers: Mapping[str, str] | None = None
    time_limit: Duration | None = None
    copy_to: Sequence[str] = ()
    only_existing: bool = False
    group: str = ""
    parent: int = 0
    unique: operations.Unique | None = None
    open_ms: int = 0
    is_pinned: bool | None = None
    is_retry: bool = False
    link_keys: operations.LinkKeys | None = None


class JobOptions(TypedDict, total=False):
    """The options of `put` that apply to any new job."""

    delay: Duration
    run_at: datetime | None
    ttr: Duration | None
    ttl: Duration | None
    priority: int | None
    headers: Mapping[str, str] | None
    time_limit: Duration | None
    group: str


class KeyedOptions(JobOptions, total=False):
    """The options of `put` that apply to a parent or a child."""

    key: Key | None


def check_options(options: Mapping[str, object], kind: type[JobOptions] = KeyedOptions) -> None:
    """Raise TypeError for a keyword argument that the TypedDict `kind` does not have."""
    for name in options:
        if name not in kind.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")


def to_put(tube: str, bodies: list[bytes], options: PutOptions) -> operations.Put:
    """Return the operation that puts jobs. Raises Refused for a wrong type; checks no limit."""
    tube = text("tube", tube)
    key = "" if options.key is None else arguments.key("key", options.key)
    pri = PRIORITY if options.priority is None else whole_number("priority", options.priority)
    ttr_ms = milliseconds("ttr", TTR_S if options.ttr is None else options.ttr)
    delay_ms = milliseconds("delay", _delay_until(options.run_at, options.delay))
    attempt, is_follow_up = current_attempt.get(), is_broker_follow_up.get()
    may_overfill = bool(is_follow_up)
    if is_follow_up is None and attempt is not None:
        is_follow_up = True  # with None, a put is a follow-up if its session has a reservation
    operation = operations.Put(
        tube,
        [operations.NewJob(pri, delay_ms, ttr_ms, body) for body in bodies],
        key,
        unique=options.unique,
        takes_default_pri=options.priority is None,
        takes_default_ttr=options.ttr is None,
        ttl_ms=positive_milliseconds("ttl", options.ttl),
        time_limit_ms=positive_milliseconds("time_limit", options.time_limit),
        headers=arguments.headers(options.headers),
        copy_to=tuple(arguments.tubes([options.copy_to])) if options.copy_to else (),
        only_existing=bool(options.only_existing),
        group=arguments.key("group", options.group) if options.group != "" else "",
        parent=whole_number("parent", options.parent) if options.parent != 0 else 0,
        open_ms=options.open_ms,
        is_follow_up=is_follow_up,
        is_pinned=options.is_pinned,
        may_overfill=may_overfill,
        is_retry=options.is_retry,
        link_keys=options.link_keys,
        running_job=attempt.job_id if attempt else 0,
    )
    if key:
        run_at_s = None if options.run_at is None else options.run_at.timestamp()
        fingerprint = compute_fingerprint(operation, [run_at_s] * len(bodies))
        operation = msgspec.structs.replace(operation, fingerprint=fingerprint)
    return operation


def put(tube: str, bodies: list[bytes], options: PutOptions) -> Call[list[int]]:
    """Put jobs and return their ids."""
    return _to_call(to_put(tube, bodies, options), to_ids)


def put_one(tube: str, body: bytes, options: PutOptions) -> Call[int]:
    """Put one job and return its id."""
    return _to_call(to_put(tube, [body], options), lambda reply: reply.first)


def put_unique(tube: str, body: bytes, options: PutOptions) -> Call[UniquePutResult]:
    """Put a job, unless the tube has a job with the key in `options.unique`."""
    operation = to_put(tube, [body], options)
    return _to_call(operation, lambda reply: UniquePutResult(reply.first, not reply.is_repeat))


def _to_call(put: operations.Put, convert: Callable[[r.InsertedMany], T]) -> Call[T]:
    return Call(put, r.InsertedMany, convert, partial(_reject_put, put))


def to_ids(reply: r.InsertedMany) -> list[int]:
    return list(range(reply.first, reply.first + reply.count))


def _reject_put(put: operations.Put, reply: object) -> None:
    name = " or ".join(map(repr, put.tubes))
    match reply:
        case r.NotFound():
            causes = [f"job {put.parent} is not a parent that still waits"] if put.parent else []
            if put.only_existing or not causes:
                causes.append(f"tube {name} does not exist")
            raise NotFound(f"{', or '.join(causes)}; no job was put")
        case r.TubeFull():
            raise TubeFull(f"tube {name} is full (policy limit reached); no job was put")
        case r.KeyReused():
            raise KeyReused(
                f"idempotency key {put.key!r} was already used for different jobs, in any tube"
            )


def check_unique(
    key: Key,
    until: Until = "deleted",
    unique_for: Duration | None = None,
    *,
    replace: bool = False,
    max_delay: Duration | None = None,
) -> operations.Unique:
    """Return the validated arguments of a unique key. Raises Refused."""
    arguments.check_choice("until", until, "deleted", "reserved")
    for_ms = positive_milliseconds("unique_for", unique_for)
    max_delay_ms = positive_milliseconds("max_delay", max_delay)
    return operations.Unique(
        arguments.key("unique", key), until == "reserved", for_ms, bool(replace), max_delay_ms
    )


def _delay_until(run_at: datetime | None, delay: Duration) -> Duration:
    """Return the delay until `run_at`, or `delay` if `run_at` is None.

    Raises Refused if both are given, or if `run_at` has no time zone.
    """
    if run_at is None:
        return delay
    if not isinstance(run_at, datetime) or run_at.tzinfo is None:
        raise Refused("run_at must be a timezone-aware datetime")
    if delay:
        raise Refused("delay and run_at cannot be combined")
    return max(0.0, run_at.timestamp() - time())
