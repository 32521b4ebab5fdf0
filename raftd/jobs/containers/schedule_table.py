"""The replicated state of schedules, which put jobs automatically (docs/schedules.md)."""

from __future__ import annotations

import msgspec

from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.jobs.tracking.job_details import JobDetails
from raftd.limits import MAX_SCHEDULES
from raftd.schema import replies as r
from raftd.schema.operations import Plan


class Schedule(msgspec.Struct, gc=False):
    """A schedule.

    `next_ms` is the wall time of the next occurrence, or 0 until the leader has determined it.
    `last_ms` is the time of the last occurrence, or 0, and `last_job` is its job. `put` and
    `skipped` count occurrences.
    """

    name: str
    version: int
    plan: Plan
    is_paused: bool = False
    next_ms: int = 0
    last_ms: int = 0
    last_job: int = 0
    put: int = 0
    skipped: int = 0


def plan_bytes(plan: Plan) -> int:
    """Return the approximate memory for the body and headers of a schedule's job."""
    return len(plan.job.body) + JobDetails(plan.headers).size_bytes


def without_body(schedule: Schedule) -> Schedule:
    """Return a copy without the job body, so that a listing fits in one reply.

    Listings set `body_omitted` to distinguish an omitted body from an empty one."""
    plan = schedule.plan
    bare = msgspec.structs.replace(plan, job=msgspec.structs.replace(plan.job, body=b""))
    return msgspec.structs.replace(schedule, plan=bare)


class Schedules:
    """Replicated state of all schedules."""

    def __init__(self) -> None:
        self.by_name: dict[str, Schedule] = {}  # least recently changed first
        self.last_version = 0
        #: The user (`Access.identity`) who has set each schedule, since feature level 9.
        self.owners: dict[str, str] = {}
        self.body_bytes = 0  # total size of the job bodies and headers
        #: (next_ms, name) of the schedules that are not paused.
        self.due: SortedPages[tuple[int, str]] = SortedPages()

    def add(self, schedule: Schedule) -> None:
        self.by_name[schedule.name] = schedule
        self.body_bytes += plan_bytes(schedule.plan)
        if not schedule.is_paused:
            self.due.add((schedule.next_ms, schedule.name))

    def drop(self, schedule: Schedule) -> None:
        del self.by_name[schedule.name]
        self.body_bytes -= plan_bytes(schedule.plan)
        if not schedule.is_paused:
            self.due.remove((schedule.next_ms, schedule.name))

    def set(
        self, name: str, plan: Plan | None, version: int | None
    ) -> r.ScheduleSet | r.ScheduleRefused:
        """Create, replace or remove a schedule."""
        existing = self.by_name.get(name)
        current_version = existing.version if existing is not None else 0
        if version not in (None, current_version):
            return r.ScheduleRefused("conflict", current_version)
        if plan is not None and existing is None and len(self.by_name) >= MAX_SCHEDULES:
            return r.ScheduleRefused("too-many", 0)
        self.last_version += 1
        if existing is not None:
            self.drop(existing)
        if plan is not None:
            self.add(Schedule(name, self.last_version, plan))
        return r.ScheduleSet(self.last_version)

    def pause(self, name: str, is_paused: bool) -> r.NotFound | r.Paused:
        """Pause or resume a schedule. Occurrences during a pause are skipped."""
        schedule = self.by_name.get(name)
        if schedule is None:
            return r.NotFound()
        if schedule.is_paused != is_paused:
            self.drop(schedule)
            schedule.is_paused, schedule.next_ms = is_paused, 0
            self.add(schedule)
        return r.Paused()
