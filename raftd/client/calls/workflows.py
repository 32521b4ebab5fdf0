"""Calls for groups, parent jobs and successors. Times are in seconds."""

from collections.abc import Iterable
from functools import partial
from itertools import batched, groupby
from typing import Unpack

from msgspec import UNSET
from msgspec.structs import astuple

from raftd.client.calls import arguments, jobs
from raftd.client.calls import puts as put_calls
from raftd.client.calls.arguments import Body, whole_number
from raftd.client.calls.base import Call, Page, check
from raftd.client.calls.put_options import KeyedOptions, SuccessorOptions, check_options
from raftd.client.calls.tracing import trace_put
from raftd.client.core.reservations import Reservation
from raftd.client.errors import (
    KeyReused,
    NotFound,
    RaftdError,
    Refused,
    ResultGone,
    TooLarge,
    TubeFull,
)
from raftd.client.results import GroupStats, HasBody, JobResult
from raftd.client.retry import Duration
from raftd.common.limits import MAX_GROUPS_LISTED, MAX_JOBS_PER_PUT
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w

#: The error of an attempt that has ignored the rejection of its successors.
SUCCESSORS_REJECTED = "the job was not deleted, because its successors could not be put"
#: The remedy if a user may not put successors.
SUCCESSOR_ROLE = (
    "a worker that puts successors needs the role tasks, or the roles worker and producer"
)


# -- successors ---------------------------------------------------------------------------------


class Successor(HasBody):
    """A job that `job.delete(put=[...])` creates. The arguments are those of `put`.

    Pass `parent=job.parent` to make the parent of the deleted job wait for the successor too. With
    `unique`, the successor takes over that key from the deleted job; if another job holds it, the
    delete raises KeyReused."""

    def __init__(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        parent: int = 0,
        **options: Unpack[SuccessorOptions],
    ) -> None:
        check_options(options, SuccessorOptions)
        self.tube = arguments.text("tube", tube)
        self.body = arguments.body("body", body, json)
        self.parent = parent
        self.options = options

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Successor) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash((self.tube, self.body))

    def __repr__(self) -> str:
        return f"<successor in {self.tube!r}, {len(self.body)} bytes>"


def to_puts(successors: Iterable[Successor]) -> list[operations.Put]:
    """Return the puts that create `successors`, with one for similar neighbors. Raises Refused."""
    if not isinstance(successors, Iterable):
        raise Refused(f"put must be a list of successors, not {type(successors).__name__}")
    puts = []
    for (tube, parent, given), similar in groupby(successors, _describe_successor):
        options = check_options(given, SuccessorOptions) | {"parent": parent}
        for run in batched(similar, 1 if "unique" in given else MAX_JOBS_PER_PUT, strict=False):
            puts.append(put := put_calls.to_put(tube, [job.body for job in run], options))
            check(put)
    return puts


def _describe_successor(job: object) -> tuple[str, int, SuccessorOptions]:
    """Return all of a successor but its body. Raises Refused."""
    if not isinstance(job, Successor):
        raise Refused(f"put must contain Successor objects, not {type(job).__name__}")
    return job.tube, job.parent, job.options


def delete(
    job: operations.JobAndToken, successors: Iterable[Successor], result: bytes
) -> Call[list[int] | None]:
    """Delete a job by its id and token, and put its successors, if it has any."""
    if puts := to_puts(successors):
        return trace_put(delete_and_put(job, puts, result))
    problem = "" if job[1] else "does not exist or is reserved by another client"
    return jobs.change(operations.Delete([job], result), problem)


