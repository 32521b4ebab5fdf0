"""Reference model of time limits, cancellations, failures, outcomes and searches.

The data is stored in the job itself (`new_job`). The model remembers the outcomes of all jobs.
"""

import itertools
from typing import Any

_REQUEST_REPLY, _SESSION_REQUEST, _STOP_NOTICE, _JOURNAL_NOTICE = 30, 22, 60, 96
#: Feature level from which failures, outcomes and the start of an attempt are recorded.
LEVEL = 8
DEPARTURES_LEVEL = 10
#: The outcome of each way to leave the queue.
OUTCOMES = {
    "completed": "done",
    "cancelled": "cancelled",
    "replaced": None,
    **dict.fromkeys(("expired", "tube-expired", "parent-expired", "value-expired"), "expired"),
    "dead-expired": "dead",
    **dict.fromkeys(("deleted", "dropped", "superseded"), "removed"),
    **dict.fromkeys(("value-evicted", "value-overwritten"), "removed"),
}
NAMES_LEVEL = 11
_AUDIT_LEVEL = 12
CLEANUP_LEVEL = _LINEAGE_LEVEL = _HANDLED_LEVEL = 13
_MAX_FAILURES = 5
_MAX_FAILURE_LENGTH = 200
_MAX_TRACEBACK = 4_096

Model = Any  # avoids a circular import
Job = dict[str, Any]


def new_job(headers: Any = (), time_limit_ms: int = 0) -> Job:
    return {
        "headers": [list(header) for header in headers],
        "time_limit": time_limit_ms,
        "ancestors": [],
        "cancelled": False,
        "cleanup": "",  # "children" while those are being cancelled, and then "due"
        "handled": False,  # by its parent
        "traceback": "",
        "failures": [],
        # The current attempt: its start, the time at which it fails (or 0), and its progress.
        "has attempt": False,
        "started": 0,
        "fails_at": 0,
        "stop time": 0,  # for which the job stays reserved after that
        "progress": None,
        "lacks room": False,
        "worker": "",  # the name of a connection
    }


def count_header_bytes(headers: list[list[str]]) -> int:
    text = "".join(name + value for name, value in headers)
    return len(text) * (1 if text.isascii() else 4)


def find_ancestors(model: Model, put: Any) -> list[Any]:
    """Return the (id, tube, headers) of the ancestors of a put's jobs."""
    if not put.parent or model.level < _LINEAGE_LEVEL:
        return []
    if (parent := model.jobs.get(put.parent)) is None:
        return list(model.jobs.get(put.running_job, {}).get("ancestors", []))
    own = parent["id"], parent["origin"] or parent["tube"], parent["headers"]
    return [*parent["ancestors"][:15], own]


def find_lineage(model: Model, job: Job) -> list[Any]:
    own = job["id"], job["origin"] or job["tube"], job["headers"]
    return [*job["ancestors"], *[own] * bool(job["headers"] and model.level >= _LINEAGE_LEVEL)]


# -- attempts -----------------------------------------------------------------------------------


def find_time_limit(model: Model, job: Job) -> int:
    return int(job["time_limit"] or model.policies.get(job["tube"], {}).get("time_limit", 0))


def job_reserved(model: Model, job: Job, is_started: bool) -> None:
    job |= {"started": model.now_ms, "fails_at": 0, "stop time": 0, "progress": None}
    job["lacks room"] = False
    job["worker"] = model.sessions.get(job["holder"], {}).get("name", "")
    job["has attempt"] = bool(job["worker"])
    if is_started:
        start(model, job)


def find_run_ms(model: Model, job: Job) -> int:
    return int(min(model.now_ms, job["deadline"], job["fails_at"] or model.now_ms) - job["started"])


def start(model: Model, job: Job, stop_ms: int = 0) -> None:
    if (limit_ms := find_time_limit(model, job)) and not job["fails_at"]:
        job |= {"started": model.now_ms, "fails_at": model.now_ms + limit_ms, "has attempt": True}
    if job["fails_at"] and not job["stop time"]:
        job["stop time"] = stop_ms


