"""Schedule occurrences and schedule operations (docs/reference/job-behavior.md).

Log time is not wall time, so the leader evaluates schedules against its own clock and proposes a
`Tick` for each due occurrence. The state machine accepts a tick only for the next occurrence it has
stored, so each job is put once, regardless of leader changes.
"""

from functools import partial

from msgspec.structs import replace

from raftd.common.limits import MAX_OLD_SCHEDULES, MAX_SCHEDULES
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import Tick
from raftd.server.jobs import placement
from raftd.server.jobs.auth import audit, permissions
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity import admission, request_costs, sizes
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers.schedule_table import Schedule, plan_bytes
from raftd.server.jobs.levels import old_requests
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.placement import apply_defaults
from raftd.server.jobs.state import Queue, SkipCause

_CAUSES: dict[type, SkipCause] = {
    r.TubeFull: "full",
    r.OutOfMemory: "memory",
    r.OverQuota: "quota",
    r.JobTooBig: "size",
}


def tick(queue: Queue, tick: Tick) -> None:
    """Apply a tick: an occurrence is due, or the leader has determined when the next one is.

    A tick with `next_ms` before `due_ms` reschedules the occurrence after a clock correction. A
    tick is ignored if it is a duplicate or the schedule has changed.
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
    supports_corrections = queue.rules.corrects_schedules
    is_correction = supports_corrections and not tick.puts and 0 < tick.next_ms < tick.due_ms
    if 0 < tick.next_ms <= tick.due_ms and not is_correction:
        return
    if tick.due_ms and not is_correction:
        should_put = tick.puts and not _would_overlap(queue, schedule.plan, schedule.last_job)
        # A one-time schedule holds space that only its job can free, so it is started work.
        payer, is_one_time = _find_owner(queue, schedule), _is_one_time(queue, schedule)
        rejection = _put(queue, schedule, payer, is_started=is_one_time) if should_put else None
        catches_up = schedule.plan.puts_missed and queue.rules.catches_up_after_rejections
        # The leader repeats the tick until there is room, which cannot help an oversized job.
        is_too_big = type(rejection) is r.JobTooBig
        if rejection and (is_one_time or (catches_up and not is_too_big)):
            schedules.pause(schedule.name, is_too_big)
            return
        if tick.puts or not supports_corrections:
            schedule.last_ms = tick.due_ms
        if should_put and not rejection:
            schedule.put += 1
        else:
            schedule.skipped += 1
            cause: SkipCause = "overlap" if tick.puts else "missed"
            queue.observer.occurrence_skipped(schedule.name, _CAUSES.get(type(rejection), cause))
    schedules.drop(schedule)
    schedule.next_ms = schedules.continue_interval(schedule, tick.next_ms)
    if tick.next_ms:
        schedules.add(schedule)
        return
    owner = schedules.owners.pop(schedule.name, "")
    if _is_one_time(queue, schedule):
        schedules.complete(schedule, owner, find_max_schedules(queue))


def find_max_schedules(queue: Queue) -> int:
    """Return the maximum number of schedules, which also limits the records of completed ones."""
    return MAX_SCHEDULES if queue.rules.has_many_schedules else MAX_OLD_SCHEDULES


def _is_one_time(queue: Queue, schedule: Schedule) -> bool:
    """Return whether the rules for one-time schedules apply."""
    return schedule.plan.at_ms > 0 and queue.rules.keeps_schedule_state


def _find_owner(queue: Queue, schedule: Schedule) -> User | None:
    """Return the user who has set the schedule. Return None unless they have a quota."""
    user = queue.access.find_by_identity(queue.schedules.owners.get(schedule.name, ""))
    return user if user is not None and user.has_put_quota else None


def _would_overlap(queue: Queue, plan: o.Plan, id: int) -> bool:
    """Return whether the plan skips overlaps, and the job `id` may still run."""
    job = queue.jobs.get(id) if plan.skips_overlap else None
    if job is None or not queue.rules.ignores_stopped_occurrences:
        return job is not None
    return job.state is not JobState.BURIED and not queue.policy_record(job).dead_reason


def set_schedule(queue: Queue, session: AnySession, operation: o.SetSchedule) -> r.ScheduleReply:
    """Create, replace or remove a schedule. Setting an unchanged schedule has no effect."""
    name, plan = operation.name, operation.plan
    user = permissions.identity(queue, session)
    keeps_state = queue.rules.keeps_schedule_state
    if (
        keeps_state
        and plan is not None
        and (version := queue.schedules.find_unchanged(name, plan, operation.version, user))
    ):
        return r.ScheduleSet(version)
    existing = queue.schedules.by_name.get(name)
    exists = existing is not None
    if existing is not None and _is_name_taken(queue, existing, operation):
        return r.ScheduleRefused("conflict", existing.version)
    if plan is not None and (rejection := _admit_plan(queue, session, plan, existing)):
        return rejection
    reply = queue.schedules.set(
        name, plan, operation.version, keeps_state, find_max_schedules(queue)
    )
    if type(reply) is r.ScheduleSet:
        queue.schedules.owners.pop(name, None)
        queue.schedules.completed.pop((name, user), None)
        if plan is not None and queue.rules.enforces_limits and queue.access.is_enabled:
            queue.schedules.owners[name] = user
    if type(reply) is r.ScheduleSet and (exists or plan is not None):
        action = "set-schedule" if plan is not None else "remove-schedule"
        audit.record(queue, session, action, name)
    return reply


def _is_name_taken(queue: Queue, existing: Schedule, operation: o.SetSchedule) -> bool:
    """Return whether a request would replace another tube's schedule that it may not know of."""
    is_moved = operation.plan is not None and operation.plan.tube != existing.plan.tube
    return is_moved and operation.version is None and queue.rules.protects_schedule_names


