"""Validation of operations and of changes to users: names, ranges and counts.

The functions return a description of the first problem, or "" if the value is valid.
"""

from __future__ import annotations

import re

from raftd.jobs import operations, rights
from raftd.jobs.policy import PolicyChange
from raftd.limits import (
    CHANGES_PER_OPERATION,
    CREDIT,
    DIGEST_BYTES,
    ERROR_CHARACTERS,
    JOBS_PER_OPERATION,
    JOBS_PER_PUT,
    JOBS_PER_RESERVE,
    KEY_CHARACTERS,
    KICKED_JOBS,
    PATTERN_CHARACTERS,
    POLICIES_PER_OPERATION,
    RESULT_BYTES,
    SALT_BYTES,
    SCHEDULE_CHARACTERS,
    SEARCH_CHARACTERS,
    UNIQUE_CHARACTERS,
    USER_CHARACTERS,
)
from raftd.wire.line import is_tube_name
from raftd.wire.policy import TUBE_NAME, find_policy_problem
from raftd.wire.schedule import SCHEDULE_NAME, is_schedule_name

#: Maximum number of tubes in a reserve or a subscription.
TUBES_PER_REQUEST = 100
_U32 = 0xFFFF_FFFF
_MAX_MS = _U32 * 1000
_MAX_ID = (1 << 63) - 1
_FINGERPRINT_BYTES = 64
_MAX_CRON_CHARACTERS = 200
_MIN_EVERY_MS = 100

_USER = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{USER_CHARACTERS - 1}}}")
_USER_NAME = (
    f"1 to {USER_CHARACTERS} of the characters A-Z a-z 0-9 . _ - with a leading letter or digit"
)
INVALID_USER = f"user: must be {_USER_NAME}"
INVALID_PATTERN = "tubes: must be a tube name, which can contain one * as a wildcard"
INVALID_TUBE = f"tube: must be {TUBE_NAME}"


def find_problem(operation: operations.Operation) -> str:
    """Return the reason why nodes reject the operation, or "" if it is valid."""
    match operation:
        case operations.Put(tube=tube, jobs=jobs, key=key, fingerprint=fingerprint):
            if len(key) > KEY_CHARACTERS or len(fingerprint) > _FINGERPRINT_BYTES:
                return (
                    f"key: must have at most {KEY_CHARACTERS} characters, and a fingerprint of at "
                    f"most {_FINGERPRINT_BYTES} bytes"
                )
            problem = (
                _check_tube(tube)
                or _check_count("jobs", len(jobs), JOBS_PER_PUT)
                or next(filter(None, map(_check_job, jobs)), "")
            )
            return problem or (
                _check_unique(operation.unique, len(jobs)) if operation.unique is not None else ""
            )
        case operations.Reserve(tubes=tubes, count=count, timeout_ms=timeout_ms):
            return (
                _check_tubes(tubes)
                or _check_count("count", count, JOBS_PER_RESERVE)
                or _check_time("timeout_ms", timeout_ms or 0)
            )
        case operations.Subscribe(tubes=tubes, credit=credit, concurrency=concurrency):
            return (
                _check_tubes(tubes)
                or _check_range("credit", credit, CREDIT)
                or _check_range("concurrency", concurrency, CREDIT)
            )
        case operations.Flow(
            subscription=id, received=received, credit=credit, concurrency=concurrency
        ):
            return (
                _check_id(id)
                or _check_range("received", received, _MAX_ID)
                or _check_range("credit", credit, CREDIT)
                or _check_range("concurrency", concurrency, CREDIT)
            )
        case operations.Cancel(ask=id):
            return _check_id(id)
        case operations.Release(delay_ms=delay_ms, pri=pri):
            return (
                _check_reservations(operation.jobs)
                or _check_time("delay_ms", delay_ms)
                or _check_range("pri", pri or 0, _U32)
            )
        case operations.Fail(delay_ms=delay_ms, error=error):
            return (
                _check_reservations(operation.jobs)
                or _check_time("delay_ms", delay_ms)
                or _check_error(error)
            )
        case operations.Bury(pri=pri, error=error):
            return (
                _check_reservations(operation.jobs)
                or _check_range("pri", pri or 0, _U32)
                or _check_error(error)
            )
        case operations.Delete(jobs=jobs, result=result):
            return _check_reservations(jobs) or (
                f"result: must have at most {RESULT_BYTES:,} bytes"
                if len(result) > RESULT_BYTES
                else ""
            )
        case operations.Touch():
            return _check_reservations(operation.jobs)
        case operations.KickJobs(jobs=ids):
            return _check_reservations([(id, 0) for id in ids])
        case operations.Kick(tube=tube, count=count):
            return _check_tube(tube) or _check_count("count", count, KICKED_JOBS)
        case operations.Pause(tube=tube, pause_ms=pause_ms):
            return _check_tube(tube) or _check_time("pause_ms", pause_ms)
        case operations.Replay(which=selection, to=to, after=after):
            return (
                find_selection_problem(selection)
                or (_check_tube(to) if to else "")
                or _check_range("after", after, _MAX_ID)
            )
        case operations.Clear(tube=tube, up_to=up_to, after=after):
            return (
                _check_tube(tube)
                or _check_range("up_to", up_to, _MAX_ID)
                or _check_range("after", after, _MAX_ID)
            )
        case operations.SetSchedule(name=name, plan=plan, version=version):
            return (
                _check_schedule(name)
                or _check_range("version", version or 0, _MAX_ID)
                or (_check_plan(plan) if plan is not None else "")
            )
        case operations.PauseSchedule(name=name) | operations.RunSchedule(name=name):
            return _check_schedule(name)
        case operations.SetPolicies(changes=changes):
            return _check_changes(changes)
        case operations.Declare(tube=tube) | operations.Undeclare(tube=tube):
            return _check_tube(tube)
    return ""