def delete_and_put(
    job: operations.JobAndToken,
    puts: list[operations.Put],
    result: bytes,
    reservation: Reservation | None = None,
    wait: bool = True,
) -> Call[list[int] | None]:
    """Delete a reserved job and put its successors. Return their ids, or None without `wait`."""
    if not job[1]:
        raise Refused("put requires the token of a reserved job")
    unsent = reservation.unsent if reservation else ""
    read = reservation.find_read_signals(puts) if reservation else None
    operation = operations.DeleteAndPut(job, puts, result, unsent, read)

    def convert(reply: r.InsertedMany | r.UnchangedJobs) -> list[int] | None:
        if isinstance(reply, r.InsertedMany):
            return put_calls.to_ids(reply)
        if reply.jobs:
            raise jobs.stale_token(*job)
        return None

    replies, reject = (r.InsertedMany, r.UnchangedJobs), partial(_reject_successors, operation)
    return Call(
        operation, replies, convert, reject, reservation=reservation, is_background=not wait
    )


def _reject_successors(operation: operations.DeleteAndPut, reply: object) -> None:
    tubes = " or ".join(dict.fromkeys(repr(put.tube) for put in operation.puts))
    match reply:
        case r.NotFound():
            parents = dict.fromkeys(str(put.parent) for put in operation.puts if put.parent)
            kind: type[Refused] = NotFound
            problem = f"job {' or '.join(parents)} is not a parent that still waits"
        case r.KeyReused():
            keys = " or ".join(repr(put.unique.key) for put in operation.puts if put.unique)
            kind, problem = KeyReused, f"another job holds the unique key {keys}"
        case r.TubeFull():
            kind, problem = TubeFull, f"tube {tubes} is full (policy limit reached)"
        case r.JobTooBig():
            kind = TooLarge
            problem = (
                "the successors can never fit: they exceed max_job_size, max_memory_bytes, or "
                f"max_jobs or max_bytes of tube {tubes}"
            )
        case _:
            return
    raise kind(f"{problem}; job {operation.job[0]} was not deleted, and no successor was put")


def can_wait(reservation: Reservation, puts: list[operations.Put], error: RaftdError) -> bool:
    """Return whether a delete whose `puts` were rejected for space or quota may wait for room."""
    subscription = reservation.subscription
    served = subscription.tubes if subscription is not None else reservation.reserved_from
    # A worker that waits cannot make room in its own tubes.
    must_make_room = isinstance(error, TubeFull) and any(put.tube in served for put in puts)
    return not (must_make_room or reservation.cancelled)


# -- parents ------------------------------------------------------------------------------------


def open_parent(
    tube: str, body: bytes, timeout: Duration, parent: int, options: KeyedOptions
) -> Call[int]:
    checked = check_options(options, KeyedOptions)
    if not (open_ms := arguments.milliseconds("timeout", timeout)):
        raise Refused("timeout must be greater than 0")
    return put_calls.put_one(tube, body, checked | {"parent": parent, "open_ms": open_ms})


def close_parent(id: int) -> Call[None]:
    operation = operations.CloseParents([whole_number("id", id)])
    return jobs.change(operation, "is not an open parent; it may have expired or been cancelled")


def child_results(job: int, after: int, is_partial: bool) -> Call[Page[JobResult, int]]:
    job = jobs.check_id(job)

    def convert(reply: w.ChildResults) -> Page[JobResult, int]:
        if reply.error:
            raise ResultGone(reply.error)
        if reply.results is None:
            raise NotFound(f"job {job} is not a parent, or does not exist")
        return list(map(jobs.convert_result, reply.results)), None if reply.is_done else reply.after

    return Call(
        lambda id: w.ChildResultsRequest(id, job, after, not is_partial), w.ChildResults, convert
    )


# -- groups -------------------------------------------------------------------------------------


def groups(tube: str, limit: int) -> Call[list[GroupStats]]:
    tube, limit = arguments.tube(tube), arguments.count("limit", limit, MAX_GROUPS_LISTED)
    return Call(
        lambda id: w.GroupsRequest(id, tube, limit),
        w.GroupsFound,
        lambda reply: [GroupStats(*astuple(group)) for group in reply.groups],
    )
