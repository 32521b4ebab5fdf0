"""Endpoints for the checkpoints, step values, signals and the timeline of a job."""

from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType

from raftd.common.limits import MAX_CHECKPOINTS_LISTED, MAX_KEY_LENGTH, MAX_STEP_NAME_LENGTH
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import AwaitedStep, CheckpointsRequest, JobInfo, StepValuesRequest
from raftd.protocol.wire.schedule_document import Base64, JsonBody, encode_body
from raftd.protocol.wire.timeline import TimelineRow, build_timeline, to_timeline_request
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.native.checkpoints import find_checkpoints, find_step_values
from raftd.server.listeners.native.finished_jobs import find_finished
from raftd.server.listeners.native.reads import describe_job
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import BadRequest, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi
from raftd.server.web.v1.jobs import Held
from raftd.server.web.v1.put import JOB_PROBLEMS, check_sizes, explain_no_room, to_put
from raftd.server.web.v1.workflows import Successor

_TOO_LARGE = "The value exceeds the size of a job, or the limit for all checkpoints of a job."

_StepName = Annotated[str, Meta(min_length=1, max_length=MAX_STEP_NAME_LENGTH)]


class _Position(s.Input):
    after: Annotated[s.NonNegative, Meta(description="The number of checkpoints to skip.")] = 0


class _StepQuery(s.Input):
    name: _StepName
    after: Annotated[
        int,
        Meta(
            ge=-1, le=s.MAX_U32, description="The number of values to skip, or -1 for the newest."
        ),
    ] = 0
    timeout_s: s.LongPollTimeout = 0


class StepValue(Struct):
    """A value of a step. That of a task is JSON text."""

    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class StepValueList(Struct):
    """Values, oldest first. `after` continues behind them, and `more` is true if others are stored.
    `has_ended`: the job has ended or is dead, so that a further request would not wait."""

    values: list[StepValue]
    after: int
    more: bool
    has_ended: bool


class CheckpointView(Struct):
    """A checkpoint that was stored `at` a time, after a step of `run_s`."""

    name: str
    at: str
    age_s: float
    run_s: float
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class CheckpointList(Struct):
    """Checkpoints, oldest first. `more`: repeat the request with this `after`."""

    checkpoints: list[CheckpointView]
    after: int
    more: bool


class Timeline(Struct):
    """The steps, waits and children among the last 1,000 checkpoints of a job."""

    rows: list[TimelineRow]


class NewCheckpoint(Held):
    """A checkpoint of a reserved job. Its value is `json` or `base64`, or the id of the `child`
    that this request puts. With `resets_attempts`, a new checkpoint gives the job new attempts.
    With `is_kept`, the last value of the step's name stays with the job's result."""

    name: s.CheckpointName
    json: JsonBody = UNSET
    base64: Base64 | UnsetType = UNSET
    child: Successor | UnsetType = UNSET
    resets_attempts: bool = False
    run_s: Annotated[float, Meta(ge=0, le=s.MAX_U32, description="The step's duration.")] = 0
    is_kept: bool = False


class NewSignal(s.Input):
    """A signal with the value `json`. Without a value, the wait ends as at its timeout.

    With `repeats`, the value is appended to a mailbox. A request that repeats a recent `key` stores
    nothing. `replace` is the position of a value, from 1, to replace in a dead or buried job.
    """

    name: _StepName
    json: JsonBody = UNSET
    repeats: bool = False
    key: Annotated[str, Meta(max_length=MAX_KEY_LENGTH)] = ""
    replace: s.NonNegative = 0


class Signalled(Struct):
    """`is_stored`: false if another value or the timeout came first, or if the job has ended."""

    is_stored: bool


class Checkpointed(Struct):
    """`is_stored`: false if the name already had another value. `child`: the id of a new child.
    `is_last_attempt` and `must_pause` replace those of the reservation. `count`: the number of the
    job's checkpoints, or 0 if this one is not new."""

    is_stored: bool
    child: s.JobId | None
    is_last_attempt: bool
    count: int
    must_pause: bool


def _encode(json: Any, base64: bytes | UnsetType = UNSET) -> bytes:
    try:
        return encode_body(UNSET, base64, json) or b""
    except ValueError as error:
        raise BadRequest(str(error)) from None


