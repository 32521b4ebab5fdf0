"""Reference model of parent jobs and replacements, used by `queue.py`.

A job has the id of its `parent` and of its `replacement` until it ends, or 0. A dead job keeps its
`replacement`, and has a `former parent`. A job that waits for other jobs is delayed, and
`WAITING_MS` is added to its deadline.
"""

from itertools import count
from typing import Any

from raftd.lab.sim.model import sizes, tracking
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import NOT_FOUND, Key, Refusal
from raftd.lab.sim.model.steps import headroom
from raftd.lab.sim.model.tubes import tube_expiry

WAITING_MS = 1 << 60
_WORKFLOW_ENDINGS_LEVEL = 9
_DEAD_REPLACED_LEVEL = _REPEATED_CLOSE_LEVEL = 11
_OUTCOMES = ("done", "dead", "cancelled", "expired", "removed")

Model = Any  # avoids a circular import
Job = dict[str, Any]


def is_waiting(job: Job) -> bool:
    return bool(job["state"] == "delayed" and (job["deadline"] >= WAITING_MS or "value" in job))


def find_pending(model: Model, id: int) -> list[Job]:
    return [job for job in model.jobs.values() if job["parent"] == id]


def describe_children(model: Model, id: int) -> list[Any] | None:
    parent = model.parents.get(id)
    if parent is None:
        return None
    pending = find_pending(model, id)
    buried = sum(job["state"] == "buried" for job in pending)
    outcomes = [parent["outcomes"].count(outcome) for outcome in _OUTCOMES]
    total = len(parent["children"]) + parent["forgotten"]
    return [parent["open"], total, len(pending), buried, *outcomes]


def job_created(model: Model, job: Job, parent: int, open_ms: int) -> None:
    if parent in model.parents:
        job["parent"] = parent
        model.parents[parent]["children"].append(job["id"])
    if open_ms:
        make_parent(model, job)
        model.parents[job["id"]] |= {"open": True, "due": model.now_ms + open_ms, "period": open_ms}


def make_parent(model: Model, job: Job) -> None:
    new = {"open": False, "children": [], "outcomes": [], "cancelled": 0, "forgotten": 0}
    model.parents.setdefault(job["id"], new | {"due": None})


def job_restored(model: Model, job: Job, id: int) -> None:
    """Return a job that is put back to the front of its group, and to its parent `id`."""
    if job["group"] and model.level >= _WORKFLOW_ENDINGS_LEVEL:
        job["position"] = -1
    if id in model.parents and id in model.jobs and is_waiting(model.jobs[id]):
        parent = model.parents[id]
        if job["id"] in parent["children"] and "done" in parent["outcomes"]:
            parent["outcomes"].remove("done")
            job["parent"] = id


def check_parent(model: Model, key: Key, id: int, sender: int) -> Refusal:
    """Return an error reply unless the running job `sender` can add a child to the job `id`."""
    if model.jobs.get(id, {}).get("cleanup") and model.jobs.get(sender, {}).get("cancelled"):
        return [NOT_FOUND]
    is_gone = id <= model.last_id and id not in model.jobs and id not in model.parents
    is_unknown = id not in model.endings or id in model.inherited
    is_abandoned = is_unknown or model.endings[id][1] in ("expired", "removed")
    if model.level >= _WORKFLOW_ENDINGS_LEVEL and is_gone and is_abandoned:
        return None
    if id not in model.jobs and id in model.parents and model.parents[id]["due"] is None:
        return None  # a job with steps has ended before its children
    refusal = access.require_job(model, key, "put", id) if model.users else None
    is_parent = id in model.parents and id in model.jobs
    can_add = is_parent and (is_waiting(model.jobs[id]) or find_pending(model, id))
    return refusal or (None if can_add else [NOT_FOUND])


def close(model: Model, key: Key, id: int) -> Refusal:
    if id not in model.jobs and id in model.endings and id not in model.inherited:
        tube, outcome = model.endings[id]
        has_run = outcome in ("done", "retained", "dead") and model.level >= _REPEATED_CLOSE_LEVEL
        return None if has_run and access.allows(model, key, "put", tube) else [NOT_FOUND]
    if id not in model.jobs or id not in model.parents:
        return [NOT_FOUND]
    if model.parents[id]["open"]:
        due = None if find_pending(model, id) else model.now_ms
        model.parents[id] |= {"open": False, "due": due}
    return None


def is_superseded(model: Model, job: Job) -> bool:
    has_replacement = job["replacement"] in model.jobs and is_waiting(
        model.jobs[job["replacement"]]
    )
    return has_replacement and not job["cleanup"] and model.level >= _WORKFLOW_ENDINGS_LEVEL


