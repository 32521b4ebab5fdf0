"""Schedule occurrences and schedule operations (docs/queues.md).

Log time is not wall time, so the leader evaluates schedules against its own clock and proposes a
`Tick` for each due occurrence. The state machine accepts a tick only for the next occurrence it has
stored, so each job is put once, regardless of leader changes.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.jobs import placement
from raftd.jobs.auth import audit, permissions
from raftd.jobs.containers.schedule_table import Schedule, plan_bytes
from raftd.jobs.model import AnySession, JobState
from raftd.jobs.policies import enforcement
from raftd.jobs.policies.defaults import apply_defaults
from raftd.jobs.state import Queue
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.commands import Tick
from raftd.schema.levels import SCHEDULES_LEVEL


def tick(queue: Queue, tick: Tick) -> None:
    """Apply a tick: an occurrence is due, or the leader has determined when the next one is.

    Since `SCHEDULES_LEVEL`, a tick with `next_ms` before `due_ms` reschedules the occurrence after
    a clock correction. A tick is ignored if it is a duplicate or the schedule has changed.
    """
    schedules = queue.schedules
    schedule = schedules.by_name.get(tick.name)
    if (
        schedule is None
        or schedule.version != tick.version
        or schedule.is_paused
        or schedule.next_ms != tick.due_ms
    ):
        return
    supports_corrections = queue.level >= SCHEDULES_LEVEL
    is_correction = supports_corrections and not tick.puts and 0 < tick.next_ms < tick.due_ms
    if 0 < tick.next_ms <= tick.due_ms and not is_correction:
        return
    schedules.drop(schedule)
    if tick.due_ms and not is_correction:
        if tick.puts or not supports_corrections:
            schedule.last_ms = tick.due_ms
        overlaps = schedule.plan.skips_overlap and _is_unfinished(queue, schedule.last_job)
        if tick.puts and not overlaps and _put(queue, schedule):
            schedule.put += 1
        else:
            schedule.skipped += 1
    schedule.next_ms = tick.next_ms
    if tick.next_ms:
        schedules.add(schedule)


def _is_unfinished(queue: Queue, id: int) -> bool:
    """Return whether the job exists and is unfinished.

    At `SCHEDULES_LEVEL` and above, dead and buried jobs count as finished.
    """
    job = queue.jobs.get(id)
    if job is None or queue.level < SCHEDULES_LEVEL:
        return job is not None
    return job.state is not JobState.BURIED and not queue.policy_record(job).dead_reason


def set_schedule(queue: Queue, session: AnySession, operation: o.SetSchedule) -> r.ScheduleReply:
    name, plan = operation.name, operation.plan
    existing = queue.schedules.by_name.get(name)
    exists = existing is not None
    if (
        queue.is_memory_low
        and plan is not None
        and (existing is None or plan_bytes(plan) > plan_bytes(existing.plan))
    ):
        return r.OutOfMemory()
    reply = queue.schedules.set(name, plan, operation.version)
    if type(reply) is r.ScheduleSet and (exists or plan is not None):
        action = "set-schedule" if plan is not None else "remove-schedule"
        audit.record(queue, session, action, name)
    return reply


def pause(queue: Queue, session: AnySession, operation: o.PauseSchedule) -> r.ScheduleReply:
    reply = queue.schedules.pause(operation.name, operation.is_paused)
    if type(reply) is r.Paused:
        action = "pause-schedule" if operation.is_paused else "resume-schedule"
        audit.record(queue, session, action, operation.name)
    return reply


def run(queue: Queue, session: AnySession, operation: o.RunSchedule) -> r.ScheduleReply:
    """Put a schedule's job now, without affecting its occurrences."""
    schedule = queue.schedules.by_name.get(operation.name)
    size_bytes = len(schedule.plan.job.body) if schedule is not None else 0
    if not permissions.admit_put(queue, session, 1, size_bytes):
        return r.OverQuota()
    if schedule is None:
        return r.NotFound()
    if not _put(queue, schedule):
        return r.TubeFull()
    permissions.jobs_created(queue, session, 1, size_bytes)
    audit.record(queue, session, "run-schedule", operation.name)
    return r.InsertedMany(schedule.last_job, 1, False)


def _put(queue: Queue, schedule: Schedule) -> bool:
    """Put a schedule's job. Return False if the tube is full or puts are rejected."""
    plan, tube = schedule.plan, queue.tube(schedule.plan.tube)
    is_rejected = queue.is_disk_space_low or queue.is_memory_low
    if is_rejected or not enforcement.make_room(queue, tube, 1, len(plan.job.body)):
        queue.drop_if_unused(tube)
        return False
    job = with_defaults(queue, schedule).plan.job
    details = placement.to_details(plan)
    schedule.last_job = placement.insert(queue, tube, job, [job.body], [None], details=details)
    return True


def with_defaults(queue: Queue, schedule: Schedule) -> Schedule:
    """Return the schedule with the tube's current defaults for the values that its job omits."""
    plan = schedule.plan
    job = apply_defaults(queue, plan.tube, plan.job, plan.takes_default_pri, plan.takes_default_ttr)
    return schedule if job is plan.job else replace(schedule, plan=replace(plan, job=job))
