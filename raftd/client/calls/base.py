"""The `Call` class, which pairs a request with a parser for its reply.

The other modules of this package build calls, and a driver sends them. An invalid operation is
rejected when its call is built, before anything is sent.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from raftd.client.core.pending_requests import ignore
from raftd.client.core.reservations import Reservation
from raftd.client.errors import ALLOWANCE_USED_UP, DiskFull, MemoryFull, Refused, TooLarge, TubeFull
from raftd.common.errors import RaftdError
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import describe_missing_retention, find_problem

#: The items of one reply, and the cursor of the next page (None on the last page).
type Page[T, Cursor] = tuple[list[T], Cursor | None]

#: The cause of a rejection by a node that does not state it.
_UNKNOWN_SHORTAGE = (
    "the cluster is low on memory or disk space; raise max_memory_bytes, free disk space, or "
    "delete jobs (see `raftd docs sizing memory`)"
)


class AwaitedJob(msgspec.Struct, frozen=True):
    """A job whose end a call waits for, or a value that does not exist yet."""

    id: w.Awaited


class Call[T](msgspec.Struct, frozen=True):
    """A request to the cluster. Raises Refused if the operation is invalid."""

    #: An operation, a function that creates a read request from a request id, or a wait.
    operation: operations.Operation | Callable[[int], w.Request] | AwaitedJob
    reply_type: type | tuple[type, ...]
    #: A function that converts a reply of `reply_type` to the result of the call.
    convert: Callable[[Any], T]
    #: A function that raises an exception for error replies specific to this call.
    reject: Callable[[object], None] = ignore
    #: Seconds that the call may take in addition to the client's timeout, or None for no limit.
    wait_s: float | None = 0.0
    #: The reserved job that the operation changes.
    reservation: Reservation | None = None
    #: Whether the call returns immediately and reports its result to `Reservation.on_finished`.
    is_background: bool = False
    #: Whether the operation is known to be valid, because it comes from another call.
    is_checked: bool = False
    #: See `OperationRequest.run_at_ms`. It is set only if the node may compute a fingerprint.
    run_at_ms: int | None = None

    def __post_init__(self) -> None:
        operation = self.operation
        if not (self.is_checked or callable(operation) or isinstance(operation, AwaitedJob)):
            check(operation)

    def interrupted(self) -> None:
        """Handle the end of a call whose caller has stopped waiting for the reply."""

    def parse(self, reply: object) -> T:
        """Return the result of the call. Raises RaftdError."""
        if isinstance(reply, self.reply_type):
            return self.convert(reply)
        if isinstance(reply, RaftdError):
            raise reply
        if isinstance(reply, r.OutOfMemory):
            raise _explain_no_space(self.operation, reply)
        self.reject(reply)
        if isinstance(reply, r.JobTooBig):
            raise TooLarge("a job exceeds the cluster's size limit (max_job_size)")
        if isinstance(reply, r.NotRetained):
            raise Refused(describe_missing_retention(reply.tube))
        if isinstance(reply, r.TooMany):
            raise Refused(
                "the session has too many waiting reserves, subscriptions, tubes or "
                "unconfirmed replies"
            )
        raise Refused(f"unexpected reply from the node: {type(reply).__name__}")

    def to_outcome(self, reply: object) -> T | RaftdError:
        """Return the result of the call or its error, for a callback that must not raise."""
        try:
            return self.parse(reply)
        except RaftdError as error:
            return error


def _explain_no_space(operation: object, reply: r.OutOfMemory) -> Refused:
    kind, cause = TubeFull, _UNKNOWN_SHORTAGE
    if isinstance(reply, w.NoSpace):
        kind, cause = DiskFull if reply.resource == "disk" else MemoryFull, reply.text
        if reply.resource in ("gateway", "keys"):
            is_signal = isinstance(operation, operations.Signal)
            return kind(f"cannot {'send the signal' if is_signal else 'put jobs'}: {cause}")
    used_up = f"{ALLOWANCE_USED_UP}: {cause}"
    match operation:
        case operations.Put(is_follow_up=True):
            return kind(f"cannot put jobs: {ALLOWANCE_USED_UP}, or the user may not work: {cause}")
        case operations.Put() | operations.RunSchedule():
            return kind(f"cannot put jobs: {cause}")
        case operations.DeleteAndPut(job=(id, _)):
            return kind(f"job {id} was not deleted, and no successor was put: {used_up}")
        case operations.Checkpoint(name=name):
            return kind(f"cannot store {name!r}: {used_up}")
        case operations.Delete():
            return kind(f"cannot store the result: {used_up}")
    return kind(f"nothing was changed: {cause}")


def check(operation: operations.Operation | operations.Unique) -> None:
    """Raise Refused if the operation is invalid."""
    if problem := find_problem(operation):
        raise Refused(problem)
