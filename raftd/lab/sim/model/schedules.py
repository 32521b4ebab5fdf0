"""Reference model of schedules, used by `queue.py`.

A schedule is a dict of its version, plan, paused flag, next and last occurrences, last job and
counters. `completed_schedules` has the one-time schedules that have run, by name and owner.
"""

from typing import Any

from raftd.lab.sim.model import capacity, policies
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.puts import PutFields

SET, PAUSE, RUN = 19, 20, 21
NOT_FOUND, PAUSED, INSERTED_MANY, TUBE_FULL, SCHEDULE_SET, SCHEDULE_REFUSED = 10, 14, 18, 31, 35, 36
#: The defaults of the fields of a plan that older feature levels omit, from the ninth field on.
_PLAN_DEFAULTS: tuple[Any, ...] = (False, False, [], 0, [])
#: Feature level from which the next occurrence can move to an earlier time, and a dead job no
#: longer counts as running.
_CORRECTIONS_LEVEL = 7
#: Feature level from which a schedule keeps its state, and a one-time schedule waits for room.
_UPDATE_LEVEL = 10
#: Feature level from which an interval continues after a pause.
_INTERVALS_LEVEL = 11
#: Feature level from which a change of the tube needs the version.
_NAMES_LEVEL = 13
#: Feature level from which a recurring schedule that catches up waits for room.
_CATCH_UP_LEVEL = 13
#: The fields of a plan: cron, zone, every_ms and at_ms.
_TIMES, _EVERY, _AT = slice(2, 6), 4, 5

Model = Any  # avoids a circular import


def apply_operation(model: Model, key: tuple[int, int], operation: list[Any]) -> list[Any]:
    tag, name, *rest = operation
    schedule = model.schedules.get(name)
    if tag == SET:
        plan, version = rest
        plan = plan and [*plan, *_PLAN_DEFAULTS[len(plan) - 8 :]]
        current_version = schedule["version"] if schedule is not None else 0
        caller = access.identity(model, access.find_login(model, key))
        is_update = model.level >= _UPDATE_LEVEL and plan is not None
        if is_update and version in (None, current_version):
            for known in _find_known(model, name, caller):
                if _is_same(plan, known["plan"]):
                    return [SCHEDULE_SET, known["version"]]
        is_moved = plan and schedule and plan[0] != schedule["plan"][0]
        if is_moved and version is None and model.level >= _NAMES_LEVEL:
            return [SCHEDULE_REFUSED, "conflict", current_version]
        if plan is not None and (refusal := _admit_plan(model, key, plan, schedule)):
            return refusal
        if version is not None and version != current_version:
            return [SCHEDULE_REFUSED, "conflict", current_version]
        if plan is not None and schedule is None and len(model.schedules) >= _limit(model):
            return [SCHEDULE_REFUSED, "too-many", 0]
        model.last_schedule += 1
        model.schedules.pop(name, None)
        model.completed_schedules.pop((name, caller), None)
        if plan is not None:
            new = {
                "version": model.last_schedule,
                "plan": plan,
                "owner": caller if model.level >= capacity.LEVEL else "",
                "paused": False,
                "next": 0,
                "last": 0,
                "job": 0,
                "put": 0,
                "skipped": 0,
            }
            if is_update and schedule is not None:
                new |= {key: schedule[key] for key in ("paused", "last", "job", "put", "skipped")}
                if plan[_TIMES] == schedule["plan"][_TIMES]:
                    new |= {"next": schedule["next"], "known": schedule.get("known")}
                if plan[0] != schedule["plan"][0]:
                    new["job"] = 0
            model.schedules[name] = new
        return [SCHEDULE_SET, model.last_schedule]
    if schedule is None:
        return [NOT_FOUND]
    if tag == PAUSE:
        (is_paused,) = rest
        if schedule["paused"] != is_paused:
            if model.level >= _INTERVALS_LEVEL and schedule["plan"][_EVERY] and schedule["next"]:
                schedule["known"] = schedule["next"]
            schedule |= {"paused": is_paused, "next": 0}
            _move_to_end(model, name)
        return [PAUSED]
    user, size = access.find_session_user(model, key), len(schedule["plan"][1][3])
    previous = schedule["job"]
    if model.level >= capacity.LEVEL:
        if refusal := _put(model, schedule, user):
            is_stated = model.level >= capacity.CAUSES_LEVEL or refusal == [access.OVER_QUOTA]
            return refusal if is_stated else [TUBE_FULL]
    elif not access.admit_put(model, user, 1, size):
        return [access.OVER_QUOTA]
    elif _put(model, schedule, None):
        return [TUBE_FULL]
    else:
        access.jobs_created(model, user, 1, size)
    id = schedule["job"]
    if model.level >= _UPDATE_LEVEL and schedule["plan"][7] and _is_running(model, previous):
        schedule["job"] = previous
    return [INSERTED_MANY, id, 1, False]


