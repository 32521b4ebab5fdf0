"""Tubes (`/v1/tubes`) and statistics for all tubes (`/v1/stats`)."""

from itertools import islice
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from raftd.common.clock import Clock
from raftd.common.limits import ENDLESS_PAUSE_MS, MAX_JOBS_PER_OPERATION, MAX_KICKED_JOBS
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.auth.read_permissions import estimate_scan_units
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.native.reads import find_first
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.node.node import Node
from raftd.server.web.http.exchange import Exchange
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import Links, RequiredPermission, RoutedRequest, refuse, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi, find_tube, get_queue
from raftd.server.web.v1.tube_listing import TubePage, TubeTable, parse_cursor

_TUBE_LINKS: Links = {
    name: {"parameters": {"tube": "$request.path.tube"}}
    for name in ("show_tube", "undeclare", "pause", "resume", "peek", "kick")
}


class _PeekQuery(s.Input):
    state: Literal["ready", "delayed", "buried"] = "ready"


class Pause(s.Input):
    """A pause. Without `seconds`, it lasts until the tube is resumed."""

    seconds: (
        Annotated[float, Meta(ge=0, le=s.MAX_U32, description="0 resumes the tube.")] | UnsetType
    ) = UNSET


class Kick(s.Input):
    """A request to kick up to `count` jobs.

    `state` restricts it to buried or delayed jobs. With `state`, at most 400 jobs are kicked per
    request.
    """

    count: Annotated[int, Meta(ge=1, le=MAX_KICKED_JOBS)] = 1
    state: Literal["buried", "delayed"] | None = None


class Kicked(Struct):
    kicked: int


class TubeList(Struct):
    """A page of tubes. `more`: more results exist; pass `after` to get the next page."""

    tubes: list[s.TubeView]
    more: bool
    after: str


class QueueStats(Struct):
    """Statistics for this node and its copy of the queue. `ready` excludes `blocked`."""

    urgent: int
    ready: int
    reserved: int
    delayed: int
    buried: int
    total_jobs: int
    job_timeouts: int
    tubes: int
    max_job_size: int
    keys: int
    node: int
    role: str
    term: int
    leader: int
    commit_index: int
    applied_index: int
    uptime_s: int
    version: str
    is_draining: bool
    blocked: int


