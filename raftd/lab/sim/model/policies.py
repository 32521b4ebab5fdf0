"""Reference model of tube policies, used by `queue.py`.

A policy is a dict that holds the fields from its log entry, its version and its rate limiter state.
Each job's policy record is stored in the job itself (`_NEW_POLICY_RECORD`).
"""

from itertools import zip_longest
from math import ceil
from typing import Any
from zlib import crc32

from raftd.lab.sim.model import dependencies, groups, history, tracking
from raftd.lab.sim.model.tubes import tube_expiry as leases

# Reply tags (`raftd/protocol/schema/replies.py`).
TUBE_FULL, POLICIES_SET, POLICY_REFUSED, REPLAYED = 31, 32, 33, 34
_NOT_FOUND, OUT_OF_MEMORY = 10, 16
# Command tags.
_DELETE, _KICK_JOB = 7, 12

_FIELDS = (
    "max_attempts",
    "backoff",
    "factor",
    "longest",
    "dead_letter",
    "ttl",
    "on_expire",
    "max_jobs",
    "max_bytes",
    "overflow",
    "rate",
    "burst",
    "concurrency",
    "retain",
    "default_ttr",
    "default_pri",
    "expires",
    "time_limit",
    "group_concurrency",
    "ordered",
    "holds",
    "max_wait",
    "history",
    "dead_ttl",
    "exact_rate",
    "discards",
    "default_burst",
)
_RATE_FIELDS = ("rate", "exact_rate", "burst", "default_burst")
#: Policies that the simulated clients set, as arguments of `Policy`.
EXAMPLES: tuple[dict[str, Any], ...] = (
    {"max_attempts": 1, "dead_letter": "dead"},
    {"max_attempts": 2, "backoff_ms": (200, 1_000), "ttl_ms": 1_200},
    {"ttl_ms": 2_000},
    {"ttl_ms": 1_000, "on_expire": "dead_letter", "dead_letter": "dead", "max_attempts": 3},
    {"max_jobs": 3},
    {"max_jobs": 5, "overflow": "drop_oldest"},
    {"max_bytes": 200, "overflow": "dead_letter_oldest", "dead_letter": "dead"},
    {"rate": 5_000, "burst": 2, "retain_ms": 3_000},
    {
        "concurrency": 1,
        "max_attempts": 2,
        "backoff_ms": (100,),
        "backoff_factor": 3_000,
        "backoff_max_ms": 2_000,
    },
    {"time_limit_ms": 800, "max_attempts": 2, "dead_letter": "dead", "max_wait_ms": 500},
    {"has_history": True, "retain_ms": 2_000, "max_attempts": 1, "dead_letter": "dead"},
    {"has_history": True, "retain_ms": 60_000, "ttl_ms": 1_500},
    {"dead_ttl_ms": 1_500, "max_attempts": 1, "has_history": True, "retain_ms": 3_000},
    {"dead_ttl_ms": 700, "max_attempts": 1, "dead_letter": "dead"},
    {"discards_results": True},
    {"rate": 4_286, "exact_rate": 30 / 7, "has_default_burst": True},
    {"rate": 1, "exact_rate": 1 / 3_600, "burst": 8},
)
#: Policies for groups, which the clients set with a separate request.
GROUP_EXAMPLES: tuple[dict[str, Any], ...] = (
    {},
    {"group_concurrency": 1},
    {"discards_results": True},
    {"group_concurrency": 2, "max_attempts": 1, "retain_ms": 3_000},
    {"is_ordered": True, "backoff_ms": (300,)},
    {"max_attempts": 1, "retain_ms": 3_000},
    {"max_attempts": 1, "retain_ms": 3_000, "dead_letter": "dead"},
    {"is_ordered": True, "max_jobs": 6, "overflow": "dead_letter_oldest", "dead_letter": "dead"},
    {"is_ordered": True, "holds_on_dead": True, "max_attempts": 1, "retain_ms": 3_000},
    {"is_ordered": True, "holds_on_dead": True, "max_attempts": 1, "dead_letter": "dead"},
)
_MAX_POLICIES = 10_000
_MAX_TUBES = 8
_MAX_SCANNED = 4_000
_MAX_REPLAYED = 200
_UNIQUE_LEVEL = 7
_RETRY_EXPIRY_LEVEL = 11
RESULTS_LEVEL = 13
_NEW_POLICY_RECORD = {
    "ignored_attempts": 0,
    "expires": 0,
    "expired": False,
    "dead_reason": "",
    "died": 0,
    "attempts": 0,
    "origin": "",
    "unique": "",
    "unique_until": 0,
    "until_reserved": False,
}

