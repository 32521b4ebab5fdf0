"""Client protocol requests 1 to 6, sent by feature level 1 clients.

As on the line listener, the used and watched tubes and the reservations belong to the connection.
Newer clients have a session that outlives their connections, and send `OperationRequest` instead.
"""

from __future__ import annotations

import msgspec

from raftd.schema import commands as c
from raftd.schema import operations


class _Request(msgspec.Struct, frozen=True, array_like=True, tag=True):
    id: int


class PutRequest(_Request, frozen=True, tag=1):
    """Put a job into `tube`, or into the current tube if `tube` is ""."""

    body: bytes
    tube: str = ""
    pri: int = 65_536
    delay_ms: int = 0
    ttr_ms: int = 60_000


class UseRequest(_Request, frozen=True, tag=2):
    tube: str


class WatchRequest(_Request, frozen=True, tag=3):
    tube: str


class IgnoreRequest(_Request, frozen=True, tag=4):
    tube: str


class ReserveRequest(_Request, frozen=True, tag=5):
    """Reserve a job. If `timeout_ms` is None, wait without a timeout."""

    timeout_ms: int | None = None


class DeleteRequest(_Request, frozen=True, tag=6):
    """Delete a job. `token` is 0 if the job is not reserved, or is reserved by this connection."""

    job: int
    token: int = 0


LegacyRequest = (
    PutRequest | UseRequest | WatchRequest | IgnoreRequest | ReserveRequest | DeleteRequest
)


class LegacyFailed(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """The legacy form of the `Failed` reply, without an outcome."""

    text: str


def to_command(request: LegacyRequest, session: int) -> tuple[c.Command, operations.Operation]:
    """Return the request's command, and an operation used only to validate its arguments."""
    match request:
        case PutRequest(_, body, tube, pri, delay_ms, ttr_ms):
            put = c.Put(session, pri, delay_ms, ttr_ms, body, tube)
            return put, operations.Put(
                tube or "default", [operations.NewJob(pri, delay_ms, ttr_ms, body)]
            )
        case ReserveRequest(timeout_ms=timeout_ms):
            return c.Reserve(session, timeout_ms), operations.Reserve(["default"], 1, timeout_ms)
        case DeleteRequest(job=job, token=token):
            return c.Delete(session, job, token), operations.Delete([(job, token)])
        case UseRequest(tube=tube):
            return c.Use(session, tube), operations.Declare(tube)
        case WatchRequest(tube=tube):
            return c.Watch(session, tube), operations.Declare(tube)
        case IgnoreRequest(tube=tube):
            return c.Ignore(session, tube), operations.Declare(tube)
