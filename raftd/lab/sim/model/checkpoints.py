"""Reference model of checkpoints, signals and suspended jobs (docs/reference/step-behavior.md).

A job has its `checkpoints`, as [time, duration, value] by name. `awaits` names the cause of its
last wait, and `suspended` indicates whether its last reservation has ended with that wait.
"""

from __future__ import annotations

from typing import Any

from raftd.lab.sim.model import capacity, dependencies, policies, sizes
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import NOT_FOUND, Key, Refusal
from raftd.lab.sim.model.capacity import JOB_TOO_BIG, RequestCost
from raftd.lab.sim.model.puts import PutFields
from raftd.lab.sim.model.sizes import Job, Model

_CHECKPOINTED = 90
_MAX_JOURNAL_BYTES = 16 << 20


def count_for_delivery(model: Model, job: Job) -> int | None:
    """Return the number of the job's checkpoints, or None if it must not begin its steps."""
    limit = model.space["limit"]
    is_full = 0 < limit < model.usage[1]
    if is_full and sum(map(sizes.journal_bytes, model.jobs.values())) > limit // 16:
        return len(job["checkpoints"]) if sizes.journal_bytes(job) else None
    return len(job["checkpoints"])


def store(
    model: Model,
    key: Key,
    reservation: list[int],
    name: str,
    body: bytes = b"",
    child: list[Any] | None = None,
    resets_attempts: bool = False,
    run_ms: int = 0,
    is_imported: bool = False,
    is_kept: bool = False,
) -> list[Any]:
    if is_imported:
        job = model.jobs.get(reservation[0])
        refusal = job and access.require_job(model, key, "manage", job["id"])
        if job and (child or job["state"] != "buried" or job["reserves"]):
            job = None
    else:
        refusal = access.require_reservation(model, key, *reservation) if model.users else None
        job = model.find_reserved(key, *reservation)
    if refusal or job is None:
        return refusal or [NOT_FOUND]
    if name in job["checkpoints"]:
        is_same = child is None and job["checkpoints"][name][2] == body
        return [_CHECKPOINTED, is_same, 0, policies.is_last_attempt(model, job)]
    cost, child_id = RequestCost(), 0
    if child is not None:
        fields = dict(zip(PutFields.__annotations__, child[1:], strict=False))
        put = PutFields(**fields | {"parent": job["id"]})
        cost.add_put(model, put, [put.tube])
        cost.memory += 610 * (job["id"] not in model.parents)
        cost.may_overfill = put.tube == job["tube"]
        body = b"%d" % (model.last_id + 1)
    if refusal := _admit(model, key, job, name, body, cost, is_started=not is_imported):
        return refusal
    job["checkpoints"][name] = [model.now_ms, run_ms, body]
    if child is not None:
        dependencies.make_parent(model, job)
        child_id = model.insert(put, *put.jobs[0])
        capacity.record_depths(model, cost, child_id)
    if resets_attempts and (attempts := policies.attempts(job)):
        job |= {"ignored_attempts": job["ignored_attempts"] + attempts, "has record": True}
    return [_CHECKPOINTED, True, child_id, policies.is_last_attempt(model, job)]


def signal(model: Model, key: Key, id: int, name: str, body: bytes, *_: Any) -> list[Any]:
    job, name = model.jobs.get(id), f"signal:{name}"
    if job is None:
        has_ended = id in model.endings and id not in model.inherited
        is_visible = has_ended and access.allows(model, key, "put", model.endings[id][0])
        return [_CHECKPOINTED, False, 0, False] if is_visible else [NOT_FOUND]
    if (refusal := access.require_job(model, key, "put", id)) or "value" in job:
        return refusal or [NOT_FOUND]
    if name not in job["checkpoints"]:
        is_awaited = job["awaits"] == name
        cost = RequestCost(jobs=0 if is_awaited else 1)
        if refusal := _admit(model, key, job, name, body, cost, is_started=is_awaited):
            return refusal
        job["checkpoints"][name] = [model.now_ms, 0, body]
        dependencies.wake(model, job)
    return [_CHECKPOINTED, job["checkpoints"][name][2] == body, 0, False]


def _admit(
    model: Model, key: Key, job: Job, name: str, body: bytes, cost: RequestCost, is_started: bool
) -> Refusal:
    """Admit a new checkpoint. A quota can reject only the jobs in `cost`; the value is a debt."""
    size = sizes.checkpoint_bytes(name, body)
    if len(body) > model.max_job_bytes or sizes.checkpoints_bytes(job) + size > _MAX_JOURNAL_BYTES:
        return [JOB_TOO_BIG]
    cost.memory += size + sizes.JOURNAL_BYTES * (not sizes.journal_bytes(job))
    cost.running_job = job["id"]
    user = access.find_session_user(model, key)
    refusal = capacity.admit(model, user if cost.jobs else None, cost, is_started)
    if body and not refusal:
        access.jobs_created(model, user, 0, len(body))
    return refusal


def suspend(model: Model, job: Job, name: str, seen: int, children: bool = False, *_: Any) -> bool:
    """Begin the wait of a job that is being released. Return whether it has a delay."""
    job |= {"awaits": name, "suspended": True}
    policies.update_ttl_after_failure(model, job)
    have_children_ended = children and not dependencies.find_pending(model, job["id"])
    return len(job["checkpoints"]) <= seen and not have_children_ended