Model = Any  # avoids a circular import
Job = dict[str, Any]


def new_job() -> Job:
    return dict(_NEW_POLICY_RECORD)


def policy_record(job: Job) -> list[Any]:
    return [job[name] for name in _NEW_POLICY_RECORD]


def policy_field(model: Model, job: Job, field: str) -> Any:
    """Return a policy field for the job's tube, or None if the tube has no policy."""
    return model.policies.get(job["tube"], {}).get(field)


# -- changes ------------------------------------------------------------------------------------


def set_all(model: Model, changes: list[Any]) -> list[Any]:
    declarations = {change[0]: change[3:] or [None, False] for change in changes}
    changes = [change[:3] for change in changes]
    new = [tube for tube, policy, _ in changes if policy is not None and tube not in model.policies]
    refusal: list[Any] | None = model.refuse_tubes(len(new))
    if refusal:
        return refusal
    for tube, _, version in changes:
        current_version = model.policies[tube]["version"] if tube in model.policies else 0
        if version is not None and version != current_version:
            return [POLICY_REFUSED, "conflict", tube, current_version]
    targets = {tube: policy["dead_letter"] for tube, policy in model.policies.items()}
    targets |= {tube: "" if policy is None else policy[4] for tube, policy, _ in changes}
    for tube, _, _ in changes:
        path = [tube]
        while targets.get(path[-1]):
            path.append(targets[path[-1]])
            if path[-1] == tube or len(path) > _MAX_TUBES + 1:
                return [POLICY_REFUSED, "circle", tube, 0]
    if new and len(model.policies) + len(new) > _MAX_POLICIES:
        return [POLICY_REFUSED, "too-many", changes[0][0], 0]
    model.last_version += 1
    for tube, policy, _ in changes:
        if policy is not None:
            fields: dict[Any, Any] = dict(zip_longest(_FIELDS, policy, fillvalue=0))
            earlier = model.policies.get(tube, {})
            is_same = all(earlier.get(name) == fields[name] for name in _RATE_FIELDS)
            kept = (
                {name: earlier[name] for name in ("next", "limited")}
                if is_same
                else {"next": 0, "limited": None}
            )
            base = measure_tube(model, tube) if model.level >= 9 else (0, 0)
            declaration, is_override = declarations[tube]
            fields["declaration"] = earlier.get("declaration") if is_override else declaration
            fields |= {"version": model.last_version, "base": base, **kept}
            model.policies[tube] = fields
        elif model.policies.pop(tube, None) is None:
            continue
        leases.reset(model, tube)
        groups.policy_changed(model, tube)
        model.dispatch(tube)
        model.drop_unused_tubes()
    return [POLICIES_SET, model.last_version]


# -- rate and concurrency -----------------------------------------------------------------------


def is_limited(model: Model, tube: str) -> bool:
    policy = model.policies.get(tube)
    if policy is None:
        return False
    is_at_limit = (
        policy["concurrency"] and len(model.in_state("reserved", tube)) >= policy["concurrency"]
    )
    is_updating = tube in model.groups and model.groups[tube]["due"] is not None
    return bool(policy["limited"] is not None or is_at_limit or is_updating)