def _find_known(model: Model, name: str, caller: str) -> list[dict[str, Any]]:
    """Return the existing and completed schedules that setting `name` must not repeat."""
    completed = [row for key, row in model.completed_schedules.items() if key[0] == name]
    if name not in model.schedules:
        return completed
    return [model.schedules[name], *(row for row in completed if row["owner"] == caller)]


def _is_same(plan: list[Any], other: list[Any]) -> bool:
    first, second = ([*one[:10], sorted(one[10]), *one[11:]] for one in (plan, other))
    return first == second


def _admit_plan(model: Model, key: tuple[int, int], plan: list[Any], old: Any) -> access.Refusal:
    size = capacity.count_plan_bytes(plan)
    growth = size - (capacity.count_plan_bytes(old["plan"]) if old is not None else -900)
    if growth <= 0:
        return None
    if model.level < capacity.LEVEL:
        return [policies.OUT_OF_MEMORY, None] if model.is_memory_low else None
    user = access.find_session_user(model, key)
    return capacity.admit(model, user, capacity.RequestCost(0, size, growth), False)


def _find_owner(model: Model, schedule: dict[str, Any]) -> access.User | None:
    users = model.users.items()
    return next(
        (user for name, user in users if f"{name} {user['since']}" == schedule["owner"]), None
    )


def _move_to_end(model: Model, name: str) -> None:
    model.schedules[name] = model.schedules.pop(name)


def tick(
    model: Model, name: str, version: int, due_ms: int, next_ms: int, should_put: bool
) -> None:
    schedule = model.schedules.get(name)
    if (
        schedule is None
        or schedule["version"] != version
        or schedule["paused"]
        or schedule["next"] != due_ms
        or (0 < next_ms <= due_ms and (should_put or next_ms == due_ms))
    ):
        return
    if 0 < next_ms < due_ms:
        if model.level >= _CORRECTIONS_LEVEL:
            schedule["next"] = next_ms
            _move_to_end(model, name)
        return
    is_one_time = model.level >= _UPDATE_LEVEL and schedule["plan"][_AT] > 0
    if due_ms:
        overlaps = schedule["plan"][7] and _is_running(model, schedule["job"])
        is_put = should_put and not overlaps
        if is_put and (refusal := _put(model, schedule, _find_owner(model, schedule), is_one_time)):
            if is_one_time:
                if refusal == [capacity.JOB_TOO_BIG]:
                    schedule |= {"paused": True, "next": 0}
                    _move_to_end(model, name)
                return
            catches_up = schedule["plan"][6] and model.level >= _CATCH_UP_LEVEL
            if catches_up and refusal != [capacity.JOB_TOO_BIG]:
                return
            is_put = False
        if should_put or model.level < _CORRECTIONS_LEVEL:
            schedule["last"] = due_ms
        schedule["put" if is_put else "skipped"] += 1
    schedule["next"] = next_ms
    if known_ms := schedule.pop("known", None):
        every_ms = schedule["plan"][_EVERY]
        continued_ms = known_ms + (next_ms - known_ms) // every_ms * every_ms
        schedule["next"] = continued_ms if continued_ms > schedule["last"] else next_ms
    if next_ms:
        _move_to_end(model, name)
    else:
        del model.schedules[name]
        if is_one_time:
            _complete(model, name, schedule)


def _limit(model: Model) -> int:
    return 10_000 if model.level >= 12 else 1_000


def _complete(model: Model, name: str, schedule: dict[str, Any]) -> None:
    completed = model.completed_schedules
    completed[name, schedule["owner"]] = schedule
    if len(completed) > _limit(model):
        owners = [row["owner"] for row in completed.values()]
        del completed[list(completed)[owners.index(max(owners, key=owners.count))]]


def _is_running(model: Model, id: int) -> bool:
    job = model.jobs.get(id)
    if job is None or model.level < _CORRECTIONS_LEVEL:
        return job is not None
    return job["state"] != "buried" and not job["dead_reason"]


def _put(
    model: Model, schedule: dict[str, Any], user: access.User | None, is_started: bool = False
) -> access.Refusal:
    tube, (pri, delay_ms, ttr_ms, body), *_ = schedule["plan"]
    takes_pri, takes_ttr, *details = schedule["plan"][8:]
    policy = model.policies.get(tube, {})
    if takes_pri and policy.get("default_pri") is not None:
        pri = policy["default_pri"]
    if takes_ttr and policy.get("default_ttr"):
        ttr_ms = policy["default_ttr"]
    options = dict(zip(("headers", "time_limit_ms"), details, strict=False))
    put = PutFields(tube, [[pri, delay_ms, ttr_ms, body]], **options)
    cost = capacity.RequestCost().add_put(model, put, [tube])
    if model.level < capacity.LEVEL:
        cost.bodies = []  # the size is checked only when the schedule is set
    if refusal := capacity.admit(model, user, cost, is_started):
        return refusal
    schedule["job"] = model.insert(put, pri, delay_ms, ttr_ms, body)
    return None
