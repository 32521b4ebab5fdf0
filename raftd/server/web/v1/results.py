"""The outcome and the result of a job (`/v1/jobs/{id}/outcome`, `/v1/jobs/{id}/result`)."""

from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from raftd.protocol.schema.replies import JobOutcome
from raftd.protocol.wire.schedule_document import Base64
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.gateway.job_waits import find_outcome
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import QueueApi


class _WaitQuery(s.Input):
    timeout_s: s.LongPollTimeout = 0


class Outcome(Struct):
    """The outcome of a job, which is `pending` until the job ends.

    `attempts`: the number of failed attempts, if it is known. `error`: the last error of a dead or
    buried job, or the cause of `result_gone`. `result_gone`: the job is done, but its result is
    missing. `body` or `base64`: the result of a done job, which is empty if it returned nothing.
    """

    id: s.JobId
    outcome: Literal[JobOutcome, "pending"]
    tube: str
    attempts: int
    error: str | None
    result_gone: bool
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
    @route("GET", "/v1/jobs/{id}/outcome", problems=("no-such-job",))
    async def _outcome(self, request: RoutedRequest, id: int, options: _WaitQuery) -> Outcome:
        """Show the outcome and result of a job, optionally waiting until it ends."""
        found = await self._wait(request, id, options.timeout_s)
        if found.outcome == "unknown":
            raise Rejected("no-such-job", "The job is unknown, or the user has no read access.")
        result = s.body_fields(found.result) if found.result is not None else {}
        loss = found.result_loss
        error = loss or found.error or None
        return Outcome(id, found.outcome, found.tube, found.attempts, error, bool(loss), **result)

    @route("GET", "/v1/jobs/{id}/result", problems=("no-result",))
    async def _result(self, request: RoutedRequest, id: int) -> Result:
        """Show the result of a finished job."""

        def query(machine: StateMachine, now_ms: int) -> Result:
            found = machine.policies.finished.find(id, now_ms)
            if found is None or not request.permissions.can_read(found.tube):
                loss = find_outcome(machine, id, now_ms, request.permissions.readable).result_loss
                raise Rejected("no-result", loss and f"The job is done, but {loss}.")
            return Result(
                id, *found[:2], s.format_time(found.finished_ms), **s.body_fields(found.result)
            )

        return await self._read(request, query)
