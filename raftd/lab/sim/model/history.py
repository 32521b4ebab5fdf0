"""Reference model of the history of tubes, of lasting keys, and of the expiry of dead jobs.

`model.history` maps a job's id to the fields of its record. A draft has no outcome. From
level 13, its number is 0, and it counts with its job.
"""

from typing import Any

from raftd.lab.sim.model import dependencies, sizes, tracking
from raftd.lab.sim.model.sizes import Job, Model

#: The delay after which the expiry of a dead job that a worker has reserved is tried again.
_RECHECK_MS = 10_000
_MAX_CHECKPOINTS = 1_000
_COUNTED_DRAFTS_LEVEL = 13
_DRAFT: dict[str, Any] = {
    **dict.fromkeys(("number", "tube", "body", "unique"), None),
    "outcome": "",
    "size": 0,
    "headers": [],
    "group": "",
    "pri": 0,
    "ttr": 0,
    "time_limit": 0,
    **dict.fromkeys(("created", "started", "finished", "until", "failures"), 0),
    **dict.fromkeys(("error", "worker"), ""),
    "checkpoints": [],
    "ancestors": [],
}


def _find_retention(model: Model, tube: str) -> int:
    policy = model.policies.get(tube, {})
    return int(policy["retain"]) if policy.get("history") else 0


def _add(model: Model, id: int, **fields: Any) -> None:
    model.last_record += 1
    model.history[id] = _DRAFT | {"number": model.last_record, **fields}


def _to_draft(model: Model, tube: str, body: bytes, unique: str) -> dict[str, Any]:
    is_needed = _find_retention(model, tube) and (unique or sizes.large_bytes(body))
    return {"tube": tube, "body": body[:4_096], "unique": unique} if is_needed else {}


def job_put(model: Model, job: Job) -> None:
    model.history.pop(job["id"], None)
    draft = _to_draft(model, job["tube"], job["body"], job["unique"])
    if draft and model.level >= _COUNTED_DRAFTS_LEVEL:
        model.history[job["id"]] = _DRAFT | draft | {"number": 0}
    elif draft:
        _add(model, job["id"], **draft)


def measure_new_draft(model: Model, tube: str, body: bytes, unique: str) -> int:
    draft = _to_draft(model, tube, body, unique)
    return measure(_DRAFT | draft) if draft and model.level >= _COUNTED_DRAFTS_LEVEL else 0


def measure_draft(model: Model, job: Job) -> int:
    """Return the memory of the draft that counts with a job."""
    row = model.history.get(job["id"])
    return measure(row) if row and not row["number"] else 0


def job_removed(model: Model, job: Job, outcome: str | None) -> None:
    draft = model.history.pop(job["id"], None)
    if outcome is None or "value" in job:
        return
    if job["id"] in model.lasting:
        model.lasting[job["id"]]["until"] = find_lasting_until(model, job["id"])
        model.lasting[job["id"]]["lineage"] = tracking.find_lineage(model, job)
    read = job.get("read signals")
    unread = {} if read is None else dependencies.find_unread(job, read)
    tube = job["tube"]
    failures = job["reserves"] - job["releases"] - job["buries"] - job["ignored_attempts"]
    if _find_retention(model, job["origin"]):
        tube, outcome, failures = job["origin"], "dead", job["attempts"]
    if not (retain_ms := _find_retention(model, tube)):
        return
    is_done, last_worker = outcome == "done", job["failures"][-1][1] if job["failures"] else ""
    kept = draft or job | ({"body": b""} if sizes.large_bytes(job["body"]) else {})
    _add(
        model,
        job["id"],
        **{name: job[name] for name in ("headers", "group", "pri", "ttr", "time_limit", "created")},
        tube=tube,
        body=kept["body"],
        unique=kept["unique"],
        outcome=outcome,
        size=len(job["body"]),
        started=job["started"] if is_done else 0,
        finished=job["died"] if outcome == "dead" else model.now_ms,
        until=model.now_ms + retain_ms,
        failures=failures - is_done,
        error=model.errors.get(job["id"], ""),
        worker=tracking.find_worker(model, job) if is_done else last_worker,
        checkpoints=[
            ["unread" + name[6:] if name in unread else name, time_ms, run_ms, len(body)]
            for name, (time_ms, run_ms, body, _) in job["checkpoints"].items()
        ][-_MAX_CHECKPOINTS:],
        ancestors=job["ancestors"],
    )


def measure(record: dict[str, Any]) -> int:
    texts = "".join(record[name] for name in ("unique", "group", "error", "worker"))
    header_bytes = tracking.count_header_bytes(record["headers"]) + 220 * len(record["headers"])
    key_bytes = 190 * bool(record["unique"])
    size = 620 + len(record["body"]) + sizes.text_bytes(texts) + header_bytes + key_bytes
    size += sizes.lineage_bytes(record["ancestors"])
    return size + sum(250 + sizes.text_bytes(name) for name, *_ in record["checkpoints"])


def remove_expired(model: Model, now_ms: int) -> None:
    model.history = {
        id: record
        for id, record in model.history.items()
        if not record["outcome"] or now_ms < record["until"]
    }
    model.lasting = {id: row for id, row in model.lasting.items() if not 0 < row["until"] <= now_ms}


def find_lasting_holder(model: Model, tube: str, key: str) -> int:
    for id, row in model.lasting.items():
        if (row["tube"], row["key"]) == (tube, key) and not 0 < row["until"] <= model.now_ms:
            return int(id)
    return 0


def find_key_retention(model: Model, tube: str) -> int:
    return int(model.policies.get(tube, {}).get("retain", 0))


def find_lasting_until(model: Model, id: int) -> int:
    row = model.lasting[id]
    return int(model.now_ms + max(row["retain"], find_key_retention(model, row["tube"])))


def take_lasting_key(model: Model, job: Job, is_lasting: bool) -> None:
    """Give a new job the lasting key of its predecessor, or a new one."""
    tube, key = job["tube"], job["unique"]
    if holder := find_lasting_holder(model, tube, key):
        model.lasting[job["id"]] = model.lasting.pop(holder)
    elif is_lasting:
        retain_ms = find_key_retention(model, tube)
        model.lasting[job["id"]] = {"tube": tube, "key": key, "retain": retain_ms, "until": 0}


def restore_lasting_key(model: Model, id: int) -> None:
    if (row := model.lasting.pop(id, None)) and model.now_ms < row["until"]:
        model.lasting[id] = row | {"until": 0, "lineage": []}


def dead_job_expired(model: Model, job: Job) -> None:
    if job["state"] == "reserved":
        job["dead until"] = model.now_ms + _RECHECK_MS
        return
    model.spend(model.cost["eviction"])
    job["state"] = "dequeued"
    model.remove(job, "dead-expired")
    model.drop_unused_tubes()