def job_ended(model: Model, job: Job, outcome: str) -> None:
    remembers = outcome == "dead" and model.level >= _DEAD_REPLACED_LEVEL
    if (newer := model.jobs.get(job["replacement"])) is not None and is_waiting(newer):
        _end_wait(model, newer)
        if remembers:
            job |= {name: newer[name] for name in ("unique", "unique_until", "until_reserved")}
    headroom.job_ended(model, job)
    id = job["parent"]
    job |= {"parent": 0, "replacement": job["replacement"] if remembers else 0}
    if id and outcome == "dead" and model.level >= _WORKFLOW_ENDINGS_LEVEL:
        job["former parent"] = id
    if (parent := model.parents.get(id)) is not None:
        parent["outcomes"].append(outcome)
        if parent["due"] is None and not find_pending(model, id):
            parent["due"] = model.now_ms
    id = id or job["former parent"]
    is_awaited = job["id"] in model.jobs.get(id, {}).get("awaited children", ())
    if is_awaited and model.parents[id]["due"] is None:
        model.parents[id]["due"] = model.now_ms


def job_removed(model: Model, job: Job, outcome: str) -> None:
    job_ended(model, job, "removed" if outcome == "dead" else outcome)
    has_children = job["id"] in model.parents and find_pending(model, job["id"])
    cancels = job["cleanup"] == "children" or (outcome == "cancelled" and not job["cleanup"])
    if has_children and (cancels or sizes.journal_bytes(job)):
        model.parents[job["id"]]["due"] = model.now_ms if cancels else None
    else:
        model.parents.pop(job["id"], None)


def _end_wait(model: Model, job: Job) -> None:
    job["deadline"] = max(model.now_ms, job["deadline"] - WAITING_MS)
    model.start_ttl(job)


def wake(model: Model, job: Job) -> None:
    if job["state"] == "delayed" and job["suspended"]:
        job["deadline"] = min(job["deadline"], model.now_ms)


def timer_fired(model: Model, id: int) -> None:
    parent = model.parents[id]
    due_ms, parent["due"] = parent["due"], None
    if id not in model.jobs or model.jobs[id]["cleanup"] == "children":
        child = model.jobs.get(parent["children"][parent["cancelled"]])
        parent |= {"cancelled": parent["cancelled"] + 1, "due": model.now_ms}
        if parent["cancelled"] == len(parent["children"]) and id in model.jobs:
            parent |= {"cancelled": 0, "due": None}
            model.jobs[id]["cleanup"] = "due"
            _end_wait(model, model.jobs[id])
        elif parent["cancelled"] == len(parent["children"]):
            del model.parents[id]
        if child is not None and child["parent"]:
            model.spend(model.cost["eviction"])
            tracking.cancel(model, child)
    elif parent["open"] and tube_expiry.is_after_outage(model, due_ms):
        parent["due"] = model.now_ms + parent["period"]
    elif parent["open"]:
        model.ended["expired"] += 1
        model.remove(model.jobs[id], "parent-expired")
    elif not is_waiting(model.jobs[id]):
        wake(model, model.jobs[id])
    elif not find_pending(model, id):
        _end_wait(model, model.jobs[id])


def to_slot(name: str, number: int) -> str:
    return f"signal#{number}:{name}" if number > 1 else f"signal:{name}"


def find_unread(job: dict[str, Any], read: dict[str, int]) -> dict[str, str]:
    """Return the checkpoints of the signals that a job has not read, with their names."""
    unread = {}
    for slot, (_, _, body, _) in job["checkpoints"].items():
        kind, _, name = slot.partition(":")
        kind, _, number = kind.partition("#")
        is_value = (
            kind == "signal" and body and (not number or f"mailbox:{name}" in job["checkpoints"])
        )
        if is_value and int(number or 1) > read.get(name, 0):
            unread[slot] = name
    return unread


def find_inheritance(job: dict[str, Any], read: dict[str, int]) -> dict[str, list[Any]]:
    """Return the checkpoints that the successor with the job's unique key receives."""
    inherited = {
        name: [time_ms, run_ms, body or b"%d" % job["id"], traits]
        for name, (time_ms, run_ms, body, traits) in job["checkpoints"].items()
        if name.startswith("mailbox:")
    }
    for slot, name in find_unread(job, read).items():
        inherited[find_free_slot(inherited, name)] = job["checkpoints"][slot]
    return inherited


def find_free_slot(checkpoints: dict[str, Any], name: str) -> str:
    return next(slot for n in count(1) if (slot := to_slot(name, n)) not in checkpoints)