class TubeApi(QueueApi):
    def __init__(self, node: Node, clock: Clock, context: ServerContext, table: TubeTable) -> None:
        super().__init__(node, clock, context)
        self._table = table

    @route("GET", "/v1/tubes", problems=("bad-place",))
    async def _list_tubes(self, request: RoutedRequest, page: TubePage) -> TubeList:
        """List tubes, sorted by name or by a value such as the number of jobs."""
        parse_cursor(page)
        if page.sort != "name":
            await wait_for(self._table.refresh, self._node.machine, page.sort)

        def query(machine: StateMachine, now_ms: int) -> TubeList:
            rows = self._table.page(
                machine, page, request.permissions.observable if machine.access.is_enabled else None
            )
            views = [self._table.view(machine, tube, now_ms) for tube in rows.tubes]
            return TubeList(views, rows.more, rows.after)

        return await self._read(
            request,
            query,
            lambda machine: estimate_scan_units(machine, len(machine.tubes)) + page.limit,
        )

    @route(
        "PUT", "/v1/tubes/{tube}", problems=("no-such-tube", "outcome-unknown"), links=_TUBE_LINKS
    )
    async def _declare(self, request: RoutedRequest, tube: str) -> s.TubeView:
        """Declare a tube, so that it persists even when empty."""
        await self._perform(request, operations.Declare(tube))
        return self._view(self._node.machine, tube)

    def _view(self, machine: StateMachine, name: str, now_ms: int = 0) -> s.TubeView:
        """Serialize the tube. Raises Rejected if it does not exist."""
        return self._table.view(machine, find_tube(machine, name), now_ms or machine.now_ms)

    @route("GET", "/v1/tubes/{tube}", RequiredPermission.OBSERVE, problems=("no-such-tube",))
    async def _show_tube(self, request: RoutedRequest, tube: str) -> s.TubeView:
        """Show a tube."""
        return await self._read(request, lambda machine, now_ms: self._view(machine, tube, now_ms))

    @route(
        "DELETE",
        "/v1/tubes/{tube}",
        problems=("no-such-tube", "not-declared", "tube-not-empty", "outcome-unknown"),
    )
    async def _undeclare(self, request: RoutedRequest, tube: str) -> None:
        """Delete an empty declared tube."""
        reply = await self._perform(request, operations.Undeclare(tube))
        if isinstance(reply, r.NotEmpty):
            raise Rejected("tube-not-empty", f"The tube has {reply.count} jobs. Delete them first.")
        if not isinstance(reply, r.Deleted):
            is_known = tube in self._node.machine.tubes
            raise Rejected("not-declared" if is_known else "no-such-tube")

    @route(
        "POST",
        "/v1/tubes/{tube}/pause",
        body_is_optional=True,
        problems=("no-such-tube", "outcome-unknown"),
    )
    async def _pause(self, request: RoutedRequest, tube: str, body: Pause) -> s.TubeView:
        """Pause a tube, so that its jobs cannot be reserved."""
        pause_ms = ENDLESS_PAUSE_MS if body.seconds is UNSET else s.ms(body.seconds)
        return await self._set_pause(request, tube, pause_ms)

    @route("POST", "/v1/tubes/{tube}/resume", problems=("outcome-unknown",))
    async def _resume(self, request: RoutedRequest, tube: str) -> s.TubeView:
        """End the pause of a tube, if it has one."""
        return await self._set_pause(request, tube, 0)

    async def _set_pause(self, request: RoutedRequest, name: str, pause_ms: int) -> s.TubeView:
        reply = await self._perform(request, operations.Pause(name, pause_ms))
        if pause_ms and not isinstance(reply, r.Paused):
            raise Rejected("no-such-tube")
        machine = self._node.machine
        # An unused tube is removed when its pause ends.
        return self._table.view(machine, machine.tubes.get(name) or Tube(name), machine.now_ms)

    @route(
        "POST",
        "/v1/tubes/{tube}/kick",
        body_is_optional=True,
        problems=("no-such-tube", *OPERATION_PROBLEMS),
    )
    async def _kick(self, request: RoutedRequest, tube: str, body: Kick) -> Kicked:
        """Kick the jobs in `state`: by default the buried jobs, or else the delayed jobs."""
        state, limit = body.state, min(body.count, MAX_JOBS_PER_OPERATION)

        def find(machine: StateMachine, now_ms: int, node: int, session: int) -> object:
            if not request.permissions.allows(Right.MANAGE, tube):
                raise refuse(request.permissions, (Right.MANAGE, tube))
            found = find_tube(machine, tube)
            return [id for _, id in islice(get_queue(found, state), limit)] if state else []

        with Exchange(self._node, self._clock, request.call) as exchange:
            ids = await exchange.read(find)
            if state:
                missed = await exchange.perform(operations.KickJobs(ids))
                return Kicked(len(ids) - len(missed.jobs))
            reply = await exchange.perform(operations.Kick(tube, body.count))
        return Kicked(reply.count or 0)

    @route(
        "GET",
        "/v1/tubes/{tube}/next",
        RequiredPermission.READ,
        problems=("no-such-tube", "no-such-job"),
    )
    async def _peek(self, request: RoutedRequest, tube: str, options: _PeekQuery) -> s.JobView:
        """Show the next job in a given state, without reserving it."""

        def find(machine: StateMachine, now_ms: int) -> Job:
            job = find_first(machine, find_tube(machine, tube), options.state, now_ms)
            if job is None:
                raise Rejected("no-such-job", f"The tube {tube!r} has no {options.state} job.")
            return job

        return await self._peek_job(request, find)

    @route("GET", "/v1/stats", RequiredPermission.OVERVIEW)
    async def _stats(self, request: RoutedRequest) -> QueueStats:
        """Show queue and node statistics."""
        node, machine, context = self._node, self._node.machine, self._context
        counts = machine.counts
        return QueueStats(
            *(counts.urgent, counts.ready, counts.reserved, counts.delayed, counts.buried),
            *(machine.total_jobs, machine.job_timeouts, len(machine.tubes), node.max_job_size),
            *(len(machine.keys.used), node.config.node, node.role, node.raft.term),
            *(node.raft.leader, node.raft.log.commit_index, machine.applied_index),
            *(context.uptime_s, context.version, context.draining),
            counts.blocked,
        )
