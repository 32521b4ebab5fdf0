"""Reserving jobs (`/v1/reserve`), and endpoints for individual jobs (`/v1/jobs`).

Reserved jobs belong to the request's session until the reply has been sent, and are released if
the client disconnects first. After that, the client needs only the reservation tokens and can use
any connection.
"""

from itertools import chain, islice
from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import astuple

from raftd.common.limits import (
    HTTP_REPLY_TIMEOUT_S,
    MAX_AWAITED_CHILDREN,
    MAX_DELIVERED_BYTES,
    MAX_ERROR_LENGTH,
    MAX_JOBS_PER_OPERATION,
    MAX_JOBS_PER_RESERVE,
    MAX_OTHER_WAITS,
    MAX_PROGRESS_LENGTH,
    MAX_REPLY_BYTES,
    MAX_TRACEBACK_LENGTH,
    MAX_TUBES_PER_REQUEST,
    UNTRUSTED_TEXT_CHARACTERS,
    WRITE_BUFFER_BYTES,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.schedule_document import Base64
from raftd.protocol.wire.tube_names import TubeName
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.policies.unique_keys import read_unique_job
from raftd.server.jobs.sessions import waits
from raftd.server.jobs.tracking.attempts import find_time_limit_ms
from raftd.server.listeners.native.finished_jobs import find_former_holder
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.web.http.exchange import Exchange, has_missed
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.routing import (
    BadRequest,
    Links,
    RequiredPermission,
    RoutedRequest,
    route,
)
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi

#: The maximum number of events in a reply.
_MAX_JOB_EVENTS = 1_000

_RESERVATION_PROBLEMS = ("no-such-job", "stale-token", "outcome-unknown")
_PERFORM_PROBLEMS = (*_RESERVATION_PROBLEMS, "older-node")
#: The options of a route to which a worker reports free text. A rejection would lose the report.
_REPORT: dict[str, Any] = {"problems": _PERFORM_PROBLEMS, "repairs_text": True}
_RESERVED_ID = {"id": "$response.body#/jobs/0/id"}
_TOKEN = "$response.body#/jobs/0/token"
_RESERVE_LINKS: Links = {
    "delete": {"parameters": {**_RESERVED_ID, "token": _TOKEN}},
    **{
        name: {"parameters": _RESERVED_ID, "requestBody": {"token": _TOKEN}}
        for name in ("release", "fail", "dead_letter", "bury", "touch", "report_progress", "finish")
    },
}


class _WithToken(s.Input):
    token: s.Token | UnsetType = UNSET


_History = Annotated[
    bool, Meta(description="Also find a job that has ended, in the history of its tube.")
]


class _JobQuery(s.Input):
    history: _History = False


class _UniqueQuery(s.Input):
    key: s.UniqueKey
    history: _History = False


class Held(s.Input):
    token: s.Token


class Wakeup(s.Input):
    """The checkpoint `name` that a job waits for. A signal or its last child ends its delay. There
    is no delay if it has more than `seen` checkpoints, or if it waits for `children` that have all
    ended. It also ends with any of the children `child_ids`. `others`: the further waits of a
    race."""

    name: s.CheckpointName
    seen: Annotated[int, Meta(ge=0, le=s.MAX_U32)]
    children: bool = False
    others: Annotated[tuple[s.CheckpointName, ...], Meta(max_length=MAX_OTHER_WAITS)] = ()
    child_ids: Annotated[tuple[s.JobId, ...], Meta(max_length=MAX_AWAITED_CHILDREN)] = ()

    def convert(self) -> operations.Wakeup:
        return operations.Wakeup(*astuple(self))


class Release(Held):
    """A release without a delay or `until` ends a job that `needs_cleanup`, unless it has
    `is_unfinished`."""

    priority: s.Priority | None = None
    delay_s: s.Delay = 0
    until: Wakeup | None = None
    is_unfinished: bool = False


class Completion(s.Input):
    """The result of a reserved job, as `result` or `result_base64`, up to the size of a job. It is
    stored unless the tube's `retain_s` is 0."""

    result: str | UnsetType = UNSET
    result_base64: Base64 | UnsetType = UNSET


class Failure(Held):
    """A failed attempt. The start of `error` and the end of `traceback` are stored with the job."""

    error: str = ""
    traceback: str = ""

    def __post_init__(self) -> None:
        self.error = self.error[:MAX_ERROR_LENGTH]
        self.traceback = self.traceback[-MAX_TRACEBACK_LENGTH:]


class Bury(Failure):
    """A request to bury a job. It is recorded as a failed attempt only if it has an `error`."""

    priority: s.Priority | None = None


class Retry(Failure):
    """A failed attempt. Without `delay_s`, the tube's backoff or the default backoff applies.
    The tube's backoff overrides a `delay_s` of 0, and with `unless_backoff` any `delay_s`. With
    `until`, the failure does not count, and the job is suspended for `delay_s`. With `lacks_room`,
    the job is postponed without a failure."""

    delay_s: s.Delay | None = None
    unless_backoff: bool = False
    lacks_room: bool = False
    until: Wakeup | None = None


class Progress(Held):
    """The progress of an attempt. `text` is truncated if it is too long."""

    fraction: Annotated[float, Meta(ge=0, le=1)]
    text: str = ""


class JobIds(s.Input):
    ids: Annotated[list[s.JobId], Meta(min_length=1, max_length=MAX_JOBS_PER_OPERATION)]


class FinishedJob(Completion, kw_only=True):
    """A reserved job with its token, and optionally its result."""

    id: s.JobId
    token: s.Token


class FinishedJobs(s.Input):
    jobs: Annotated[list[FinishedJob], Meta(min_length=1, max_length=MAX_JOBS_PER_OPERATION)]


class ChangedJobs(Struct):
    """The number of changed jobs, and the ids of the others."""

    done: int
    unchanged: list[s.JobId]


class Reserve(s.Input):
    """The tubes to reserve jobs from, the maximum number of jobs, and how long to wait for the
    first. The job with the highest priority in any of the tubes comes first. Within a priority,
    that is the oldest job, unless `takes_turns` makes the tubes take turns. `worker` is a name for
    the worker, which is shown with its jobs and their failed attempts."""

    tubes: Annotated[list[TubeName], Meta(min_length=1, max_length=MAX_TUBES_PER_REQUEST)] = field(
        default_factory=lambda: ["default"]
    )
    count: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000,
            description=(
                "Maximum number of jobs. Fewer are returned if no others are ready, or "
                "if they exceed 4 MiB in total."
            ),
        ),
    ] = 1
    timeout_s: s.LongPollTimeout = 0
    takes_turns: bool = False
    worker: Annotated[str, Meta(max_length=UNTRUSTED_TEXT_CHARACTERS)] = ""