def describe_time_limit(job: Job) -> str:
    return f"the time limit of {(job['fails_at'] - job['started']) / 1000:g} s was exceeded"


def report_progress(model: Model, job: Job, fraction: float, text: str = "") -> None:
    job |= {"progress": [fraction, text], "has attempt": True}


def job_touched(model: Model, job: Job) -> None:
    job["has attempt"] |= model.level >= LEVEL
    if model.level < LEVEL:
        job["started"] = model.now_ms
    if job["cancelled"]:
        notify_worker(model, job, "cancelled")


def _find_client(model: Model, job: Job) -> Any:
    """Return the client session that holds a reserved job, or None."""
    node, number = job["holder"] or (None, None)
    return model.clients.get(number) if node == 0 else None


def find_worker(model: Model, job: Job) -> Any:
    return (_find_client(model, job) or {"name": job["worker"]})["name"]


def notify_worker(model: Model, job: Job, reason: str) -> None:
    _send_notice(model, job, [_STOP_NOTICE, job["id"], job["token"], reason])


def report_signal(model: Model, job: Job) -> None:
    if job["state"] == "reserved" and model.level >= CLEANUP_LEVEL:
        _send_notice(
            model, job, [_JOURNAL_NOTICE, job["id"], job["token"], len(job["checkpoints"])]
        )


def _send_notice(model: Model, job: Job, notice: list[Any]) -> None:
    client = _find_client(model, job)
    if client is not None and client["connection"] is not None:
        reply = [_REQUEST_REPLY, 0, notice]
        model.add_reply(client["connection"], [_SESSION_REQUEST, client["token"], 0], reply)


def record_failure(
    model: Model, job: Job, error: str, traceback: str = "", worker: str | None = None
) -> None:
    """Record a failed attempt. `worker` defaults to the name of the client that holds the job."""
    if model.level < LEVEL or (model.is_memory_low and model.level < 10):
        return
    model.error_stored(job)
    if worker is None:
        worker = find_worker(model, job)
    failures = [*job["failures"], [model.now_ms, worker, error[:_MAX_FAILURE_LENGTH]]]
    job |= {"failures": failures[-_MAX_FAILURES:], "traceback": traceback[-_MAX_TRACEBACK:]}


# -- cancellations and outcomes -----------------------------------------------------------------


def _has_begun(model: Model, job: Job) -> bool:
    own = [name for name in job["checkpoints"] if not name.startswith(("signal", "mailbox"))]
    return model.level >= CLEANUP_LEVEL and bool(own or job["awaits"])


def append_checkpoint(model: Model, job: Job, kind: str, body: bytes = b"") -> None:
    """Record a death or a kick in the journal of a job that has begun its steps."""
    names = (f"{kind}#{number}:" if number > 1 else f"{kind}:" for number in itertools.count(1))
    if _has_begun(model, job):
        name = next(name for name in names if name not in job["checkpoints"])
        job["checkpoints"][name] = [model.now_ms, 0, body, b""]


def needs_cleanup(job: Job) -> bool:
    return bool(job["cleanup"]) and not job["dead_reason"]


def must_clean_up(model: Model, job: Job) -> bool:
    return _has_begun(model, job) and not job["dead_reason"]


def _has_handler_begun(job: Job) -> bool:
    """Return whether a dead letter has a checkpoint of the task of its dead letter tube."""
    kinds: list[str] = []
    for name, (time_ms, _, body, _) in job["checkpoints"].items():
        kind = name.partition(":")[0].partition("#")[0]
        if (kind, body) == ("death", job["origin"].encode()):
            kinds.clear()
        elif time_ms >= job["died"]:
            kinds.append(kind)
    is_dead_letter = job["origin"] not in ("", job["tube"])
    return is_dead_letter and bool(set(kinds) - {"signal", "mailbox", "death"})


def failure_stored(model: Model, job: Job, name: str) -> None:
    body = job["checkpoints"].get(name.replace("failure", "child", 1), [0, 0, b""])[2]
    for child in model.jobs.values():
        is_child = job["id"] in (child["parent"], child["former parent"])
        if is_child and body == b"%d" % child["id"] and model.level >= _HANDLED_LEVEL:
            child["handled"] = True


