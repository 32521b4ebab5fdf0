"""The `/v1` endpoints for tubes and jobs.

Each call has its own session. Reserved jobs belong to this session until the reply has been sent,
and are released if the client disconnects first. After that, the client only needs their tokens and
can use other connections.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from itertools import islice
from time import time
from typing import Annotated, Any, Literal

import msgspec

from raftd.jobs import commands as c
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Job, State, Tube
from raftd.jobs.queue import DEFAULT_TUBE
from raftd.jobs.rights import Right
from raftd.limits import (
    HTTP_REPLY_TIMEOUT_S,
    MAX_COUNTED_JOBS,
    MAX_HTTP_BODY_BYTES,
    MAX_KEY_LENGTH,
    MAX_REPLY_BYTES,
)
from raftd.node.loop import Node
from raftd.server.access import count_checked
from raftd.server.stats import Counters
from raftd.server.waiting import wait_for
from raftd.web import shapes as s
from raftd.web.base import QueueApi
from raftd.web.exchange import Exchange
from raftd.web.problems import Rejected
from raftd.web.routes import RAW, BadRequest, Needs, RoutedCall, convert, route
from raftd.web.tables import TubePage, TubeTable, check_cursor

#: The maximum number of events in the history of a job.
MAX_HISTORY_EVENTS = 1_000

Key = Annotated[
    str, msgspec.Meta(min_length=1, max_length=MAX_KEY_LENGTH, pattern=r"^[!-~]+$(?!\n)")
]
_RESERVATION_PROBLEMS = ("no-such-job", "stale-token", "outcome-unknown")
_PUT_PROBLEMS = (
    "bad-job",
    "older-node",
    "job-too-large",
    "tube-full",
    "key-reused",
    "draining",
    "outcome-unknown",
)
_FINGERPRINT_BYTES = 16
_FIRST_JOB_ID = {"id": "$response.body#/ids/0"}
_PUT_LINKS: dict[str, dict[str, Any]] = {
    **{
        name: {"parameters": _FIRST_JOB_ID}
        for name in ("show_job", "delete", "kick_job", "history")
    },
    "reserve": {"requestBody": {"tubes": ["$request.path.tube"]}},
}
_TUBE_LINKS: dict[str, dict[str, Any]] = {
    name: {"parameters": {"tube": "$request.path.tube"}}
    for name in ("show_tube", "undeclare", "pause", "peek", "kick")
}
_RESERVED_ID = {"id": "$response.body#/jobs/0/id"}
_TOKEN = "$response.body#/jobs/0/token"
_RESERVE_LINKS: dict[str, dict[str, Any]] = {
    "delete": {"parameters": {**_RESERVED_ID, "token": _TOKEN}},
    **{
        name: {"parameters": _RESERVED_ID, "requestBody": {"token": _TOKEN}}
        for name in ("release", "bury", "touch")
    },
}


class _RawJob(msgspec.Struct, kw_only=True):
    """The headers of a job with a raw body."""

    priority: s.Priority | msgspec.UnsetType = msgspec.field(
        default=msgspec.UNSET, name="Raftd-Priority"
    )
    delay_s: s.Delay = msgspec.field(default=0, name="Raftd-Delay")
    ttr_s: s.TimeToRun | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="Raftd-TTR")


_RAW_HEADERS = [item.encode_name for item in msgspec.structs.fields(_RawJob)]


class _WithToken(msgspec.Struct, forbid_unknown_fields=True):
    token: s.Token | msgspec.UnsetType = msgspec.UNSET


class _Which(msgspec.Struct, forbid_unknown_fields=True):
    state: Literal["ready", "delayed", "buried"] = "ready"


class _JobPage(msgspec.Struct, forbid_unknown_fields=True):
    state: Literal["ready", "reserved", "delayed", "buried"] = "ready"
    after: Annotated[str, msgspec.Meta(pattern=r"^([0-9]{1,20}\.[0-9]{1,20})?$(?!\n)")] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=1_000)] = 100

    @property
    def position(self) -> tuple[int, int]:
        """The last item of the previous page: a position in a queue, or a job id."""
        first, _, id = self.after.partition(".")
        return int(first or 0), int(id or 0)


def _find_tube(machine: StateMachine, name: str) -> Tube:
    """Return the tube. Raises Rejected."""
    tube = machine.tubes.get(name)
    if tube is None:
        raise Rejected("no-such-tube")
    return tube


def _queue(tube: Tube, state: str) -> Any:
    return {"ready": tube.ready, "delayed": tube.delayed, "buried": tube.buried}[state]


def _page_of(machine: StateMachine, tube: Tube, page: _JobPage) -> tuple[list[int], str]:
    """Return the ids of the jobs on the page, and the cursor for the next page, or "" if this is
    the last page.

    Jobs are in the order in which they will leave their state. Reserved jobs are sorted by id. They
    are not in a queue, so each call scans part of the job table, and a page can be empty
    even if more pages follow.
    """
    limit, (first, id) = page.limit, page.position
    if page.state == "reserved":
        ids = machine.jobs.ids_after(id, MAX_COUNTED_JOBS)
        jobs = [machine.jobs[id] for id in ids]
        found = [job.id for job in jobs if job.tube is tube and job.state is State.RESERVED]
        if len(found) > limit:
            return found[:limit], f"0.{found[limit - 1]}"
        has_all = id == 0 and len(found) == tube.reserved
        return found, f"0.{ids[-1]}" if len(ids) == MAX_COUNTED_JOBS and not has_all else ""
    items = list(islice(_queue(tube, page.state).from_item((first, id + 1)), limit + 1))
    after = "{}.{}".format(*items[limit - 1]) if len(items) > limit else ""
    return [id for _, id in items[:limit]], after


class Api(QueueApi):
    """Tubes and jobs."""

    def __init__(self, node: Node, clock: Any, counters: Counters, table: TubeTable) -> None:
        super().__init__(node, clock, counters)
        self._table = table

    # -- tubes --------------------------------------------------------------------------------

    @route("GET", "/v1/tubes", query=TubePage, problems=("bad-place",))
    async def _list_tubes(self, request: RoutedCall) -> s.TubeList:
        """List tubes, sorted by name or by a value such as the number of jobs."""
        page: TubePage = request.query
        check_cursor(page)
        if page.sort != "name":
            await wait_for(self._table.refresh, self._node.machine, page.sort)

        def query(machine: StateMachine, now_ms: int) -> s.TubeList:
            rows = self._table.page(
                machine, page, request.permissions.readable if machine.access.is_enabled else None
            )
            views = [self._table.view(machine, tube, now_ms) for tube in rows.tubes]
            return s.TubeList(views, rows.more, rows.after)

        return await self._read(
            request,
            query,
            lambda machine: count_checked(machine, len(machine.tubes)) + page.limit,
        )

    @route(
        "PUT", "/v1/tubes/{tube}", problems=("no-such-tube", "outcome-unknown"), links=_TUBE_LINKS
    )
    async def _declare(self, request: RoutedCall) -> s.TubeView:
        """Declare a tube, so that it persists even when empty."""
        await self._command(request, c.Declare, request.parts["tube"])
        return self._view(self._node.machine, request.parts["tube"])

    def _view(self, machine: StateMachine, name: str, now_ms: int = 0) -> s.TubeView:
        """Serialize the tube. Raises Rejected if it does not exist."""
        return self._table.view(machine, _find_tube(machine, name), now_ms or machine.now_ms)

    @route("GET", "/v1/tubes/{tube}", Needs.READ, problems=("no-such-tube",))
    async def _show_tube(self, request: RoutedCall) -> s.TubeView:
        """Show a tube."""
        return await self._read(
            request, lambda machine, now_ms: self._view(machine, request.parts["tube"], now_ms)
        )

    @route(
        "DELETE",
        "/v1/tubes/{tube}",
        problems=("no-such-tube", "not-declared", "tube-not-empty", "outcome-unknown"),
    )
    async def _undeclare(self, request: RoutedCall) -> None:
        """Delete an empty declared tube."""
        reply = await self._command(request, c.Undeclare, request.parts["tube"])
        if isinstance(reply, r.NotEmpty):
            raise Rejected("tube-not-empty", f"The tube has {reply.count} jobs. Delete them first.")
        if not isinstance(reply, r.Deleted):
            is_known = request.parts["tube"] in self._node.machine.tubes
            raise Rejected("not-declared" if is_known else "no-such-tube")

    @route(
        "POST", "/v1/tubes/{tube}/pause", body=s.Pause, problems=("no-such-tube", "outcome-unknown")
    )
    async def _pause(self, request: RoutedCall) -> s.TubeView:
        """Pause a tube: its jobs cannot be reserved."""
        name = request.parts["tube"]
        reply = await self._command(request, c.PauseTube, name, s.ms(request.body.seconds))
        if not isinstance(reply, r.Paused):
            raise Rejected("no-such-tube")
        return self._view(self._node.machine, name)

    @route(
        "POST",
        "/v1/tubes/{tube}/kick",
        body=s.Kick,
        body_is_optional=True,
        problems=("no-such-tube", "outcome-unknown"),
    )
    async def _kick(self, request: RoutedCall) -> s.Kicked:
        """Kick buried jobs, or delayed jobs if none are buried."""
        name = request.parts["tube"]

        def find(machine: StateMachine, now_ms: int, node: int, session: int) -> object:
            if not request.permissions.allows(Right.MANAGE, name):
                return r.NotAuthorized()
            return name in machine.tubes

        with Exchange(self._node, self._clock, request.call) as exchange:
            if not await exchange.read(find):
                raise Rejected("no-such-tube")
            number = exchange.number
            reply = await exchange.submit(c.Use(number, name), c.Kick(number, request.body.count))
        return s.Kicked(reply.count or 0)

    @route(
        "GET",
        "/v1/tubes/{tube}/next",
        Needs.READ,
        query=_Which,
        problems=("no-such-tube", "no-such-job"),
    )
    async def _peek(self, request: RoutedCall) -> s.JobView:
        """Show the next job in a given state, without reserving it."""
        name, state = request.parts["tube"], request.query.state

        def query(machine: StateMachine, now_ms: int) -> s.JobView:
            first = _queue(_find_tube(machine, name), state).min()
            if first is None:
                raise Rejected("no-such-job", f"The tube {name!r} has no {state} job.")
            return s.job_view(machine, machine.jobs[first[1]], now_ms, request.permissions.readable)

        return await self._read(request, query)

    @route("GET", "/v1/tubes/{tube}/jobs", Needs.READ, query=_JobPage, problems=("no-such-tube",))
    async def _list_jobs(self, request: RoutedCall) -> s.JobList:
        """List a tube's jobs in a given state, without bodies."""
        page: _JobPage = request.query

        def query(machine: StateMachine, now_ms: int) -> s.JobList:
            ids, after = _page_of(machine, _find_tube(machine, request.parts["tube"]), page)
            readable = request.permissions.readable
            views = [
                s.job_view(machine, machine.jobs[id], now_ms, readable, with_body=False)
                for id in ids
            ]
            return s.JobList(views, after, bool(after))

        scanned = MAX_COUNTED_JOBS if page.state == "reserved" else page.limit
        return await self._read(request, query, lambda machine: scanned)

    # -- put ----------------------------------------------------------------------------------

    @route(
        "POST",
        "/v1/tubes/{tube}/jobs",
        answer=s.Stored,
        status=201,
        also=(200,),
        body=s.NewJobs,
        raw=_RawJob,
        key=Key,
        problems=_PUT_PROBLEMS,
        links=_PUT_LINKS,
    )
    async def _put(self, request: RoutedCall) -> s.Stored | None:
        """Put one or more jobs atomically."""
        key, jobs, unique = self._parse_put(request)
        tube = request.parts["tube"]
        fingerprint = _fingerprint(tube, jobs, request.body) if key else b""
        if self._counters.draining:
            reply = await self._find_repeated(request, key, fingerprint)
        elif unique is not None:
            reply = await self._command(
                request, c.PutUnique, tube, jobs[0], unique, key, fingerprint
            )
        elif key or len(jobs) > 1:
            reply = await self._command(request, c.PutMany, tube, jobs, key, fingerprint)
        else:  # the cheapest command to apply
            reply = await self._command(request, c.Put, *msgspec.structs.astuple(jobs[0]), tube)
        match reply:
            case r.Inserted():
                return s.Stored([reply.id])
            case r.InsertedMany():
                ids = list(range(reply.first, reply.first + reply.count))
                if not reply.is_repeat:
                    return s.Stored(ids)
                if unique is not None:  # return the existing job's id
                    request.call.reply_json(200, s.Stored(ids, exists=True))
                else:
                    request.call.reply_json(201, s.Stored(ids), {"Idempotency-Replayed": "true"})
                return None
            case r.KeyReused():
                raise Rejected("key-reused")
            case r.TubeFull():
                raise Rejected("tube-full", headers={"Retry-After": "1"})
            case r.JobTooBig():
                raise Rejected("job-too-large")
        raise Rejected("overloaded")

    async def _find_repeated(self, request: RoutedCall, key: str, fingerprint: bytes) -> object:
        """Return the reply to an earlier request with the same idempotency key.

        While this node is draining, it still replies to repeated requests. Raises Rejected for new
        requests.
        """

        def query(machine: StateMachine, now_ms: int) -> object:
            if not request.permissions.allows(Right.PUT, request.parts["tube"]):
                return r.NotAuthorized()
            return machine.keys.reply(key, fingerprint, now_ms)

        reply = await self._read(request, query) if key else None
        if reply is None:
            raise Rejected("draining")
        return reply

    def _parse_put(
        self, request: RoutedCall
    ) -> tuple[str, list[c.NewJob], operations.Unique | None]:
        """Return the idempotency key, the jobs and the unique key in the request. Raises
        BadRequest."""
        tube: str = request.parts["tube"]
        unique: operations.Unique | None = None
        raw_key = request.call.header("Idempotency-Key")
        key = convert(raw_key, Key, "Idempotency-Key") if raw_key is not None else ""
        if isinstance(request.body, bytes):
            headers = {
                name: value
                for name in _RAW_HEADERS
                if (value := request.call.header(name)) is not None
            }
            raw = convert(headers, _RawJob, f"headers of {RAW}")
            jobs = [self._new_job(tube, raw.priority, s.ms(raw.delay_s), raw.ttr_s, request.body)]
        else:
            given_jobs = request.body if isinstance(request.body, list) else [request.body]
            jobs = [
                self._new_job(tube, job.priority, _delay_ms(job), job.ttr_s, _body(job))
                for job in given_jobs
            ]
            unique = _unique(given_jobs)
        largest = self._node.max_job_size
        for place, job in enumerate(jobs):
            if len(job.body) > largest:
                raise BadRequest(
                    f"Job {place} is {len(job.body)} bytes; the maximum is {largest}.",
                    "job-too-large",
                )
        if sum(len(job.body) for job in jobs) > max(MAX_HTTP_BODY_BYTES, largest):
            raise BadRequest(
                f"The jobs exceed {max(MAX_HTTP_BODY_BYTES, largest)} bytes in total.",
                "too-large",
            )
        return key, jobs, unique

    def _new_job(
        self,
        tube: str,
        priority: int | msgspec.UnsetType,
        delay_ms: int,
        ttr_s: float | msgspec.UnsetType,
        body: bytes,
    ) -> c.NewJob:
        """Return a job with the tube's defaults applied, as known to this node."""
        known_tube = self._node.machine.policies.tubes.get(tube)
        policy = known_tube.policy if known_tube is not None else None
        if isinstance(priority, msgspec.UnsetType):
            priority = (
                policy.default_pri
                if policy is not None and policy.default_pri is not None
                else s.PRIORITY
            )
        default_ttr_ms = policy.default_ttr_ms if policy is not None else 0
        ttr_ms = (
            (default_ttr_ms or s.ms(s.TIME_TO_RUN_S))
            if isinstance(ttr_s, msgspec.UnsetType)
            else s.ms(ttr_s)
        )
        return c.NewJob(priority, delay_ms, ttr_ms, body)

    # -- reserve ------------------------------------------------------------------------------

    @route("POST", "/v1/reserve", answer=s.Reservations, body=s.Reserve, links=_RESERVE_LINKS)
    async def _reserve(self, request: RoutedCall) -> None:
        """Reserve jobs, optionally waiting until one is available."""
        options: s.Reserve = request.body
        within_s = options.timeout_s + HTTP_REPLY_TIMEOUT_S
        with Exchange(
            self._node, self._clock, request.call, within_s, no_effect_on_timeout=True
        ) as exchange:
            exchange.end_with_login()
            number = exchange.number
            commands: list[c.Command] = [c.Watch(number, tube) for tube in options.tubes]
            if DEFAULT_TUBE not in options.tubes:
                commands.append(c.Ignore(number, DEFAULT_TUBE))
            found: list[s.Reservation] = []
            size, timeout_ms, is_more = 0, s.ms(options.timeout_s), True
            while is_more and len(found) < options.count and size < MAX_REPLY_BYTES:
                # Reserve one job with a timeout, or as many maximum-size jobs as fit in a reply.
                # The size of the reply is limited, because it may be buffered for a slow client.
                fitting = max(1, (MAX_REPLY_BYTES - size) // self._node.max_job_size)
                count = 1 if timeout_ms else min(options.count - len(found), fitting)
                commands += [c.Reserve(number, timeout_ms)] * count
                for reply in (await exchange.submit_all(*commands))[-count:]:
                    is_more = is_more and isinstance(reply, r.Reserved)
                    job = self._node.machine.jobs.get(getattr(reply, "id", 0))
                    if job is not None and job.token == reply.token:
                        found.append(s.reservation(job))
                        size += len(job.body)
                commands, timeout_ms = [], 0
            exchange.cancel_deadline()
            sent = wait_for(request.call.when_sent)
            request.call.reply_json(200, s.Reservations(found))
            if await sent:
                exchange.session.leave()  # keep the reservations after the session ends

    # -- one job ------------------------------------------------------------------------------

    @route("GET", "/v1/jobs/{id}", problems=("no-such-job",))
    async def _show_job(self, request: RoutedCall) -> s.JobView:
        """Show a job."""

        def query(machine: StateMachine, now_ms: int) -> s.JobView:
            job = machine.jobs.get(request.parts["id"])
            if job is None or not request.permissions.can_read(job.tube.name):
                raise Rejected("no-such-job")
            return s.job_view(machine, job, now_ms, request.permissions.readable)

        return await self._read(request, query)

    @route("GET", "/v1/jobs/{id}/result", problems=("no-result",))
    async def _result(self, request: RoutedCall) -> s.Result:
        """Show the result of a finished job, if the tube policy retains results."""
        id = request.parts["id"]

        def query(machine: StateMachine, now_ms: int) -> s.Result:
            found = machine.policies.finished.find(id, now_ms)
            if found is None or not request.permissions.can_read(found.tube):
                raise Rejected("no-result")
            return s.Result(
                id, *found[:2], s.format_time(found.finished_ms), **s.body_fields(found.result)
            )

        return await self._read(request, query)

    async def _change_job(
        self,
        request: RoutedCall,
        command: Callable[..., c.Command],
        *args: Any,
        otherwise: str = "stale-token",
        rights: tuple[Right, ...] = (Right.WORK,),
    ) -> None:
        """Run a command for the job in the path. Raises Rejected if the job is not changed."""
        reply = await self._command(request, command, request.parts["id"], *args)
        if isinstance(reply, r.NotFound):
            raise Rejected(request.find_problem(self._node.machine, otherwise, *rights))

    @route(
        "DELETE",
        "/v1/jobs/{id}",
        query=_WithToken,
        problems=("no-such-job", "stale-token", "reserved", "outcome-unknown"),
    )
    async def _delete(self, request: RoutedCall) -> None:
        """Delete a job. This requires its token if the job is reserved."""
        token = request.query.token or 0  # UNSET is false
        reply = await self._command(request, c.Delete, request.parts["id"], token)
        if isinstance(reply, r.NotFound):
            machine = self._node.machine
            job = machine.jobs.get(request.parts["id"])
            is_reserved = job is not None and job.state == State.RESERVED
            rights = [Right.WORK] if token or is_reserved else []
            rights += [Right.MANAGE] if not token else []
            raise Rejected(
                request.find_problem(machine, "stale-token" if token else "reserved", *rights)
            )

    @route("POST", "/v1/jobs/{id}/release", body=s.Release, problems=_RESERVATION_PROBLEMS)
    async def _release(self, request: RoutedCall) -> None:
        """Release a job: it becomes ready immediately or after a delay."""
        options: s.Release = request.body
        await self._change_job(
            request, c.Release, options.priority, s.ms(options.delay_s), options.token
        )

    @route("POST", "/v1/jobs/{id}/bury", body=s.Bury, problems=_RESERVATION_PROBLEMS)
    async def _bury(self, request: RoutedCall) -> None:
        """Bury a job until it is kicked."""
        await self._change_job(request, c.Bury, request.body.priority, request.body.token)

    @route("POST", "/v1/jobs/{id}/touch", body=s.Held, problems=_RESERVATION_PROBLEMS)
    async def _touch(self, request: RoutedCall) -> s.Touched:
        """Touch a job to restart its time to run."""
        await self._change_job(request, c.Touch, request.body.token)
        job = self._node.machine.jobs.get(request.parts["id"])
        if job is None:  # deleted concurrently
            raise Rejected("no-such-job")
        return s.Touched(s.format_time(job.deadline_ms))

    @route(
        "POST", "/v1/jobs/{id}/kick", problems=("no-such-job", "not-kickable", "outcome-unknown")
    )
    async def _kick_job(self, request: RoutedCall) -> None:
        """Kick a buried or delayed job."""
        await self._change_job(request, c.KickJob, otherwise="not-kickable", rights=(Right.MANAGE,))

    @route("GET", "/v1/jobs/{id}/history", problems=("no-such-job",))
    async def _history(self, request: RoutedCall) -> s.History:
        """Show the history of a job."""
        id, recent = request.parts["id"], self._node.job_events

        def query(machine: StateMachine, now_ms: int) -> s.History:
            job: Job | None = machine.jobs.get(id)
            if job is not None and not request.permissions.can_read(job.tube.name):
                job = None
            readable = request.permissions.readable
            newest = [
                event
                for event in islice(recent.find_job_events(id), MAX_HISTORY_EVENTS + 1)
                if event.tube in readable
            ]
            known_from = (
                newest.pop().entry + 1 if len(newest) > MAX_HISTORY_EVENTS else recent.known_from
            )
            if not newest and job is None:
                raise Rejected(
                    "no-such-job",
                    f"This node has no events for the job since log entry {known_from}.",
                )
            events = [s.job_event(event) for event in reversed(newest)]
            now = (
                s.job_view(machine, job, now_ms, readable, with_body=False)
                if job is not None
                else None
            )
            return s.History(id, known_from, events, now)

        # Skipping another job's event costs a quarter of a step.
        return await self._read(
            request, query, lambda machine: MAX_HISTORY_EVENTS + (recent.end - recent.begin) // 4
        )

    # -- statistics ---------------------------------------------------------------------------

    @route("GET", "/v1/stats", Needs.OVERVIEW)
    async def _stats(self, request: RoutedCall) -> s.QueueStats:
        """Show queue and node statistics."""
        node, machine, counters = self._node, self._node.machine, self._counters
        counts = machine.counts
        status = node.status()
        return s.QueueStats(
            *(counts.urgent, counts.ready, counts.reserved, counts.delayed, counts.buried),
            *(machine.total_jobs, machine.job_timeouts, len(machine.tubes), node.max_job_size),
            *(len(machine.keys.used), node.config.node, str(status["role"]), node.raft.term),
            *(node.raft.leader, node.raft.log.commit_index, machine.applied_index),
            *(counters.uptime_s, counters.version, counters.draining),
        )


def _body(job: s.NewJob) -> bytes:
    if isinstance(job.body, str) == isinstance(job.base64, bytes):
        raise BadRequest("body: a job requires either `body` or `base64`")
    body = job.body.encode() if isinstance(job.body, str) else job.base64
    assert isinstance(body, bytes)
    return body


def _fingerprint(tube: str, jobs: list[c.NewJob], body: bytes | s.NewJob | list[s.NewJob]) -> bytes:
    """Return a digest that is the same for each retry of a put."""
    jobs = list(jobs)
    for index, given in enumerate(body if isinstance(body, list) else [body]):
        if isinstance(given, s.NewJob) and not isinstance(given.run_at, msgspec.UnsetType):
            # The delay shrinks between retries.
            jobs[index] = msgspec.structs.replace(jobs[index], delay_ms=given.run_at.timestamp())
    return sha256(msgspec.msgpack.encode((tube, jobs))).digest()[:_FINGERPRINT_BYTES]


def _delay_ms(job: s.NewJob) -> int:
    if isinstance(job.run_at, msgspec.UnsetType):
        return s.ms(job.delay_s)
    if job.delay_s:
        raise BadRequest("A job can have `delay_s` or `run_at`, not both.", "bad-job")
    return s.ms(min(max(0.0, job.run_at.timestamp() - time()), s.MAX_DELAY_S))


def _unique(jobs: list[s.NewJob]) -> operations.Unique | None:
    unique_keys = [job.unique for job in jobs if not isinstance(job.unique, msgspec.UnsetType)]
    if not unique_keys:
        return None
    if len(jobs) > 1:
        raise BadRequest("A job with `unique` must be the only one in its request.", "bad-job")
    return operations.Unique(
        unique_keys[0].key, unique_keys[0].until == "reserved", s.ms(unique_keys[0].for_s or 0)
    )