class Reservation(Struct):
    """A job that is reserved until `deadline`. Pass its token to delete, release, bury or touch
    it. The attempt fails after `time_limit_s`, even if the job is touched. `parent` is null unless
    the job is a child, and `children` is null unless it is a parent. `attempt` starts at 1, and
    only failed attempts increase it. With `is_last_attempt`, the job is dead if this attempt fails.
    `checkpoints` is the number of the job's checkpoints, or null if it must not begin any steps.
    With `must_pause`, it must not start another step or child. In both cases, fail it with
    `lacks_room`. `needs_cleanup`: the job was cancelled after its steps had begun."""

    id: s.JobId
    tube: str
    priority: int
    ttr_s: float
    token: s.Token
    deadline: str
    headers: dict[str, str]
    time_limit_s: float | None
    group: str
    parent: s.JobId | None
    children: s.Children | None
    attempt: int
    created_at: str
    is_last_attempt: bool
    checkpoints: int | None
    must_pause: bool
    needs_cleanup: bool
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class Reservations(Struct):
    """The reserved jobs. The list is empty after a timeout."""

    jobs: list[Reservation]


class Touched(Struct):
    """The state of a reservation. `cancelled`: the worker should stop and release the job."""

    deadline: str
    cancelled: bool


class History(Struct):
    """A job's most recent events (up to 1,000), as recorded by this node. Events before the log
    entry `known_from` are unknown."""

    job: s.JobId
    known_from: int
    events: list[s.JobEvent]
    now: s.JobView | None