def is_handled(model: Model, job: Job, target: str) -> bool:
    returns = target == (job["origin"] or job["tube"]) and model.level >= _HANDLED_LEVEL
    return returns and (job["handled"] or _has_handler_begun(job))


def cancel(model: Model, job: Job) -> None:
    is_stopped = job["dead_reason"] or job["state"] == "buried"
    if job["cleanup"] and not is_stopped:
        return
    has_failed, job["cleanup"] = job["cleanup"], ""
    was_cancelled, job["cancelled"] = job["cancelled"], True
    if job["state"] != "reserved":
        if _has_begun(model, job) and not has_failed and not _has_handler_begun(job):
            model.begin_cleanup(job)
            model.drop_unused_tubes()
        else:
            end_as_cancelled(model, job, dispatches=model.level < DEPARTURES_LEVEL)
    elif not was_cancelled:
        notify_worker(model, job, "cancelled")
        if must_clean_up(model, job):
            job |= {"unique": "", "unique_until": 0, "until_reserved": False}


def remove_if_cancelled(model: Model, job: Job) -> bool:
    if not job["cancelled"]:
        return False
    if must_clean_up(model, job):
        model.begin_cleanup(job)
    else:
        end_as_cancelled(model, job)
    return True


def end_as_cancelled(model: Model, job: Job, dispatches: bool = True) -> None:
    model.remove(job, "cancelled")
    if dispatches and job["tube"] in model.policies:
        model.dispatch(job["tube"])
    model.drop_unused_tubes()


def job_removed(model: Model, job: Job, outcome: str) -> None:
    if model.level >= LEVEL:
        model.inherited.discard(job["id"])
        is_dead = job["dead_reason"] != ""
        model.endings[job["id"]] = (job["origin"], "dead") if is_dead else (job["tube"], outcome)


def find_outcome(model: Model, id: int, result: bytes | None) -> list[str]:
    """Return the outcome of a job and its tube, for a client that can read all tubes.

    `result` is the result that the client received. It is None if the result is missing.
    """
    if result == b"" and model.result_endings.get(id) == "empty" and id not in model.jobs:
        return [model.endings[id][1], model.endings[id][0]]
    if result is not None:
        is_stored = id in model.finished and model.finished[id][4] == result
        return ["done", model.finished[id][0]] if is_stored else ["no such result"]
    if (job := model.jobs.get(id)) is not None:
        is_dead = job["dead_reason"] or job["state"] == "buried"
        return ["dead" if is_dead else "pending", job["origin"] or job["tube"]]
    if id in model.endings:
        return [model.endings[id][1], model.endings[id][0]]
    return ["unknown", ""]


# -- searches -----------------------------------------------------------------------------------


def find_jobs(model: Model, search: list[Any], after: int, up_to: int) -> list[int]:
    """Return the ids of the matching jobs in (`after`, `up_to`]. The texts must be ASCII."""
    tube, state, body, error, headers, origin, group, parent, *others = search
    assert not any(others), "kinds of errors, outcomes and the reverse order are not modeled"
    return [
        id
        for id, job in sorted(model.jobs.items())
        if after < id <= up_to
        and (
            job["dead_reason"] and tube in (job["tube"], job["origin"])
            if state == "dead"
            else job["tube"] == tube and state in ("", job["state"])
        )
        and origin in ("", job["origin"])
        and group in ("", job["group"])
        and parent in (0, job["parent"], job["former parent"] if state == "dead" or origin else 0)
        and body.lower().encode() in job["body"].lower()
        and error.lower() in model.errors.get(id, "").lower()
        and all(
            any(name.lower() == known.lower() and value == text for known, text in job["headers"])
            for name, value in headers
        )
    ]


def count_removal(model: Model, tube: str, jobs: int, is_bulk: bool = True) -> None:
    """Count jobs that a user has removed. The model does not keep the audit records themselves."""
    if model.level < _AUDIT_LEVEL:
        return
    if is_bulk and not tube.startswith(("results;", "kombu;")):
        model.audited += jobs
    else:
        model.maybe_audited += jobs
