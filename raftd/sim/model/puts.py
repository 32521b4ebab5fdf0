"""Reference model of the puts of several jobs, of replacing, and of finishing with successors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftd.sim.model import dependencies, policies
from raftd.sim.model import users as access
from raftd.sim.model.policies import OUT_OF_MEMORY, TUBE_FULL
from raftd.sim.model.users import NOT_AUTHORIZED, NOT_FOUND, OVER_QUOTA, Key

# Tags of replies (`raftd/schema/replies.py`).
_JOB_TOO_BIG, _INSERTED_MANY, _KEY_REUSED, _UNCHANGED_JOBS = 15, 18, 19, 26
_DELETE = 7

Model = Any  # avoids a circular import
Job = dict[str, Any]


class PutFields(NamedTuple):
    """The fields of a put operation. The listener has already applied the tube's defaults."""

    tube: str
    jobs: Sequence[Any] = ()
    key: str = ""
    fingerprint: bytes = b""
    unique: Any = None
    takes_default_pri: bool = False
    takes_default_ttr: bool = False
    ttl_ms: int = 0
    copy_to: Sequence[str] = ()
    only_existing: bool = False
    headers: Any = ()
    time_limit_ms: int = 0
    group: str = ""
    parent: int = 0
    open_ms: int = 0
    is_follow_up: bool | None = None
    is_pinned: bool | None = None


def put_many(model: Model, key: Key, put: PutFields, only_topic: bool = False) -> list[Any]:
    name = access.scope_key(model, key, put.key)
    for known, fingerprint, ids in model.known_keys() if name else ():
        if known == name:
            is_same = fingerprint == put.fingerprint
            return [_INSERTED_MANY, ids[0], len(ids), True] if is_same else [_KEY_REUSED]
    if only_topic and put.tube not in model.topics:
        return [NOT_FOUND]
    reply = _put_new(model, key, put)
    if name and reply[0] == _INSERTED_MANY:
        model.remember_key(name, put.fingerprint, list(range(reply[1], reply[1] + reply[2])))
    return reply


def _put_new(model: Model, key: Key, put: PutFields) -> list[Any]:
    tubes = [put.tube, *put.copy_to]
    tubes = [tube for tube in tubes if not put.only_existing or tube in model.tubes()]
    if not tubes:
        return [NOT_FOUND]
    if put.parent and (refusal := dependencies.check_parent(model, key, put.parent)):
        return refusal
    if any(len(body) > model.max_job_bytes for *_, body in put.jobs):
        return [_JOB_TOO_BIG]
    if model.is_disk_space_low or model.is_memory_low:
        return [OUT_OF_MEMORY]
    count, size = len(put.jobs) * len(tubes), sum(len(body) for *_, body in put.jobs)
    model.steps += count * model.cost["job"]
    if not access.admit_put(model, key, count, size * len(tubes)):
        return [OVER_QUOTA]
    old = policies.find_unique_job(model, put.tube, put.unique[0]) if put.unique else None
    if put.unique and any(put.unique[3:]):
        return _put_replacing(model, key, put, old)
    if old is not None:
        return [_INSERTED_MANY, old["id"], 1, True]
    if not policies.make_room_in_all(model, dict.fromkeys(tubes, (len(put.jobs), size))):
        return [TUBE_FULL]
    access.jobs_created(model, key, count, size * len(tubes))
    first = model.last_id + 1
    for tube in tubes:
        for new in put.jobs:
            model.insert(PutFields(tube, *put[1:]), *new, is_waiting=put.open_ms > 0)
    return [_INSERTED_MANY, first, count, False]


def _put_replacing(model: Model, key: Key, put: PutFields, old: Job | None) -> list[Any]:
    (pri, delay_ms, ttr_ms, body), max_delay_ms = put.jobs[0], put.unique[4]
    queued = old if old is not None and old["state"] != "reserved" else None
    if max_delay_ms:
        until_ms = (queued["created"] if queued else model.now_ms) + max_delay_ms
        delay_ms = max(0, min(delay_ms, until_ms - model.now_ms))
    if queued is not None:
        max_bytes = policies.policy_field(model, queued, "max_bytes")
        others = [job for job in model.jobs.values() if job["tube"] == put.tube and job is not old]
        size = len(body) + sum(len(job["body"]) for job in others)
        if max_bytes and size > max_bytes and len(body) > len(queued["body"]):
            return [TUBE_FULL]
        access.jobs_created(model, key, 1, len(body))
        model.forget(queued)
        job = model.new_job(queued["id"], put, pri, ttr_ms, body)
        job["created"] = queued["created"]
        model.place(job, put, delay_ms, dependencies.is_waiting(queued))
        return [_INSERTED_MANY, job["id"], 1, True]
    if not policies.make_room(model, put.tube, 1, len(body)):
        return [TUBE_FULL]
    access.jobs_created(model, key, 1, len(body))
    if old is not None:
        policies.free_unique_key(old)
        old["successor"] = model.last_id + 1
    id = model.insert(put, pri, delay_ms, ttr_ms, body, is_waiting=old is not None)
    return [_INSERTED_MANY, id, 1, False]


def delete_and_put(
    model: Model, key: Key, reservation: list[int], operations: list[Any], result: bytes = b""
) -> list[Any]:
    id, token = reservation
    refusal = access.require_reservation(model, key, id, token) if model.users else None
    job = model.find_reserved(key, id, token)
    if refusal or job is None:
        return [NOT_AUTHORIZED] if refusal == [NOT_AUTHORIZED] else [_UNCHANGED_JOBS, [id]]
    puts = [PutFields(*fields) for _, *fields in operations]
    for put in puts:
        if put.parent and (refusal := dependencies.check_parent(model, key, put.parent)):
            return refusal
    sizes = [(put.tube, len(body)) for put in puts for *_, body in put.jobs]
    size = sum(size for _, size in sizes)
    if any(size > model.max_job_bytes for _, size in sizes):
        return [_JOB_TOO_BIG]
    is_low = model.is_disk_space_low or model.is_memory_low
    if is_low and (len(sizes) > 1 or size > len(job["body"])):
        return [OUT_OF_MEMORY]
    if not access.admit_put(model, key, len(sizes), size):
        return [OVER_QUOTA]
    growth = {}
    for put in puts:
        added = [size for tube, size in sizes if tube == put.tube]
        removed = [len(job["body"])] if job["tube"] == put.tube else []
        if len(added) > len(removed) or sum(added) > sum(removed):
            growth[put.tube] = (len(added) - len(removed), sum(added) - sum(removed))
    if not policies.make_room_in_all(model, growth):
        return [TUBE_FULL]
    access.jobs_created(model, key, len(sizes), size)
    ids = [model.insert(put, *new) for put in puts for new in put.jobs]
    model.run_line_command(_DELETE, key, id, token, result)
    return [_INSERTED_MANY, ids[0], len(ids), False]