def consume_rate_token(model: Model, tube: str) -> None:
    policy = model.policies.get(tube)
    if policy is None or not policy["rate"]:
        return
    token_us = 10**9 // policy["rate"]
    if policy["exact_rate"]:
        token_us = round(10**6 / policy["exact_rate"])
    if policy["default_burst"]:
        gap_us = 10**6 / (policy["exact_rate"] or policy["rate"] / 1000)
        token_us = ceil(gap_us + min(gap_us, 10**6) * 80_000 / 10**6)
    policy["next"] = max(policy["next"], model.now_ms * 1000) + token_us
    until = (policy["next"] - (policy["burst"] - 1) * token_us) // 1000
    if policy["default_burst"]:
        until = (policy["next"] + 999) // 1000 - 80
    if until > model.now_ms:
        policy["limited"] = until


# -- size limits --------------------------------------------------------------------------------


def measure_tube(model: Model, tube: str) -> tuple[int, int]:
    sizes = [len(job["body"]) for job in model.jobs.values() if job["tube"] == tube]
    return len(sizes), sum(sizes)


def make_room(model: Model, tube: str, jobs: int, size: int) -> bool:
    to_remove = _select_evicted(model, tube, jobs, size)
    return to_remove is not None and _evict(model, tube, to_remove)


def make_room_in_all(model: Model, growth: dict[str, tuple[int, int]]) -> bool:
    dead_lettering = [
        tube
        for tube in growth
        if model.policies.get(tube, {}).get("overflow") == "dead_letter_oldest"
    ]
    if not all(make_room(model, tube, *growth[tube]) for tube in dead_lettering):
        return False
    selected = {}
    for tube, (jobs, size) in growth.items():
        to_remove = _select_evicted(model, tube, jobs, size)
        if to_remove is None or (to_remove and tube in dead_lettering):
            return False
        selected[tube] = to_remove
    return all(_evict(model, tube, selected[tube]) for tube in growth)


def _select_evicted(model: Model, tube: str, jobs: int, size: int) -> list[Job] | None:
    policy = model.policies.get(tube)
    if policy is None or fits(model, tube, [], jobs, size):
        return []
    if policy["overflow"] == "reject":
        return None
    ready = sorted(model.in_state("ready", tube), key=lambda job: (-job["pri"], job["id"]))
    existing = sum(job["tube"] == tube for job in model.jobs.values())
    if policy["max_jobs"] and existing + jobs - policy["max_jobs"] > len(ready):
        return None
    cost = model.cost["eviction"]
    max_removed = jobs + max(0, model.remaining_units) // cost
    to_remove: list[Job] = []
    while not fits(model, tube, to_remove, jobs, size) and len(to_remove) < min(
        max_removed, len(ready)
    ):
        to_remove.append(ready[len(to_remove)])
    if not fits(model, tube, to_remove, jobs, size):
        model.spend(max(0, len(to_remove) - jobs) * cost)
        return None
    model.work_units += min(len(to_remove), jobs) * cost
    model.spend(max(0, len(to_remove) - jobs) * cost)
    return to_remove


def _evict(model: Model, tube: str, to_remove: list[Job]) -> bool:
    if not to_remove:
        return True
    policy = model.policies[tube]
    if policy["overflow"] == "dead_letter_oldest" and not _dead_letter_has_room(
        model, tube, to_remove
    ):
        return False
    for job in to_remove:
        job["state"] = "dequeued"
    for job in to_remove:
        if policy["overflow"] == "dead_letter_oldest":
            dead_letter(model, job, "overflow")
        else:
            model.ended["dropped"] += 1
            model.remove(job, "dropped")
    return True


def fits(model: Model, tube: str, excluded: list[Job], jobs: int, size: int) -> bool:
    policy = model.policies[tube]
    existing = [job for job in model.jobs.values() if job["tube"] == tube and job not in excluded]
    has_room = not policy["max_jobs"] or len(existing) + jobs <= policy["max_jobs"]
    return has_room and (
        not policy["max_bytes"]
        or sum(len(job["body"]) for job in existing) + size <= policy["max_bytes"]
    )