def _reservation_view(machine: StateMachine, job: Job, reserved: r.Job | r.Reserved) -> Reservation:
    attempt = reserved if isinstance(reserved, r.Job) else waits.describe_job(machine, job)
    return Reservation(
        job.id,
        job.tube.name,
        job.pri,
        job.ttr_ms / 1000,
        job.token,
        s.format_time(job.deadline_ms),
        dict(machine.tracking.find_details(job.id).headers),
        find_time_limit_ms(machine, job) / 1000 or None,
        machine.workflows.find_group_name(job.id),
        machine.workflows.parent_ids.get(job.id),
        s.children_view(machine, job.id),
        machine.attempts(job) + 1,
        s.format_time(job.created_ms),
        bool(attempt.is_last_attempt),
        attempt.checkpoints,
        attempt.must_pause,
        attempt.needs_cleanup,
        **s.body_fields(reserved.body),
    )


def encode_result(completion: Completion, max_bytes: int) -> bytes:
    """Return the result in a delete request. Raises BadRequest."""
    if completion.result is not UNSET and completion.result_base64 is not UNSET:
        raise BadRequest("body: specify either `result` or `result_base64`")
    result = (completion.result or "").encode() or completion.result_base64 or b""
    if len(result) > max_bytes:
        raise BadRequest(f"result: must be at most {max_bytes:,} bytes", "too-large")
    return result


def _count_changes(ids: list[int], reply: object) -> ChangedJobs:
    missed = reply.jobs if isinstance(reply, r.UnchangedJobs) else ids
    return ChangedJobs(len(ids) - len(missed), missed)