class StepApi(QueueApi):
    @route("GET", "/v1/jobs/{id}/checkpoints", problems=("no-such-job",))
    async def _list_checkpoints(
        self, request: RoutedRequest, id: int, position: _Position
    ) -> CheckpointList:
        """List the checkpoints of a job, with their values."""

        def query(machine: StateMachine, now_ms: int) -> CheckpointList:
            read = CheckpointsRequest(1, id, position.after)
            found = find_checkpoints(machine, read, now_ms, request.permissions.readable)
            if found.checkpoints is None:
                raise Rejected("no-such-job")
            views = [
                CheckpointView(
                    each.name,
                    s.format_time(now_ms - each.age_ms),
                    each.age_ms / 1000,
                    each.run_ms / 1000,
                    **s.body_fields(each.body),
                )
                for each in found.checkpoints
            ]
            after = position.after + len(views)
            return CheckpointList(views, after, after < found.total)

        return await self._read(request, query, lambda machine: MAX_CHECKPOINTS_LISTED)

    @route("GET", "/v1/jobs/{id}/step", problems=("no-such-job",))
    async def _read_step(self, request: RoutedRequest, id: int, step: _StepQuery) -> StepValueList:
        """List the values that a step has stored, optionally waiting for the next."""

        def query(machine: StateMachine, now_ms: int) -> StepValueList:
            read = StepValuesRequest(1, id, step.name, step.after)
            found = find_step_values(machine, read, now_ms, request.permissions.readable)
            if found.values is None:
                raise Rejected("no-such-job")
            values = [StepValue(**s.body_fields(value)) for value in found.values]
            return StepValueList(values, found.after, found.after < found.total, found.has_ended)

        if step.timeout_s:
            awaited = AwaitedStep(id, step.name, max(0, step.after))
            await self._wait(request, awaited, step.timeout_s)
        return await self._read(request, query, lambda machine: MAX_CHECKPOINTS_LISTED)

    @route("GET", "/v1/jobs/{id}/timeline", problems=("no-such-job",))
    async def _show_timeline(self, request: RoutedRequest, id: int) -> Timeline:
        """Show where the steps of a job stand. The job can also be in the history of its tube."""

        def query(machine: StateMachine, now_ms: int) -> Timeline:
            readable, job = request.permissions.readable, machine.jobs.get(id)
            if job is None:
                info = find_finished(machine, id, now_ms, readable)
            else:
                info = describe_job(machine, job, now_ms, readable)
            if info is None or info.tube not in readable:
                raise Rejected("no-such-job")
            read = to_timeline_request(id, info.checkpoints)
            found = find_checkpoints(machine, read, now_ms, readable).checkpoints or []

            def find_child(id: int) -> JobInfo | None:
                child = machine.jobs.get(id)
                if child is None or child.tube.name not in readable:
                    return None
                return describe_job(machine, child, now_ms, readable)

            return Timeline(build_timeline(info, found, find_child))

        return await self._read(request, query, lambda machine: MAX_CHECKPOINTS_LISTED)

    @route(
        "POST", "/v1/jobs/{id}/checkpoints", problems=("no-such-job", "stale-token", *JOB_PROBLEMS)
    )
    async def _add_checkpoint(
        self, request: RoutedRequest, id: int, body: NewCheckpoint
    ) -> Checkpointed:
        """Store a value or put a child for a reserved job, unless the job already has the name."""
        if sum(field is not UNSET for field in (body.json, body.base64, body.child)) > 1:
            raise BadRequest("json, base64, child: these fields cannot be combined")
        child, value = None, _encode(body.json, body.base64)
        if body.child is not UNSET:
            child = to_put(self._node.machine, body.child.tube, [body.child])
            check_sizes(child.jobs, self._node.max_job_size)
        options = body.resets_attempts, s.ms(body.run_s), False, body.is_kept
        operation = operations.Checkpoint((id, body.token), body.name, value, child, *options)
        reply = await self._store(request, id, operation, Right.WORK)
        return Checkpointed(
            reply.is_stored,
            reply.child or None,
            reply.is_last_attempt,
            reply.count,
            reply.must_pause,
        )

    @route(
        "POST",
        "/v1/jobs/{id}/signal",
        problems=("no-such-job", "job-too-large", "key-reused", *OPERATION_PROBLEMS),
    )
    async def _signal(self, request: RoutedRequest, id: int, body: NewSignal) -> Signalled:
        """Send a signal to a job, which may wait for it now or later."""
        options = body.repeats, body.key, body.replace
        operation = operations.Signal(id, body.name, _encode(body.json), *options)
        right = Right.MANAGE if body.replace else Right.PUT
        return Signalled((await self._store(request, id, operation, right)).is_stored)

    async def _store(
        self,
        request: RoutedRequest,
        id: int,
        operation: operations.Checkpoint | operations.Signal,
        right: Right,
    ) -> r.Checkpointed:
        if problem := find_problem(operation):
            raise BadRequest(problem, "bad-job")
        is_too_large = len(operation.body) > self._node.max_job_size
        match reply := r.JobTooBig() if is_too_large else await self._perform(request, operation):
            case r.Checkpointed():
                return reply
            case r.KeyReused():
                raise Rejected("key-reused")
            case r.NotFound() if right is Right.MANAGE:
                raise Rejected("no-such-job", "No dead or buried job with this id has that value.")
            case r.NotFound():
                problem = "stale-token" if right is Right.WORK else "no-such-job"
                raise self._explain(request, id, problem, right)
            case r.JobTooBig():
                raise Rejected("job-too-large", _TOO_LARGE)
        raise explain_no_room(reply)
