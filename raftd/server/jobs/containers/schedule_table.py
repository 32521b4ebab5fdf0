"""The replicated state of schedules (docs/applications/schedules.md)."""

from collections import Counter
from hashlib import sha256
from operator import itemgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import SCHEDULE_UPDATE_LEVEL, downgrade, required_level
from raftd.protocol.schema.operations import Plan
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.tracking.job_details import JobDetails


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


class CompletedSchedule(NamedTuple):
    """The record of a one-time schedule that has run, which keeps it from running again."""

    version: int
    plan_hash: bytes


def _sort_headers(plan: Plan) -> Plan:
    return replace(plan, headers=tuple(sorted(plan.headers)))


def _hash_plan(plan: Plan) -> bytes:
    """Return a hash that stays the same when a later feature level adds fields to `Plan`."""
    level = max(SCHEDULE_UPDATE_LEVEL, required_level(plan))
    return sha256(msgspec.msgpack.encode(downgrade(_sort_headers(plan), level))).digest()


def _has_same_times(first: Plan, second: Plan) -> bool:
    fields = ("cron", "zone", "every_ms", "at_ms")
    return all(getattr(first, field) == getattr(second, field) for field in fields)


def plan_bytes(plan: Plan) -> int:
    """Return the approximate memory for the body and headers of a schedule's job."""
    return len(plan.job.body) + JobDetails(plan.headers).size_bytes


def without_body(schedule: Schedule) -> Schedule:
    """Return a copy without the job body, so that a listing fits in one reply.

    Listings set `body_omitted` to distinguish an omitted body from an empty one."""
    plan = schedule.plan
    bare = replace(plan, job=replace(plan.job, body=b""))
    return replace(schedule, plan=bare)


class Schedules:
    """Replicated state of all schedules."""

    def __init__(self) -> None:
        self.by_name: dict[str, Schedule] = {}  # least recently changed first
        self.last_version = 0
        #: The user (`Access.identity`) who has set each schedule, since feature level 9.
        self.owners: dict[str, str] = {}
        #: The next occurrence before a pause, from which the interval continues afterward.
        self.paused_next_ms: dict[str, int] = {}
        #: At most `MAX_SCHEDULES` records by (name, owner), oldest first.
        self.completed: dict[tuple[str, str], CompletedSchedule] = {}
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

    def complete(self, schedule: Schedule, owner: str, max_records: int) -> None:
        """Record that a schedule has had its last occurrence.

        If there are too many records, remove the oldest record of the owner with the most.
        """
        completed = self.completed
        completed[schedule.name, owner] = CompletedSchedule(
            schedule.version, _hash_plan(schedule.plan)
        )
        if len(completed) > max_records:
            counts = Counter(map(itemgetter(1), completed))
            most = max(counts.values())
            del completed[next(key for key in completed if counts[key[1]] == most)]

    def find_unchanged(self, name: str, plan: Plan, version: int | None, user: str) -> int:
        """Return the version of the schedule if `set` would only repeat its plan, or else 0.

        The record of another user counts too, unless `user` replaces an existing schedule.
        """
        existing = self.by_name.get(name)
        if version not in (None, existing.version if existing is not None else 0):
            return 0
        if existing is not None and _sort_headers(plan) == _sort_headers(existing.plan):
            return existing.version
        if plan.at_ms:
            plan_hash = _hash_plan(plan)
            for (completed_name, owner), record in self.completed.items():
                is_same = completed_name == name and record.plan_hash == plan_hash
                if is_same and (existing is None or owner == user):
                    return record.version
        return 0

    def set(
        self, name: str, plan: Plan | None, version: int | None, keeps_state: bool, max_count: int
    ) -> r.ScheduleSet | r.ScheduleRefused:
        """Create, replace or remove a schedule.

        With `keeps_state`, a replacement keeps all state but the next occurrence of other times
        and the last job of another tube.
        """
        existing = self.by_name.get(name)
        current_version = existing.version if existing is not None else 0
        if version not in (None, current_version):
            return r.ScheduleRefused("conflict", current_version)
        if plan is not None and existing is None and len(self.by_name) >= max_count:
            return r.ScheduleRefused("too-many", 0)
        self.last_version += 1
        if existing is not None:
            self.drop(existing)
            if plan is None or not _has_same_times(existing.plan, plan):
                self.paused_next_ms.pop(name, None)
        if plan is not None:
            old = existing if existing is not None and keeps_state else Schedule(name, 0, plan)
            next_ms = old.next_ms if _has_same_times(old.plan, plan) else 0
            last_job = old.last_job if old.plan.tube == plan.tube else 0
            self.add(
                replace(
                    old, version=self.last_version, plan=plan, next_ms=next_ms, last_job=last_job
                )
            )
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

    def continue_interval(self, schedule: Schedule, next_ms: int) -> int:
        """Return the next occurrence, given the leader's `next_ms`, which ignores any pause."""
        if paused_ms := self.paused_next_ms.pop(schedule.name, 0):
            continued_ms = next_ms - (next_ms - paused_ms) % schedule.plan.every_ms
            if continued_ms > schedule.last_ms:  # the clock may have been set back
                return continued_ms
        return next_ms
