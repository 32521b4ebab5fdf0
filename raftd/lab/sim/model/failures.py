"""Reference model of the rule for failed attempts (I62).

A session's `delivered` is the highest token that its closed connections can have delivered, or None
if that is unknown. Its `absent` is the time since which its worker may be lost, or 0.
"""

from typing import Any

from raftd.lab.sim.model import budgets, groups, policies, sizes, tracking
from raftd.lab.sim.model.auth import users
from raftd.lab.sim.model.steps import headroom

LEVEL = 10
_ABSENCES_LEVEL = 12
_MAX_ERROR = 1_024
_FIRST_DELAY_MS = 100
_LONGEST_DELAY_MS = 3_600_000

Model = Any  # avoids a circular import
Job = dict[str, Any]
Session = dict[str, Any]


def keep_error(model: Model, job: Job, error: str) -> None:
    if error:
        model.errors[job["id"]] = error[:_MAX_ERROR]
        model.error_stored(job)
        is_limited = model.is_memory_low and model.level < budgets.LEVEL
        if is_limited and sizes.count_error_bytes(model.errors) > model.max_error_bytes:
            del model.errors[job["id"]]


def find_absence(model: Model, session: Session) -> int:
    """Return the `absent` of a session whose client is silent or disconnected."""
    return int(session["absent"] or model.now_ms) if model.level >= _ABSENCES_LEVEL else 0


def find_default_delay(model: Model, job: Job, absent_ms: int = 0) -> int:
    """Return the default backoff of a reserved job that fails again, or else 0."""
    count = policies.attempts(job) + 1
    if model.level < LEVEL or count == 1 or policies.policy_field(model, job, "backoff"):
        return 0
    run_ms = tracking.find_run_ms(model, job)
    if absent_ms:
        run_ms = min(run_ms, max(absent_ms - job["started"], 0))
    backoff = {
        "backoff": [max(run_ms, _FIRST_DELAY_MS)],
        "factor": 2_000,
        "longest": max(2 * run_ms, _LONGEST_DELAY_MS),
    }
    return policies.delay(backoff, job["id"], count)


def postpone(model: Model, job: Job, delay_ms: int, error: str) -> None:
    """End an attempt whose next step lacks room."""
    until_ms = model.now_ms + min(max(tracking.find_run_ms(model, job), 1_000), 300_000)
    model.gives_way[job["tube"]] = max(model.gives_way.get(job["tube"], 0), until_ms)
    groups.make_retry(model, job, is_postponed=True)
    policies.update_ttl_after_failure(model, job)
    keep_error(model, job, error)
    model.error_stored(job)
    job["releases"] += 1
    backoff = {
        "backoff": [1_000],
        "factor": 2_000,
        "longest": headroom.find_longest_delay(model, job),
    }
    job["delay"] = delay_ms or policies.delay(backoff, job["id"], job["releases"])
    policies.requeue(model, job, job["delay"])


def interrupt(
    model: Model,
    job: Job,
    holder: Session,
    error: str,
    is_prefetched: bool,
    is_time_limit: bool = False,
) -> None:
    """End an attempt whose worker is lost or too slow. `holder` is empty for a token alone."""
    is_connection = bool(holder) and holder["key"][0] != 0
    is_beanstalkd = is_connection and job["tube"] not in model.policies and not is_time_limit
    has_started = is_time_limit or not is_prefetched or (model.level >= LEVEL and job["fails_at"])
    is_known = model.level >= LEVEL and not holder.get("connection")
    delivered = holder.get("delivered") if is_known else None
    if not has_started or (delivered is not None and job["token"] > delivered):
        is_hidden = is_beanstalkd and not model.is_memory_low
        job["ignored_attempts" if is_hidden else "releases"] += 1
        job["has record"] |= is_hidden
        policies.requeue(model, job, 0)
        return
    if job["stop time"] and model.now_ms >= job["fails_at"]:
        error = tracking.describe_time_limit(job)
    if model.level >= LEVEL:
        model.spend(model.cost["eviction"])
    job["ended by"] = holder.get("closed by", users.identity(model, holder.get("login")))
    tracking.record_failure(model, job, error, "", holder.get("name", job["worker"]))
    if is_time_limit or model.level >= LEVEL:
        keep_error(model, job, error)
    delay_ms = 0 if is_beanstalkd else find_default_delay(model, job, holder.get("absent", 0))
    job["delay"] = delay_ms or job["delay"]
    if not is_beanstalkd:
        groups.make_retry(model, job)
    policies.job_failed(model, job, delay_ms)
