"""The outcome and the result of a job (`/v1/jobs/{id}/outcome`, `/v1/jobs/{id}/result`)."""

from __future__ import annotations

from functools import partial
from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from raftd.jobs.machine import StateMachine
from raftd.limits import HTTP_REPLY_TIMEOUT_S
from raftd.schema.replies import JobOutcome
from raftd.web.http.problems import Rejected
from raftd.web.http.routing import RoutedRequest, route
from raftd.web.v1 import types as s
from raftd.web.v1.base import QueueApi
from raftd.wire.client import Waited, WaitRequest
from raftd.wire.schedule_document import Base64


class _WaitQuery(s.Input):
    timeout_s: s.LongPollTimeout = 0


class Outcome(Struct):
    """The outcome of a job, which is `pending` until the job ends.

    `attempts`: the number of failed attempts, if it is known. `error`: the last error of a dead or
    buried job, or the reason why the result of a done job is gone. `body` or `base64`: the result,
    if the job is done and its tube retains results.
    """

    id: s.JobId
    outcome: Literal[JobOutcome, "pending"]
    tube: str
    attempts: int
    error: str | None
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class Result(Struct):
    """The result of a finished job. `attempts`: the number of failed attempts."""

    id: s.JobId
    tube: str
    attempts: int
    finished: str
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class ResultApi(QueueApi):
    @route("GET", "/v1/jobs/{id}/outcome", problems=("no-such-job", "older-node"))
    async def _outcome(self, request: RoutedRequest, id: int, options: _WaitQuery) -> Outcome:
        """Show the outcome and result of a job, optionally waiting until it ends."""
        timeout_s, waits = options.timeout_s, self._node.job_waits
        await self._require(WaitRequest.since)
        with self._exchange(request, timeout_s + HTTP_REPLY_TIMEOUT_S) as exchange:
            exchange.cancel_on_logout()
            start = partial(
                waits.wait,
                exchange.session,
                id,
                s.ms(timeout_s),
                lambda: request.permissions.readable,
            )
            try:
                found: Waited = await exchange.run(start)
            finally:
                waits.cancel(exchange.session)
        if found.outcome == "unknown":
            raise Rejected("no-such-job", "The job is unknown, or the user has no read access.")
        result = s.body_fields(found.result) if found.result is not None else {}
        return Outcome(id, found.outcome, found.tube, found.attempts, found.error or None, **result)

    @route("GET", "/v1/jobs/{id}/result", problems=("no-result",))
    async def _result(self, request: RoutedRequest, id: int) -> Result:
        """Show the result of a finished job, if the tube policy retains results."""

        def query(machine: StateMachine, now_ms: int) -> Result:
            found = machine.policies.finished.find(id, now_ms)
            if found is None or not request.permissions.can_read(found.tube):
                raise Rejected("no-result")
            return Result(
                id, *found[:2], s.format_time(found.finished_ms), **s.body_fields(found.result)
            )

        return await self._read(request, query)
