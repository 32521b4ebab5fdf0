"""Scheduled jobs (`/v1/schedules`, `docs/applications/schedules.md`)."""

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.client import ScheduleInfo
from raftd.protocol.wire.schedule_document import ScheduleDocument, ScheduleState, to_plan
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.containers.schedule_table import Schedule, without_body
from raftd.server.jobs.handlers.schedules import find_max_schedules, with_defaults
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.work_budget import CRON_UNITS
from raftd.server.listeners.auth.read_permissions import estimate_scan_units
from raftd.server.node.leader.cron import find_time_problem
from raftd.server.web.http.exchange import Exchange
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.routing import RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, Page, QueueApi, Version

_PROBLEMS = ("no-schedule", *OPERATION_PROBLEMS)


class PauseSchedule(s.Input):
    paused: bool = True


class ScheduleView(ScheduleState[str], frozen=True):
    __doc__ = ScheduleState.__doc__


class ScheduleList(Struct):
    """Schedules, sorted by name. `more`: more results exist; pass the last name as `after`."""

    schedules: list[ScheduleView]
    more: bool


def _schedule_view(
    machine: StateMachine, schedule: Schedule, body_omitted: bool = False
) -> ScheduleView:
    info = ScheduleInfo(*astuple(with_defaults(machine, schedule)))
    return ScheduleView.from_schedule(info, s.format_time, body_omitted)


class ScheduleApi(QueueApi):
    @route("GET", "/v1/schedules")
    async def _list_schedules(self, request: RoutedRequest, page: Page) -> ScheduleList:
        """List schedules, sorted by name, without bodies."""

        def query(machine: StateMachine, now_ms: int) -> ScheduleList:
            known, readable = machine.schedules.by_name, request.permissions.readable
            names, more = page.select(
                name for name, schedule in known.items() if schedule.plan.tube in readable
            )
            views = [_schedule_view(machine, without_body(known[name]), True) for name in names]
            return ScheduleList(views, more)

        return await self._read(
            request,
            query,
            lambda machine: estimate_scan_units(machine, len(machine.schedules.by_name)),
        )

    @route("GET", "/v1/schedules/{name}", problems=("no-schedule",))
    async def _show_schedule(self, request: RoutedRequest, name: str) -> ScheduleView:
        """Show a schedule."""

        def query(machine: StateMachine, now_ms: int) -> ScheduleView:
            schedule = machine.schedules.by_name.get(name)
            if schedule is None or not request.permissions.can_read(schedule.plan.tube):
                raise Rejected("no-schedule")
            return _schedule_view(machine, schedule)

        return await self._read(request, query)

    @route(
        "PUT",
        "/v1/schedules/{name}",
        problems=("bad-schedule", "schedule-changed", "job-too-large", *_PROBLEMS),
    )
    async def _set_schedule(
        self, request: RoutedRequest, name: str, version: Version, body: ScheduleDocument
    ) -> ScheduleView:
        """Create or replace a schedule. Setting an unchanged schedule has no effect."""
        try:
            plan = to_plan(body)
        except ValueError as error:
            raise Rejected("bad-schedule", str(error)) from None
        if problem := find_problem(plan):
            raise Rejected("bad-schedule", problem)
        if len(plan.job.body) > self._node.max_job_size:
            raise Rejected("job-too-large")
        with Exchange(self._node, self._clock, request.call) as exchange:
            if problem := await exchange.compute(lambda: find_time_problem(plan), CRON_UNITS):
                raise Rejected("bad-schedule", problem)
        operation = operations.SetSchedule(name, plan, version.expected)
        reply = await self._submit(request, operation)
        machine = self._node.machine
        # A one-time schedule that has run no longer exists.
        schedule = machine.schedules.by_name.get(operation.name)
        return _schedule_view(machine, schedule or Schedule(operation.name, reply.version, plan))

    @route("DELETE", "/v1/schedules/{name}", problems=("schedule-changed", *OPERATION_PROBLEMS))
    async def _remove_schedule(self, request: RoutedRequest, name: str, version: Version) -> None:
        """Remove a schedule. Existing jobs are not affected."""
        await self._submit(request, operations.SetSchedule(name, None, version.expected))

    @route("POST", "/v1/schedules/{name}/pause", body_is_optional=True, problems=_PROBLEMS)
    async def _pause_schedule(
        self, request: RoutedRequest, name: str, body: PauseSchedule
    ) -> ScheduleView:
        """Pause or resume a schedule."""
        await self._submit(request, operations.PauseSchedule(name, body.paused))
        schedule = self._node.machine.schedules.by_name.get(name)
        if schedule is None:  # removed concurrently
            raise Rejected("no-schedule")
        return _schedule_view(self._node.machine, schedule)

    @route(
        "POST",
        "/v1/schedules/{name}/run",
        status=201,
        problems=("tube-full", "job-too-large", *_PROBLEMS),
    )
    async def _run_schedule(self, request: RoutedRequest, name: str) -> s.Stored:
        """Put a schedule's job now."""
        reply = await self._submit(request, operations.RunSchedule(name))
        return s.Stored([reply.first])

    async def _submit(self, request: RoutedRequest, operation: operations.ScheduleOperation) -> Any:
        """Run an operation and return the reply. Raises Rejected."""
        reply: r.ScheduleReply = await self._perform(request, operation)
        match reply:
            case r.NotFound():
                raise Rejected("no-schedule")
            case r.JobTooBig():
                raise Rejected("job-too-large")
            case r.TubeFull():
                raise Rejected("tube-full", headers=RETRY_SOON)
            case r.ScheduleRefused(reason="conflict", version=version):
                if isinstance(operation, operations.SetSchedule) and operation.version is None:
                    raise Rejected(
                        "schedule-changed",
                        "The schedule exists for another tube. Choose another name, or pass "
                        f"version={version} to replace that schedule.",
                    )
                detail = (
                    f"The current version is {version}."
                    if version
                    else "The schedule does not exist."
                )
                raise Rejected("schedule-changed", detail)
            case r.ScheduleRefused():
                limit = find_max_schedules(self._node.machine)
                raise Rejected("bad-schedule", f"limit of {limit:,} schedules reached")
        return reply