def _check_schedule(name: str) -> str:
    return (
        ""
        if is_schedule_name(name)
        else f"name: must be 1 to {SCHEDULE_CHARACTERS} of the characters {SCHEDULE_NAME}"
    )


def _check_plan(plan: operations.Plan) -> str:
    if len(plan.cron) > _MAX_CRON_CHARACTERS or len(plan.zone) > _MAX_CRON_CHARACTERS:
        return f"cron, zone: must have at most {_MAX_CRON_CHARACTERS} characters"
    if plan.every_ms and not _MIN_EVERY_MS <= plan.every_ms <= _MAX_MS:
        return f"every_ms: must be {_MIN_EVERY_MS} to {_MAX_MS}"
    return (
        _check_tube(plan.tube) or _check_job(plan.job) or _check_range("at_ms", plan.at_ms, _MAX_ID)
    )


def find_selection_problem(selection: operations.Selection) -> str:
    """Return the reason why nodes reject the selection, or "" if it is valid."""
    problem = _check_tube(selection.tube) or (
        _check_tube(selection.origin) if selection.origin else ""
    )
    if len(selection.error) > SEARCH_CHARACTERS:
        problem = problem or f"error: must have at most {SEARCH_CHARACTERS} characters"
    numbers = {
        "from_ms": selection.from_ms,
        "before_ms": selection.before_ms,
        "up_to": selection.up_to,
    }
    return problem or next(
        filter(None, (_check_range(name, number, _MAX_ID) for name, number in numbers.items())), ""
    )


def _check_job(job: operations.NewJob) -> str:
    return (
        _check_range("pri", job.pri, _U32)
        or _check_time("delay_ms", job.delay_ms)
        or _check_time("ttr_ms", job.ttr_ms)
    )


def _check_changes(changes: list[PolicyChange]) -> str:
    problem = _check_count("changes", len(changes), POLICIES_PER_OPERATION)
    if not problem and len({change.tube for change in changes}) < len(changes):
        problem = "changes: must not contain the same tube twice"
    for change in changes:
        problem = (
            problem
            or _check_tube(change.tube)
            or (find_policy_problem(change.policy) if change.policy is not None else "")
        )
        problem = problem or _check_range("version", change.version or 0, _MAX_ID)
    return problem


