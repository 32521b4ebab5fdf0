"""Calls that put jobs. Times are in seconds.

`to_put` converts the options (`put_options.py`) to an operation, which travels through the log to
`raftd/server/jobs/placement.py`.
"""

from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from time import time

import msgspec

from raftd.client.calls import arguments
from raftd.client.calls.arguments import (
    milliseconds,
    positive_milliseconds,
    text,
    whole_number,
)
from raftd.client.calls.attempts import current_attempt
from raftd.client.calls.base import Call
from raftd.client.calls.put_options import AllOptions
from raftd.client.errors import KeyReused, NotFound, Refused, TubeFull
from raftd.client.results import UniquePutResult
from raftd.client.retry import Duration
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.fingerprints import compute_fingerprint

PRIORITY = 65_536
TTR_MS = 60_000

#: For the puts of a broker, whether they are follow-ups; otherwise None. The cluster accepts
#: follow-ups at its limits. Those of a broker may also exceed the size limits of a tube: a handler
#: can react to a full tube, but a task's retry or next step is sent by its framework. A broker
#: generates its own idempotency keys, and needs them only for its retries.
is_broker_follow_up: ContextVar[bool | None] = ContextVar("raftd_broker_follow_up", default=None)


def to_put(tube: str, bodies: list[bytes], options: AllOptions) -> operations.Put:
    """Return the operation that puts jobs. Raises Refused for a wrong type; checks no limit."""
    unique = _to_unique(options) if "unique" in options else None
    tube = text("tube", tube)
    key, priority, ttr = options.get("key"), options.get("priority"), options.get("ttr")
    delay, run_at, copy_to = options.get("delay", 0), options.get("run_at"), options.get("copy_to")
    group, parent = options.get("group", ""), options.get("parent", 0)
    key = "" if key is None else arguments.key("key", key)
    pri = PRIORITY if priority is None else whole_number("priority", priority)
    ttr_ms = TTR_MS if ttr is None else milliseconds("ttr", ttr)
    delay_ms = milliseconds("delay", delay if run_at is None else _delay_until(run_at, delay))
    attempt, is_follow_up = current_attempt.get(), is_broker_follow_up.get()
    is_from_broker, may_overfill = is_follow_up is not None, bool(is_follow_up)
    if is_follow_up is None and attempt is not None:
        is_follow_up = True  # with None, a put is a follow-up if its session has a reservation
    traits: tuple[bytes, ...] = ()
    if arguments.TaskBody in map(type, bodies):
        traits, bodies = tuple(map(arguments.traits, bodies)), list(map(bytes, bodies))
    operation = operations.Put(
        tube,
        [operations.NewJob(pri, delay_ms, ttr_ms, body) for body in bodies],
        key,
        unique=unique,
        takes_default_pri=priority is None,
        takes_default_ttr=ttr is None,
        ttl_ms=positive_milliseconds("ttl", options.get("ttl")),
        time_limit_ms=positive_milliseconds("time_limit", options.get("time_limit")),
        headers=arguments.headers(options.get("headers")),
        copy_to=tuple(arguments.tubes([copy_to])) if copy_to else (),
        only_existing=bool(options.get("only_existing")),
        group=arguments.key("group", group) if group != "" else "",
        parent=whole_number("parent", parent) if parent != 0 else 0,
        open_ms=options.get("open_ms", 0),
        is_follow_up=is_follow_up,
        may_overfill=may_overfill,
        is_retry=options.get("is_retry", False),
        link_keys=options.get("link_keys"),
        running_job=attempt.job_id if attempt else 0,
        traits=traits if any(traits) else (),
        is_key_chosen=bool(key) and not is_from_broker,
    )
    if key:
        run_at_s = None if run_at is None else run_at.timestamp()
        fingerprint = compute_fingerprint(operation, [run_at_s] * len(bodies))
        operation = msgspec.structs.replace(operation, fingerprint=fingerprint)
    return operation


def put(tube: str, bodies: list[bytes], options: AllOptions) -> Call[list[int]]:
    """Put jobs and return their ids."""
    return _to_call(to_put(tube, bodies, options), to_ids)


def put_one(tube: str, body: bytes, options: AllOptions) -> Call[int]:
    """Put one job and return its id."""
    return _to_call(to_put(tube, [body], options), lambda reply: reply.first)


def put_unique(tube: str, body: bytes, options: AllOptions) -> Call[UniquePutResult]:
    """Put a job, unless the tube has a job with the key in `options["unique"]`."""
    return put_and_report(tube, [body], options)


def put_and_report(tube: str, bodies: list[bytes], options: AllOptions) -> Call[UniquePutResult]:
    """Put jobs, and return the first id and whether that job is new."""
    operation = to_put(tube, bodies, options)
    return _to_call(operation, lambda reply: UniquePutResult(reply.first, not reply.is_repeat))


def _to_call[T](put: operations.Put, convert: Callable[[r.InsertedMany], T]) -> Call[T]:
    if (attempt := current_attempt.get()) is not None:
        attempt.job_put(put.tube)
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
        case r.KeyReused() if put.unique and put.unique.replaces and not put.key:
            raise KeyReused(
                f"the job with the unique key {put.unique.key!r} cannot be replaced, because it "
                'was put with until="forgotten"'
            )
        case r.KeyReused():
            raise KeyReused(
                f"idempotency key {put.key!r} was already used for different jobs, in any tube"
            )


def _to_unique(options: AllOptions) -> operations.Unique:
    """Return the unique key of a put, with its options. Raises Refused."""
    until, replaces = options.get("until", "deleted"), bool(options.get("replace"))
    arguments.check_choice("until", until, "deleted", "reserved", "forgotten")
    for_ms = positive_milliseconds("unique_for", options.get("unique_for"))
    max_delay_ms = positive_milliseconds("max_delay", options.get("max_delay"))
    key = arguments.key("unique", options["unique"])
    is_lasting = until == "forgotten"
    return operations.Unique(key, until == "reserved", for_ms, replaces, max_delay_ms, is_lasting)


def _delay_until(run_at: datetime, delay: Duration) -> Duration:
    """Return the delay until `run_at`. Raises Refused if it has no time zone, or with a `delay`."""
    if not isinstance(run_at, datetime) or run_at.tzinfo is None:
        raise Refused("run_at must be a timezone-aware datetime")
    if delay:
        raise Refused("delay and run_at cannot be combined")
    return max(0.0, run_at.timestamp() - time())