def _admit_plan(
    queue: Queue, session: AnySession, plan: o.Plan, existing: Schedule | None
) -> Rejection | None:
    """Admit the growth of the table of schedules. A plan that does not grow always passes."""
    growth_bytes = plan_bytes(plan) + (-plan_bytes(existing.plan) if existing else sizes.SCHEDULE)
    if growth_bytes <= 0:
        return None
    if not queue.rules.enforces_limits:
        return r.OutOfMemory() if queue.is_memory_low else None
    cost = Cost(other_bytes=plan_bytes(plan), memory_bytes=growth_bytes)
    return admission.admit(queue, admission.find_payer(queue, session), cost, is_started=False)


def pause(queue: Queue, session: AnySession, operation: o.PauseSchedule) -> r.ScheduleReply:
    schedule = queue.schedules.by_name.get(operation.name)
    keeps_interval = operation.is_paused and queue.rules.keeps_intervals
    if keeps_interval and schedule and schedule.next_ms and schedule.plan.every_ms:
        queue.schedules.paused_next_ms[schedule.name] = schedule.next_ms
    reply = queue.schedules.pause(operation.name, operation.is_paused)
    if type(reply) is r.Paused:
        action = "pause-schedule" if operation.is_paused else "resume-schedule"
        audit.record(queue, session, action, operation.name)
    return reply


def run(queue: Queue, session: AnySession, operation: o.RunSchedule) -> r.ScheduleReply:
    """Put a schedule's job now, without affecting its occurrences."""
    schedule = queue.schedules.by_name.get(operation.name)
    if schedule is None:
        return r.NotFound()
    payer = admission.find_payer(queue, session)
    previous_id = schedule.last_job
    if queue.rules.enforces_limits:
        rejection = _put(queue, schedule, payer)
    else:
        size_bytes, put = len(schedule.plan.job.body), partial(_put, queue, schedule, None)
        rejection = old_requests.run_schedule(queue, payer, size_bytes, put)
    if rejection:
        states_cause = queue.rules.states_causes or type(rejection) is r.OverQuota
        return rejection if states_cause else r.TubeFull()
    audit.record(queue, session, "run-schedule", operation.name)
    reply = r.InsertedMany(schedule.last_job, 1, False)
    if queue.rules.keeps_schedule_state and _would_overlap(queue, schedule.plan, previous_id):
        schedule.last_job = previous_id
    return reply


def _put(
    queue: Queue, schedule: Schedule, payer: User | None, is_started: bool = False
) -> Rejection | None:
    """Put a schedule's job, or return its rejection."""
    plan = schedule.plan
    put = o.Put(plan.tube, [plan.job], headers=plan.headers, time_limit_ms=plan.time_limit_ms)
    cost = request_costs.of_put(queue, put, put.tubes)
    if not queue.rules.enforces_limits:
        cost.largest_bytes = 0  # the size is checked only when the schedule is set
    if rejection := admission.admit(queue, payer, cost, is_started):
        return rejection
    tube = queue.tube(plan.tube)
    job = with_defaults(queue, schedule).plan.job
    schedule.last_job = placement.insert(queue, tube, job, [job.body], [None], put)
    return None


def with_defaults(queue: Queue, schedule: Schedule) -> Schedule:
    """Return the schedule with the tube's current defaults for the values that its job omits."""
    plan = schedule.plan
    job = apply_defaults(queue, plan.tube, plan.job, plan.takes_default_pri, plan.takes_default_ttr)
    return schedule if job is plan.job else replace(schedule, plan=replace(plan, job=job))