def has_room(model: Model, tube: str, size: int) -> bool:
    return tube not in model.policies or fits(model, tube, [], 1, size)


def _dead_letter_has_room(model: Model, tube: str, jobs: list[Job]) -> bool:
    target = model.policies[tube]["dead_letter"]
    if target not in model.policies:
        return True
    size = sum(len(job["body"]) for job in jobs)
    if model.policies[target]["overflow"] == "drop_oldest":
        return make_room(model, target, len(jobs), size)
    return fits(model, target, [], len(jobs), size)


def _find_ttl(model: Model, job: Job) -> int:
    if tracking.must_clean_up(model, job):
        return 0
    return min(filter(None, (job["ttl"], policy_field(model, job, "ttl"))), default=0)


def start_ttl(model: Model, job: Job, expires_ms: int = 0) -> None:
    if ttl := _find_ttl(model, job):
        job |= {"expires": expires_ms or model.now_ms + ttl, "has record": True}
    if ttl and job["ttl"] and model.level >= _RETRY_EXPIRY_LEVEL:
        own_ms = expires_ms or model.now_ms + job["ttl"]
        if job["own expiry"] or own_ms != job["created"] + job["ttl"]:
            job["own expiry"] = own_ms


def _is_exempt_as_retry(model: Model, job: Job) -> bool:
    is_limited = bool(policy_field(model, job, "max_attempts"))
    return is_limited and policy_field(model, job, "on_expire") == "discard"


def start_ttl_of_retry(model: Model, job: Job) -> None:
    if model.level >= _RETRY_EXPIRY_LEVEL:
        if _is_exempt_as_retry(model, job):
            job["expires"] = job["ttl"] and model.now_ms + job["ttl"]
        else:
            start_ttl(model, job)


def update_ttl_after_failure(model: Model, job: Job) -> None:
    if tracking.DEPARTURES_LEVEL <= model.level < _RETRY_EXPIRY_LEVEL:
        job |= {"expires": 0, "expired": False}
    elif model.level >= _RETRY_EXPIRY_LEVEL and job["expires"] and _is_exempt_as_retry(model, job):
        own_ms = job["ttl"] and (job["own expiry"] or job["created"] + job["ttl"])
        if not own_ms or own_ms > max(job["expires"], model.now_ms):
            job |= {"expires": own_ms if _find_ttl(model, job) else 0, "expired": False}


def is_overdue(model: Model, job: Job) -> bool:
    is_due = 0 < job["expires"] <= model.now_ms and not job["expired"]
    return bool(is_due and model.level >= _RETRY_EXPIRY_LEVEL)


def find_ttl_left(model: Model, job: Job) -> int | None:
    if model.level < tracking.DEPARTURES_LEVEL or not job["expires"] or not _find_ttl(model, job):
        return None
    return max(0, int(job["expires"] - model.now_ms))


def job_kicked(model: Model, job: Job) -> None:
    if job["tube"] not in model.policies and not job["dead_reason"] and not job["ttl"]:
        return
    job |= {
        "expires": 0,
        "expired": False,
        "ignored_attempts": job["reserves"] - job["releases"] - job["buries"],
    }
    job["has record"] |= job["ignored_attempts"] != 0
    if job["origin"] == job["tube"]:
        _revive(model, job)
    start_ttl(model, job)


# -- unique keys --------------------------------------------------------------------------------


def find_unique_job(model: Model, tube: str, key: str) -> Job | None:
    jobs: list[Job] = list(model.jobs.values())
    for job in jobs:
        if job["tube"] == tube and job["unique"] == key and not job["dead_reason"]:
            if _has_expired_key(model, job):
                free_unique_key(job)
                return None
            return job
    return None


def set_unique_key(model: Model, job: Job, key: str, until_reserved: bool, for_ms: int) -> None:
    job |= {
        "has record": True,
        "unique": key,
        "until_reserved": until_reserved,
        "unique_until": model.now_ms + for_ms if for_ms else 0,
    }