class JobApi(QueueApi):
    @route("POST", "/v1/reserve", reply_type=Reservations, links=_RESERVE_LINKS)
    async def _reserve(self, request: RoutedRequest, body: Reserve) -> None:
        """Reserve jobs, optionally waiting until one is available."""
        with self._exchange(request, body.timeout_s + HTTP_REPLY_TIMEOUT_S) as exchange:
            exchange.cancel_on_logout()
            found = await self._reserve_batch(request, exchange, body)
            if found and self._node.gateway.is_stopping:  # the jobs are about to be released
                raise Rejected("not-committed", "The node is stopping.", RETRY_SOON)
            exchange.cancel_deadline()
            exchange.session.is_leaving = True
            sent = wait_for(request.call.when_sent)
            request.call.reply_json(200, Reservations(found))
            del found  # only the encoded reply stays in memory for a slow client
            if await sent:
                exchange.session.leave()  # keep the reservations after the session ends

    async def _reserve_batch(
        self, request: RoutedRequest, exchange: Exchange, options: Reserve
    ) -> list[Reservation]:
        """Reserve as many of the requested jobs as fit in the reply. Raises Rejected."""
        found: list[Reservation] = []
        size, timeout_ms, has_more = 0, s.ms(options.timeout_s), True
        try:
            while has_more and len(found) < options.count and size < MAX_REPLY_BYTES:
                if size > WRITE_BUFFER_BYTES and not request.call.try_hold(size):
                    break
                # When waiting, reserve one job. Otherwise reserve as many as are expected to fit.
                # The size of the reply is limited, because it may be buffered for a slow client.
                fitting = max(1, (MAX_REPLY_BYTES - size) // self._node.expected_job_size)
                wanted = min(options.count - len(found), fitting, MAX_JOBS_PER_RESERVE)
                count = 1 if timeout_ms else wanted
                operation = operations.Reserve(
                    options.tubes, count, timeout_ms, options.takes_turns, options.worker
                )
                batch = await exchange.reserve(operation)
                for reserved in batch:
                    job = self._node.machine.jobs.get(reserved.id)
                    if job is not None and job.token == reserved.token:
                        view = _reservation_view(self._node.machine, job, reserved)
                        found.append(view)
                        size += len(reserved.body) + sum(map(len, chain(*view.headers.items())))
                is_cut_short = sum(len(reserved.body) for reserved in batch) >= MAX_DELIVERED_BYTES
                timeout_ms, has_more = 0, is_cut_short or len(batch) == operation.count
        finally:
            if size > WRITE_BUFFER_BYTES:
                request.call.end_hold()
        return found

    @route("GET", "/v1/jobs/{id}", problems=("no-such-job",))
    async def _show_job(self, request: RoutedRequest, id: int, options: _JobQuery) -> s.JobView:
        """Show a job."""
        return await self._peek_job(
            request, lambda machine, now_ms: id if options.history else machine.jobs.get(id)
        )

    @route("GET", "/v1/tubes/{tube}/unique", RequiredPermission.READ, problems=("no-such-job",))
    async def _show_unique_job(
        self, request: RoutedRequest, tube: str, options: _UniqueQuery
    ) -> s.JobView:
        """Show the job that has a unique key."""

        def find(machine: StateMachine, now_ms: int) -> Job | int:
            job = read_unique_job(machine, tube, options.key, now_ms)
            if job is None and options.history:
                return find_former_holder(machine, tube, options.key, now_ms)
            if job is None:
                raise Rejected("no-such-job", "No job in the tube has this unique key.")
            return job

        return await self._peek_job(request, find)

    @route(
        "DELETE", "/v1/jobs/{id}", body_is_optional=True, problems=(*_PERFORM_PROBLEMS, "reserved")
    )
    async def _delete(
        self, request: RoutedRequest, id: int, options: _WithToken, body: Completion
    ) -> None:
        """Delete a job. This requires its token if the job is reserved."""
        token = options.token or 0  # UNSET is false
        result = encode_result(body, self._node.max_result_size)
        operation = operations.Delete([(id, token)], result)
        if has_missed(await self._perform(request, operation)):
            job = self._node.machine.jobs.get(id)
            is_reserved = job is not None and job.state == JobState.RESERVED
            rights = [Right.WORK] if token or is_reserved else []
            rights += [Right.MANAGE] if not token else []
            raise self._explain(request, id, "stale-token" if token else "reserved", *rights)

    @route("POST", "/v1/jobs/{id}/release", problems=_RESERVATION_PROBLEMS)
    async def _release(self, request: RoutedRequest, id: int, body: Release) -> None:
        """Release a job, making it ready immediately or after a delay."""
        operation = operations.Release(
            [(id, body.token)],
            s.ms(body.delay_s),
            body.priority,
            until=body.until.convert() if body.until else None,
            is_unfinished=body.is_unfinished,
        )
        await self._change_job(request, operation)

    @route("POST", "/v1/jobs/{id}/fail", **_REPORT)
    async def _fail(self, request: RoutedRequest, id: int, body: Retry) -> None:
        """Record a failed attempt. The job is retried unless it has no attempts left."""
        operation = operations.Fail(
            [(id, body.token)],
            delay_ms=s.ms(body.delay_s or 0),
            error=body.error,
            unless_backoff=body.unless_backoff or body.delay_s == 0,
            default_backoff=body.delay_s is None,
            traceback=body.traceback,
            lacks_room=body.lacks_room,
            until=body.until.convert() if body.until else None,
        )
        await self._change_job(request, operation)

    @route("POST", "/v1/jobs/{id}/dead-letter", **_REPORT)
    async def _dead_letter(self, request: RoutedRequest, id: int, body: Failure) -> None:
        """Move a job to the dead letter tube now, or bury it if the policy does not name one."""
        operation = operations.DeadLetter([(id, body.token)], body.error, body.traceback)
        await self._change_job(request, operation)

    @route("POST", "/v1/jobs/{id}/bury", **_REPORT)
    async def _bury(self, request: RoutedRequest, id: int, body: Bury) -> None:
        """Bury a job until it is kicked."""
        operation = operations.Bury([(id, body.token)], body.priority, body.error, body.traceback)
        await self._change_job(request, operation)

    @route("POST", "/v1/jobs/{id}/touch", problems=_RESERVATION_PROBLEMS)
    async def _touch(self, request: RoutedRequest, id: int, body: Held) -> Touched:
        """Touch a job to restart its time to run."""
        return await self._update_reservation(request, operations.Touch([(id, body.token)]))

    @route("POST", "/v1/jobs/{id}/progress", **_REPORT)
    async def _report_progress(self, request: RoutedRequest, id: int, body: Progress) -> Touched:
        """Report the progress of a reserved job. This does not restart its time to run."""
        text = body.text[:MAX_PROGRESS_LENGTH]
        operation = operations.ReportProgress([(id, body.token)], body.fraction, text)
        return await self._update_reservation(request, operation)

    async def _update_reservation(
        self, request: RoutedRequest, operation: operations.Touch | operations.ReportProgress
    ) -> Touched:
        """Run an operation after which its job is still reserved. Raises Rejected."""
        id, token = operation.jobs[0]
        is_missed = has_missed(await self._perform(request, operation))
        job = self._node.machine.jobs.get(id)
        if job is None:  # it can also have been deleted after the operation
            raise Rejected("no-such-job")
        if is_missed:
            # A touch does not report refusals. A valid token is refused if it is another user's.
            is_refused = job.state is JobState.RESERVED and job.token == token
            if is_refused and request.permissions.can_read(job.tube.name):
                raise Rejected("not-authorized")
            raise self._explain(request, id, "stale-token", Right.WORK)
        is_cancelled = job.id in self._node.machine.tracking.cancelled
        return Touched(s.format_time(job.deadline_ms), is_cancelled)

    @route(
        "POST", "/v1/jobs/{id}/kick", problems=("no-such-job", "not-kickable", "outcome-unknown")
    )
    async def _kick_job(self, request: RoutedRequest, id: int) -> None:
        """Kick a buried or delayed job."""
        operation = operations.KickJobs([id])
        await self._change_job(request, operation, "not-kickable", Right.MANAGE)

    @route("POST", "/v1/jobs/{id}/cancel", problems=("no-such-job", *OPERATION_PROBLEMS))
    async def _cancel(self, request: RoutedRequest, id: int) -> None:
        """Cancel a job. A reserved job is marked, and removed when its reservation ends."""
        operation = operations.CancelJobs([id])
        await self._change_job(request, operation, "no-such-job", Right.MANAGE)

    @route("POST", "/v1/jobs/cancel", problems=OPERATION_PROBLEMS)
    async def _cancel_many(self, request: RoutedRequest, body: JobIds) -> ChangedJobs:
        """Cancel several jobs."""
        ids = list(dict.fromkeys(body.ids))
        return _count_changes(ids, await self._perform(request, operations.CancelJobs(ids)))

    @route("POST", "/v1/jobs/delete", problems=OPERATION_PROBLEMS)
    async def _delete_many(self, request: RoutedRequest, body: JobIds) -> ChangedJobs:
        """Delete several jobs. Reserved jobs are not changed."""
        ids = list(dict.fromkeys(body.ids))
        operation = operations.Delete([(id, 0) for id in ids])
        return _count_changes(ids, await self._perform(request, operation))

    @route("POST", "/v1/jobs/finish", problems=OPERATION_PROBLEMS)
    async def _finish_many(self, request: RoutedRequest, body: FinishedJobs) -> ChangedJobs:
        """Delete several reserved jobs. A job is unchanged if its reservation has ended."""
        # If a job occurs twice, only its newer reservation can still exist.
        given = sorted(body.jobs, key=lambda job: job.token)
        jobs = {job.id: job for job in given}.values()
        by_result: dict[bytes, list[operations.JobAndToken]] = {}
        for job in jobs:
            result = encode_result(job, self._node.max_result_size)
            by_result.setdefault(result, []).append((job.id, job.token))
        with Exchange(self._node, self._clock, request.call, pool=self._pool) as exchange:
            deletes = [operations.Delete(held, result) for result, held in by_result.items()]
            replies = await exchange.perform_all(deletes)
        unchanged: set[int] = set()
        for delete, reply in zip(deletes, replies, strict=True):
            ids = [id for id, _ in delete.jobs]
            unchanged.update(reply.jobs if isinstance(reply, r.UnchangedJobs) else ids)
        return ChangedJobs(len(jobs) - len(unchanged), sorted(unchanged))

    @route("GET", "/v1/jobs/{id}/history", problems=("no-such-job",))
    async def _history(self, request: RoutedRequest, id: int) -> History:
        """Show the events of a job."""
        recent = self._node.job_events

        def query(machine: StateMachine, now_ms: int) -> History:
            job: Job | None = machine.jobs.get(id)
            if job is not None and not request.permissions.can_read(job.tube.name):
                job = None
            readable = request.permissions.readable
            newest = [
                event
                for event in islice(recent.find_job_events(id), _MAX_JOB_EVENTS + 1)
                if event.tube in readable
            ]
            known_from = (
                newest.pop().entry + 1
                if len(newest) > _MAX_JOB_EVENTS
                else recent.first_complete_entry
            )
            if not newest and job is None:
                raise Rejected(
                    "no-such-job",
                    f"This node has no events for the job since log entry {known_from}.",
                )
            find_name = recent.observer.find_name
            events = [s.job_event(event, find_name(event.session)) for event in reversed(newest)]
            now = s.job_view(machine, job, now_ms, readable) if job is not None else None
            return History(id, known_from, events, now)

        # Skipping another job's event costs a quarter of a work unit.
        return await self._read(
            request, query, lambda machine: _MAX_JOB_EVENTS + (recent.end - recent.begin) // 4
        )
