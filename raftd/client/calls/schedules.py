"""Calls that change and read schedules."""

from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial

from msgspec.structs import replace

from raftd.client.calls.arguments import text, whole_number_or_none, with_seconds
from raftd.client.calls.base import Call, Page, check
from raftd.client.core.pending_requests import ignore
from raftd.client.errors import Conflict, NotFound, Refused, TubeFull, version_conflict
from raftd.client.results import ScheduleInfo
from raftd.common.limits import MAX_SCHEDULES
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.schedule_document import ScheduleDocument, to_plan
from raftd.protocol.wire.schedule_document import parse_document as parse_schedule


def set_schedule(
    name: str,
    schedule: ScheduleDocument | Mapping[str, object] | None,
    version: int | None,
    declared: tuple[operations.ScheduleOption, ...] = (),
) -> Call[int]:
    """Create, replace or remove a schedule, and return the new version. Raises Conflict."""
    name, version = text("name", name), whole_number_or_none("version", version)
    schedule = with_seconds(schedule)
    try:
        plan = to_plan(parse_schedule(schedule)) if schedule is not None else None
    except ValueError as error:
        raise Refused(f"invalid schedule {name!r}: {error}") from None
    operation = operations.SetSchedule(name, plan and replace(plan, declared=declared), version)
    reject = partial(_reject_taken_name if version is None else _reject, name)
    return Call(operation, r.ScheduleSet, lambda reply: reply.version, reject)


def pause(name: str, is_paused: bool) -> Call[None]:
    operation = operations.PauseSchedule(text("name", name), is_paused)
    return Call(operation, r.Paused, ignore, partial(_reject, name))


def run(name: str) -> Call[int]:
    operation = operations.RunSchedule(text("name", name))
    return Call(operation, r.InsertedMany, lambda reply: reply.first, partial(_reject, name))


def _reject_taken_name(name: str, reply: object) -> None:
    match reply:
        case r.ScheduleRefused(reason="conflict", version=version):
            raise Conflict(
                f"schedule {name!r} exists for another tube: choose another name, or pass version "
                f"{version} to replace that schedule"
            )
    _reject(name, reply)


def _reject(name: str, reply: object) -> None:
    match reply:
        case r.NotFound():
            raise NotFound(f"schedule {name!r} does not exist")
        case r.ScheduleRefused(reason="conflict", version=version):
            raise version_conflict(f"schedule {name!r}", version)
        case r.ScheduleRefused():
            raise Refused(f"cannot create schedule {name!r}: limit of {MAX_SCHEDULES:,} reached")
        case r.TubeFull():
            raise TubeFull(f"no job was put: the tube of schedule {name!r} is full")


def schedules(name: str, after: str) -> Call[Page[ScheduleInfo, str]]:
    """Return the schedule `name` or, if `name` is empty, the schedules after the name `after`."""
    name = text("name", name)
    if name:
        check(operations.RunSchedule(name))
    return Call(
        lambda id: w.SchedulesRequest(id, name, after),
        w.SchedulesFound,
        lambda reply: (
            [_to_info(found, not name) for found in reply.schedules],
            reply.schedules[-1].name if reply.has_more else None,
        ),
    )


def _to_info(found: w.ScheduleInfo, body_omitted: bool) -> ScheduleInfo:
    return ScheduleInfo.from_schedule(
        found, lambda ms: datetime.fromtimestamp(ms / 1000, UTC), body_omitted
    )