def job_reserved(job: Job) -> None:
    if job["until_reserved"]:
        free_unique_key(job)


def free_unique_key(job: Job) -> None:
    job |= {"unique": "", "unique_until": 0, "until_reserved": False}


def _has_expired_key(model: Model, job: Job) -> bool:
    return 0 < int(job["unique_until"]) <= int(model.now_ms)


def _is_key_taken(model: Model, job: Job, tube: str) -> bool:
    if not job["unique"] or _has_expired_key(model, job):
        return False
    if holder := history.find_lasting_holder(model, tube, job["unique"]):
        return bool(holder != job["id"])
    other = find_unique_job(model, tube, job["unique"])
    return other is not None and other is not job


def is_outdated(model: Model, job: Job, tube: str) -> bool:
    """Return whether a replaced job is dead, and must not return to `tube`."""
    if not job["dead_reason"] or not job["replacement"]:
        return False
    newer = model.jobs.get(job["replacement"])
    is_there = newer is not None and (newer["origin"] or newer["tube"]) == tube
    return is_there or _is_key_taken(model, job, tube)


def _revive(model: Model, job: Job) -> None:
    """Clear a job's dead state. Drop its unique key if the key has expired or been reused."""
    loses_key = _has_expired_key(model, job) or _is_key_taken(model, job, job["tube"])
    if job["dead_reason"]:
        job["replacement"] = 0
    job |= {"dead_reason": "", "origin": "", "died": 0, "attempts": 0, "dead until": 0}
    if loses_key:
        free_unique_key(job)


# -- failures and completion --------------------------------------------------------------------


def attempts(job: Job) -> int:
    failures = job["reserves"] - job["releases"] - job["buries"] - (job["state"] == "reserved")
    return int(failures - job["ignored_attempts"])


def is_last_attempt(model: Model, job: Job) -> bool:
    return 0 < (policy_field(model, job, "max_attempts") or 0) <= attempts(job) + 1


