"""Determine when a schedule is due: cron expressions in a time zone, intervals and fixed times.

All times are wall time, in milliseconds since 1970.
"""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftd.protocol.schema.operations import Plan

#: The end of 9999, the last year that `datetime` supports.
_END_MS = 253_402_300_799_000
#: The number of fields in an expression, without and with the seconds.
_FIELDS = (5, 6)
_HOURS = 24
_NAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


@cache
def _zones() -> frozenset[str]:
    """Return the names of all time zones that are the same on every node.

    The system may have others with a different meaning on each machine, such as `localtime`.
    """
    return frozenset(files("tzdata").joinpath("zones").read_text().split())


def find_time_problem(plan: Plan) -> str:
    """Return the schedule's validation error, or "" if it is valid."""
    if [bool(plan.cron), plan.every_ms > 0, plan.at_ms > 0].count(True) != 1:
        return "cron, every_s, at: exactly one is required"
    if not plan.cron:
        return "" if plan.at_ms < _END_MS else "at: must be before the year 10000"
    if plan.zone not in _zones():
        return (
            f"zone: unknown time zone {plan.zone!r}; "
            "must be an IANA name such as Europe/Berlin or UTC"
        )
    cron, fields = _expand(plan.cron), "the fields are [second] minute hour day month weekday"
    if "@" in cron:
        return f"cron: unknown name {cron!r}; must be one of {', '.join(_NAMES)}"
    if len(cron.split()) not in _FIELDS:
        return f"cron: {cron!r} has {len(cron.split())} fields; {fields}"
    try:
        next(_times(cron, datetime(2026, 1, 1, tzinfo=ZoneInfo(plan.zone))))
    except CronSimError as error:
        return f"cron: {str(error)[:1].lower()}{str(error)[1:]} in {plan.cron!r}; {fields}"
    except StopIteration:
        return f"cron: {plan.cron!r} does not match any date"
    return ""


def first(plan: Plan, now_ms: int) -> int:
    """Return the first occurrence after `now_ms`, or 0 if there is none.

    For a one-time schedule, return its time even if it is in the past. Raises KeyError, ValueError
    or OSError if this node cannot evaluate the schedule.
    """
    return plan.at_ms or _first_after(plan, now_ms, now_ms)


def next_occurrence(plan: Plan, due_ms: int, now_ms: int) -> int:
    """Return the first occurrence after `now_ms`, or 0 if there is none.

    Intervals are counted from the occurrence at `due_ms`. Raises the same exceptions as `first`.
    """
    return 0 if plan.at_ms else _first_after(plan, due_ms, max(due_ms, now_ms))


def after_jump(plan: Plan, next_ms: int, last_ms: int, now_ms: int) -> int:
    """Return the next occurrence according to a clock that has jumped to `now_ms`.

    `next_ms` is the next occurrence as planned before the jump, and `last_ms` the last one that
    fired. A single occurrence that fired early is not repeated. If several did, the clock was ahead
    for longer than the schedule's interval, and the schedule resumes immediately. Raises the same
    exceptions as `first`.
    """
    if plan.at_ms:
        return plan.at_ms
    first_ms = _first_after(plan, next_ms, now_ms)
    if first_ms > last_ms:
        return first_ms
    second_ms = _first_after(plan, next_ms, first_ms)
    return second_ms if second_ms > last_ms else first_ms


def _first_after(plan: Plan, known_ms: int, now_ms: int) -> int:
    """Return the first occurrence after `now_ms`.

    `known_ms` is any occurrence of the schedule, even a later one. Intervals are counted from it.
    """
    if plan.every_ms:
        return now_ms + ((known_ms - now_ms) % plan.every_ms or plan.every_ms)
    after = datetime.fromtimestamp(now_ms / 1000, UTC).astimezone(ZoneInfo(plan.zone))
    try:
        return int(next(_times(_expand(plan.cron), after)).timestamp() * 1000)
    except StopIteration:
        return 0
    except CronSimError as error:
        # The expression was accepted by a different version of cronsim.
        raise ValueError(str(error)) from None


def _expand(cron: str) -> str:
    """Return the expression that a name such as `@daily` stands for, or else `cron` itself."""
    return _NAMES.get(cron.strip(), cron)


def _times(cron: str, after: datetime) -> Iterator[datetime]:
    """Yield the times matching `cron` after `after`, in the same zone. Raises CronSimError.

    If the expression selects every hour, the times stay regular when daylight saving time begins or
    ends. Otherwise, a time of day that the clock change skips is due immediately after the change,
    and a repeated time is due only on its first occurrence.
    """
    times = CronSim(cron, after.replace(tzinfo=None, fold=0))
    if len(times.hours) == _HOURS:
        *within_hour, _, day, month, weekday = cron.split()
        yield from CronSim(" ".join([*within_hour, "*", day, month, weekday]), after)
        return
    last = after.astimezone(UTC)
    for local in times:
        time = local.replace(tzinfo=after.tzinfo)
        while time.astimezone(UTC).astimezone(after.tzinfo).replace(tzinfo=None) != local:
            local = local.replace(second=0) + timedelta(minutes=1)
            time = local.replace(tzinfo=after.tzinfo)
        if time.astimezone(UTC) > last:
            last = time.astimezone(UTC)
            yield time