def find_access_problem(changes: list[rights.Change]) -> str:
    """Return the reason why nodes reject the changes, or "" if they are valid."""
    return _check_count("changes", len(changes), CHANGES_PER_OPERATION) or next(
        filter(None, map(_check_change, changes)), ""
    )


def _check_change(change: rights.Change) -> str:
    problem = "" if is_user_name(change.user) else INVALID_USER
    match change:
        case rights.AddGrant(grant=grant) | rights.RemoveGrant(grant=grant):
            if grant.right is rights.Right.OPERATE and grant.tubes != rights.ALL_TUBES:
                problem = (
                    problem or "operate: applies to the whole cluster and requires the pattern *"
                )
            problem = problem or ("" if is_pattern(grant.tubes) else INVALID_PATTERN)
        case rights.AddToken(token=token, digest=digest, lifetime_ms=lifetime_ms):
            problem = problem or ("" if is_user_name(token) else f"token: must be {_USER_NAME}")
            problem = problem or (
                "" if len(digest) == DIGEST_BYTES else f"digest: must have {DIGEST_BYTES} bytes"
            )
            problem = problem or _check_range("lifetime_ms", lifetime_ms, _MAX_ID >> 1)
        case rights.RemoveToken(token=token):
            problem = problem or ("" if is_user_name(token) else f"token: must be {_USER_NAME}")
        case rights.SetPassword(password=password) if password is not None:
            is_valid = len(password.salt) == SALT_BYTES and len(password.digest) == DIGEST_BYTES
            problem = problem or (
                ""
                if is_valid
                else f"password: requires {SALT_BYTES} bytes of salt and {DIGEST_BYTES} of digest"
            )
        case rights.SetQuota(quota=quota):
            problem = (
                problem
                or _check_range("jobs_per_s", quota.jobs_per_s, _U32)
                or _check_range("bytes_per_s", quota.bytes_per_s, _MAX_MS)
            )
            problem = (
                problem
                or _check_range("connections", quota.connections, _U32)
                or _check_range("tubes", quota.tubes, _U32)
            )
    return problem


def is_user_name(name: str) -> bool:
    """Return whether `name` is a valid name for a user or an API token."""
    return name.isascii() and _USER.fullmatch(name) is not None


def is_pattern(pattern: str) -> bool:
    """Return whether `pattern` is a tube name, optionally with one `*` as a wildcard."""
    return 0 < len(pattern) <= PATTERN_CHARACTERS and is_tube_name(pattern.replace("*", "x", 1))


def _check_unique(unique: operations.Unique, jobs: int) -> str:
    if jobs != 1:
        return "unique: requires a single job"
    if not 1 <= len(unique.key) <= UNIQUE_CHARACTERS:
        return f"unique: must have 1 to {UNIQUE_CHARACTERS} characters"
    return _check_time("for_ms", unique.for_ms)


def _check_error(text: str) -> str:
    return (
        f"error: must have at most {ERROR_CHARACTERS} characters"
        if len(text) > ERROR_CHARACTERS
        else ""
    )


def _check_reservations(jobs: list[operations.Held]) -> str:
    is_invalid = not all(0 <= id <= _MAX_ID and 0 <= token <= _MAX_ID for id, token in jobs)
    return _check_count("jobs", len(jobs), JOBS_PER_OPERATION) or (
        "jobs: ids and tokens must be between 0 and 2^63 - 1" if is_invalid else ""
    )


def _check_tubes(tubes: list[str]) -> str:
    return _check_count("tubes", len(tubes), TUBES_PER_REQUEST) or next(
        filter(None, map(_check_tube, tubes)), ""
    )


def _check_tube(tube: str) -> str:
    return "" if is_tube_name(tube) else INVALID_TUBE


def _check_id(id: int) -> str:
    return _check_range("id", id, _MAX_ID)


def _check_count(name: str, count: int, maximum: int) -> str:
    return "" if 1 <= count <= maximum else f"{name}: number must be 1 to {maximum}"


def _check_time(name: str, time_ms: int) -> str:
    return _check_range(name, time_ms, _MAX_MS)


def _check_range(name: str, number: int, maximum: int) -> str:
    return "" if 0 <= number <= maximum else f"{name}: must be 0 to {maximum}"