def delay(policy: dict[str, Any], job: int, attempts: int) -> int:
    delays = policy["backoff"]
    if not delays:
        return 0
    if policy["factor"]:
        wait = delays[0]
        for _ in range(attempts - 1):
            wait = min(wait * policy["factor"] // 1000, policy["longest"])
        wait = min(wait, policy["longest"])
    else:
        wait = delays[min(attempts, len(delays)) - 1]
    return int(wait + wait * (crc32(f"{job} {attempts}".encode()) % 201 - 100) // 1000)


def job_failed(model: Model, job: Job, delay_ms: int) -> None:
    job["state"] = "dequeued"
    update_ttl_after_failure(model, job)
    policy = model.policies.get(job["tube"])
    if policy is None:
        requeue(model, job, delay_ms)
    elif policy["max_attempts"] and attempts(job) >= policy["max_attempts"]:
        last_attempt_failed(model, job, "attempts")
    else:
        job["delay"] = delay_ms or delay(policy, job["id"], attempts(job))
        requeue(model, job, job["delay"])


def last_attempt_failed(model: Model, job: Job, reason: str) -> None:
    job["state"] = "dequeued"
    if not tracking.remove_if_cancelled(model, job):
        model.spend(model.cost["eviction"])
        dead_letter(model, job, reason)


def requeue(model: Model, job: Job, delay_ms: int) -> None:
    job["state"] = "dequeued"
    if tracking.remove_if_cancelled(model, job):
        return
    if is_overdue(model, job):
        timed_out(model, job)
    if job["expired"] and _find_ttl(model, job):
        _expire(model, job)
    elif dependencies.is_superseded(model, job) and tracking.must_clean_up(model, job):
        model.begin_cleanup(job)
    elif dependencies.is_superseded(model, job):
        model.remove(job, "superseded")
        if job["tube"] in model.policies:
            model.dispatch(job["tube"])
    else:
        model.enqueue(job, delay_ms)


def timed_out(model: Model, job: Job) -> None:
    if not _find_ttl(model, job):
        job["expires"] = 0
        return
    job["expired"] = True
    if job["state"] in ("ready", "delayed"):
        job["state"] = "dequeued"
        _expire(model, job)


def _expire(model: Model, job: Job) -> None:
    model.ended["expired"] += 1
    model.spend(model.cost["eviction"])
    if policy_field(model, job, "on_expire") == "dead_letter":
        dead_letter(model, job, "expired")
    else:
        model.remove(job, "expired")
        if job["tube"] in model.policies:
            model.dispatch(job["tube"])
        model.drop_unused_tubes()


def dead_letter(model: Model, job: Job, reason: str) -> None:
    tube = job["tube"]
    model.ended["died"] += 1
    model.job_stopped(job)
    job |= {"expires": 0, "expired": False, "ttl": 0, "own expiry": 0}
    job["has record"] = True
    job |= {"dead_reason": reason, "died": model.now_ms, "attempts": attempts(job), "origin": tube}
    dead_ttl_ms = policy_field(model, job, "dead_ttl")
    job["dead until"] = model.now_ms + dead_ttl_ms if dead_ttl_ms else 0
    if model.level < _UNIQUE_LEVEL:
        free_unique_key(job)
    groups.job_stopped(model, job)
    dependencies.job_ended(model, job, "dead")
    target = policy_field(model, job, "dead_letter")
    if not target or not _dead_letter_has_room(model, tube, [job]):
        model.bury(job)
        return
    tracking.append_checkpoint(model, job, "death", tube.encode())
    _move(model, job, target)
    model.enqueue(job, 0)
    model.dispatch(tube)


def _move(model: Model, job: Job, target: str) -> None:
    if model.level < _UNIQUE_LEVEL:
        free_unique_key(job)
    job |= {
        "tube": target,
        "retry since": 0,
        "ignored_attempts": job["reserves"] - job["releases"] - job["buries"],
        "expires": 0,
        "expired": False,
    }
    job["has record"] = True
    groups.job_left(model, job)
    groups.join(model, job)
    model.puts[target] = model.puts.get(target, 0) + 1
    start_ttl(model, job)


def job_finished(model: Model, job: Job, result: bytes, unsent: str, has_steps: bool) -> bool:
    """Store a finished job's result, or record why it is missing. Return whether it is stored."""
    retain = policy_field(model, job, "retain")
    loss = "" if result else unsent
    if policy_field(model, job, "discards") and (result or unsent):
        loss = "not-retained"
    has_steps = has_steps and not policy_field(model, job, "discards")
    is_default = bool(result or has_steps) and not retain and model.level >= RESULTS_LEVEL
    model.result_endings[job["id"]] = loss or ("result-expired" if result else "empty")
    if model.level < RESULTS_LEVEL:
        model.result_endings[job["id"]] = "done"
    if loss and job["parent"] in model.jobs.keys() & model.parents:
        model.parents[job["parent"]].setdefault("loss", loss)
    if (retain or is_default) and not loss:
        failed = job["reserves"] - job["releases"] - job["buries"] - 1 - job["ignored_attempts"]
        has_parent = job["parent"] in model.jobs.keys() & model.parents
        has_parent = has_parent and "lacked" not in model.parents[job["parent"]]
        model.default_results.pop(job["id"], None)
        if is_default:
            model.default_results[job["id"]] = job["parent"] if has_parent else 0
            has_parent = False
        if has_parent and all(row[6] != job["parent"] for row in model.finished.values()):
            model.set_owners[job["parent"]] = job["user"] if model.level >= 10 else ""
        model.finished[job["id"]] = (
            job["tube"],
            failed,
            model.now_ms,
            model.now_ms + (retain or 3_600_000),
            result,
            job["user"] if model.level >= 9 else "",
            job["parent"] if model.level >= 9 and has_parent else 0,
        )
    return bool((retain or is_default) and not loss)


# -- replay of dead and buried jobs -------------------------------------------------------------


def _is_selected(model: Model, selection: list[Any], job: Job) -> bool:
    tube, error, origin, from_ms, before_ms, _ = selection
    if job["tube"] != tube or job["state"] == "reserved":
        return False
    if job["state"] != "buried" and (not job["dead_reason"] or job["origin"] == tube):
        return False
    since = job["died"] if job["dead_reason"] else job["created"]
    if job["state"] == "buried":
        since = max(since, job["buried since"])
    is_in_range = from_ms <= since and (not before_ms or since <= before_ms)
    return bool(
        is_in_range and origin in ("", job["origin"]) and error in model.errors.get(job["id"], "")
    )


def replay(
    model: Model,
    key: tuple[int, int],
    selection: list[Any],
    action: str,
    to: str,
    after: int,
    ids: Any = (),
) -> list[Any]:
    reply = _process_page(
        model,
        after,
        selection[5],
        [id for id in sorted(set(ids) or model.jobs) if id > after][:_MAX_SCANNED],
        lambda job: _is_selected(model, selection, job),
        lambda job: _replay_job(model, key, action, to, job),
    )
    if action == "delete":
        tracking.count_removal(model, selection[0], reply[1])
    return reply


def clear(
    model: Model, key: tuple[int, int], tube: str, state: str, up_to: int, after: int
) -> list[Any]:
    selected = [job["id"] for job in model.in_state(state, tube)]
    ids = sorted(selected if len(selected) < _MAX_SCANNED else model.jobs)
    reply = _process_page(
        model,
        after,
        up_to,
        [id for id in ids if id > after][:_MAX_SCANNED],
        lambda job: job in model.in_state(state, tube),
        lambda job: model.run_line_command(_DELETE, key, job["id"], 0) != [_NOT_FOUND],
    )
    tracking.count_removal(model, tube, reply[1])
    return reply


def _process_page(
    model: Model, after: int, up_to: int, ids: list[int], is_selected: Any, process: Any
) -> list[Any]:
    is_last, last, scanned, done, skipped = len(ids) < _MAX_SCANNED, after, 0, 0, 0
    for id in ids:
        if done + skipped == _MAX_REPLAYED:
            is_last = False
            break
        if up_to and id > up_to:
            is_last = True
            break
        last, scanned = id, scanned + 1
        job = model.jobs.get(id)
        if job is None or not is_selected(job):
            continue
        if process(job):
            done += 1
        else:
            skipped += 1
    model.work_units += scanned * model.cost["tube"] + (done + skipped) * (
        model.cost["kick"] + model.cost["eviction"]
    )
    return [REPLAYED, done, skipped, last, is_last]


def return_to(model: Model, job: Job, tube: str) -> None:
    if tube != job["tube"]:
        _move(model, job, tube)
    _revive(model, job)
    groups.job_replayed(model, job)


def _replay_job(model: Model, key: tuple[int, int], action: str, to: str, job: Job) -> bool:
    if action == "delete":
        model.run_line_command(_DELETE, key, job["id"], 0)
        return True
    target = job["tube"] if action == "kick" else to or job["origin"]
    if model.level >= _UNIQUE_LEVEL and _is_key_taken(model, job, target):
        return False
    if is_outdated(model, job, target) or (not to and tracking.is_handled(model, job, target)):
        return False
    if target == job["tube"]:
        if job["state"] == "ready":
            return False
        model.run_line_command(_KICK_JOB, key, job["id"])
    else:
        tube = job["tube"]
        never_evicts = model.level >= tracking.DEPARTURES_LEVEL and target in model.policies
        if never_evicts and not fits(model, target, [], 1, len(job["body"])):
            return False
        if not target or not make_room(model, target, 1, len(job["body"])):
            return False
        if job["id"] not in model.jobs or job["tube"] != tube or job["state"] == "reserved":
            return False
        job["state"] = "dequeued"
        return_to(model, job, target)
        model.enqueue(job, 0)
    return True
