"""Messages that read schedules."""

from raftd.protocol.schema.operations import Plan
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class SchedulesRequest(BaseRequest, frozen=True, tag=30):
    """Request the schedule `name`, or up to `limit` schedules after `after`, sorted by name.

    The reply is a `SchedulesFound`. It contains the job body only if `name` is given.
    """

    name: str = ""
    after: str = ""
    limit: int = 100


class ScheduleInfo(BaseMessage, frozen=True):
    """State of a schedule.

    `next_ms` and `last_ms` are the times of the next and the last occurrence in milliseconds since
    the Unix epoch, or 0 if there is none or it is not known yet. `last_job` is the id of the last
    job. `put` and `skipped` count occurrences.
    """

    name: str
    version: int
    plan: Plan
    is_paused: bool
    next_ms: int
    last_ms: int
    last_job: int
    put: int
    skipped: int


class SchedulesFound(BaseMessage, frozen=True, tag=52):
    """A page of schedules. If `has_more`, the next page starts after the last schedule."""

    schedules: list[ScheduleInfo]
    has_more: bool
