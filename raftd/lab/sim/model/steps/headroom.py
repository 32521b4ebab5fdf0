"""Reference model of the workflows at the memory limit (docs/reference/limits.md: Workflows).

A favored job has a `place`: [its number, the time at which the job last ran].
"""

from raftd.lab.sim.model import sizes
from raftd.lab.sim.model.sizes import Job, Model

LEVEL = 13


def _has_many_journals(model: Model) -> bool:
    limit = model.space["limit"]
    return bool(limit and sum(map(sizes.journal_bytes, model.jobs.values())) > limit // 16)


def _is_tight(model: Model) -> bool:
    return bool(model.space["limit"] < model.usage[1] and _has_many_journals(model))


def _list_lineage(model: Model, job: Job) -> list[int]:
    parent = model.jobs.get(job["parent"])
    has_steps = parent is not None and sizes.journal_bytes(parent) and model.level >= LEVEL
    return [job["id"], *(_list_lineage(model, parent) if has_steps else ())]


def _has_begun(model: Model, job: Job) -> bool:
    return bool(sizes.journal_bytes(job)) or len(_list_lineage(model, job)) > 1


def _list_favored(model: Model) -> list[Job]:
    return sorted((job for job in model.jobs.values() if job["place"]), key=lambda j: j["place"])


def count_for_delivery(model: Model, job: Job) -> int | None:
    """Return the number of the job's checkpoints, or None if it must not begin its steps."""
    return None if _is_tight(model) and not _has_begun(model, job) else len(job["checkpoints"])


def find_depth(model: Model, id: int) -> int:
    places = zip(_list_favored(model), (8, 4, 2, 1), strict=False)
    return next((depth for job, depth in places if id in _list_lineage(model, job)), 0)


def must_pause(model: Model, job: Job) -> bool:
    limit, depth = model.space["limit"], find_depth(model, job["id"])
    if model.level < LEVEL or depth == 8 or not _is_tight(model):
        return False
    room = limit * (3 if depth else min(2, len(_list_lineage(model, job)))) // 16
    return bool(model.usage[1] > model.space["base"] + room + room // 24 * (depth // 2))


def find_longest_delay(model: Model, job: Job) -> int:
    if model.level < LEVEL or not (_has_begun(model, job) or _has_many_journals(model)):
        return 60_000
    is_awaited = len(_list_lineage(model, job)) > 1 and find_depth(model, job["parent"])
    field = "parent" if is_awaited else "tube"
    count = sum(other[field] == job[field] for other in model.jobs.values())
    return int(min(60_000, max(1_000, 10 * count)))


def job_running(model: Model, job: Job) -> None:
    if model.level < LEVEL or not _is_tight(model):
        for holder in _list_favored(model):
            holder["place"] = None
    elif _has_begun(model, job):
        for rank, holder in enumerate(_list_favored(model)):
            if job["id"] in _list_lineage(model, holder):
                holder["place"][1] = model.now_ms
                return
            if holder["state"] != "reserved" and holder["id"] in _list_lineage(model, job):
                holder["place"], job["place"] = None, [holder["place"][0], model.now_ms]
                return
            if holder["state"] != "reserved" and not _keeps_place(model, holder, rank):
                holder["place"] = None
        if len(favored := _list_favored(model)) < 4:
            job["place"] = [favored[-1]["place"][0] + 1 if favored else 1, model.now_ms]


def _keeps_place(model: Model, job: Job, rank: int) -> bool:
    if job["state"] == "buried" or job["dead_reason"]:
        return False
    has_children = any(other["parent"] == job["id"] for other in model.jobs.values())
    next_ms = job["deadline"] if job["state"] == "delayed" and not has_children else model.now_ms
    return bool(rank == 0 or next_ms <= job["place"][1] + 10_000)


def job_ended(model: Model, job: Job) -> None:
    place, job["place"] = job["place"], None
    if place and len(_list_lineage(model, job)) > 1:
        parent = model.jobs[job["parent"]]
        parent["place"] = [min(place[0], (parent["place"] or place)[0]), model.now_ms]
