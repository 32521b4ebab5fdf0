"""Reference model of checkpoints, signals and suspended jobs (docs/reference/step-behavior.md).

A job has its `checkpoints`, as [time, duration, value, traits] by name. `awaits` names the cause of
its last wait, and `suspended` indicates whether its last reservation has ended with that wait.
"""

import re
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

from raftd.lab.sim.model import budgets, capacity, dependencies, history, policies, sizes, tracking
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import NOT_FOUND, Key, Refusal
from raftd.lab.sim.model.capacity import JOB_TOO_BIG, RequestCost
from raftd.lab.sim.model.puts import PutFields
from raftd.lab.sim.model.sizes import Job, Model
from raftd.lab.sim.model.steps import headroom

_OUT_OF_MEMORY, _KEY_REUSED, _CHECKPOINTED = 16, 19, 90
_MAX_JOURNAL_BYTES = 16 << 20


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
    traits: bytes = b"",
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
    if not is_imported:
        headroom.job_running(model, job)
    if name in job["checkpoints"]:
        is_same = child is None and job["checkpoints"][name][2] == body
        return _to_reply(model, job, is_same, 0, 0)
    cost, child_id = RequestCost(), 0
    if child is not None:
        fields = dict(zip(PutFields.__annotations__, child[1:], strict=False))
        put = PutFields(**fields | {"parent": job["id"]})
        cost.add_put(model, put, [put.tube])
        cost.memory += 610 * (job["id"] not in model.parents)
        cost.may_overfill = put.tube == job["tube"]
        body = b"%d" % (model.last_id + 1)
    body = b"" if name.startswith("mailbox:") else body
    mark = f"keep:{name.partition(':')[2]}" if is_kept and name.startswith("step") else ""
    if refusal := _admit(model, key, job, name, body, traits, cost, not is_imported, mark):
        return refusal
    job["checkpoints"][name] = [model.now_ms, run_ms, body, traits]
    if name.startswith("failure"):
        tracking.failure_stored(model, job, name)
    if child is not None:
        dependencies.make_parent(model, job)
        child_id = model.insert(put, *put.jobs[0])
        capacity.record_depths(model, cost, child_id)
    if resets_attempts and (attempts := policies.attempts(job)):
        job |= {"ignored_attempts": job["ignored_attempts"] + attempts, "has record": True}
    if is_imported and name == "cancel:":
        job["cleanup"] = "due"
    count = len(job["checkpoints"]) if model.level >= tracking.CLEANUP_LEVEL else 0
    return _to_reply(model, job, True, child_id, count)


def _to_reply(model: Model, job: Job, is_stored: bool, child: int, count: int) -> list[Any]:
    is_last = policies.is_last_attempt(model, job)
    return [_CHECKPOINTED, is_stored, child, is_last, count, headroom.must_pause(model, job)]


def signal(
    model: Model,
    key: Key,
    id: int,
    name: str,
    body: bytes,
    repeats: bool = False,
    send_key: str = "",
    replaces: int = 0,
    traits: bytes = b"",
) -> list[Any]:
    job = model.jobs.get(id)
    if job is not None and (
        refusal := access.require_job(model, key, "manage" if replaces else "put", id)
    ):
        return refusal
    if replaces:
        return _replace_signal(model, job, dependencies.to_slot(name, replaces), body, traits)
    if job is None and not _has_ended(model, key, id):
        return [NOT_FOUND]
    first = (job["checkpoints"] if job else {}).get(f"mailbox:{name}", [0, 0, b""])[2].decode()
    scoped = send_key and access.scope_key(
        model, key, f"signal {first or id} {name!a} {send_key!a}"
    )
    fingerprint = blake2b(body, digest_size=16).digest()
    for known, known_fingerprint, _ in model.known_keys():
        if known == scoped:
            is_same = known_fingerprint == fingerprint
            return [_CHECKPOINTED, True, 0, False, 0, False] if is_same else [_KEY_REUSED]
    if job is None or "value" in job:
        return [NOT_FOUND] if job else [_CHECKPOINTED, False, 0, False, 0, False]
    if scoped and not budgets.can_protect_key(model, scoped, fingerprint):
        return [_OUT_OF_MEMORY, "keys"]
    reply = _add_signal(model, key, job, name, body, traits, repeats)
    if scoped and reply[:2] == [_CHECKPOINTED, True]:
        model.remember_key(scoped, fingerprint, [id], tracking.find_lineage(model, job))
        model.protected_keys |= {scoped}
    return reply


def _has_ended(model: Model, key: Key, id: int) -> bool:
    tube = model.endings[id][0] if id in model.endings and id not in model.inherited else ""
    return bool(tube and access.allows(model, key, "put", tube))


def _add_signal(
    model: Model, key: Key, job: Job, name: str, body: bytes, traits: bytes, repeats: bool
) -> list[Any]:
    stored, awaits, slot = (
        job["checkpoints"],
        [job["awaits"], *job["other awaits"]],
        f"signal:{name}",
    )
    mark = f"mailbox:{name}" if repeats or f"mailbox:{name}" in stored else ""
    sleeps = [each for each in awaits if re.fullmatch(rf"deadline(#\d+)?:{re.escape(name)}", each)]
    if mark:
        slot = dependencies.find_free_slot(stored, name)
    elif sleeps:
        slot = sleeps[0].replace("deadline", "signal", 1)
    if slot not in stored and (body or not mark):
        is_awaited = slot in awaits
        cost = RequestCost(jobs=0 if is_awaited else 1)
        if refusal := _admit(model, key, job, slot, body, traits, cost, is_awaited, mark):
            return refusal
        stored[slot] = [model.now_ms, 0, body, traits]
        dependencies.wake(model, job)
        tracking.report_signal(model, job)
    return [_CHECKPOINTED, slot in stored and stored[slot][2] == body, 0, False, 0, False]


def _replace_signal(
    model: Model, job: Job | None, slot: str, body: bytes, traits: bytes
) -> list[Any]:
    if job is None or not (old := job["checkpoints"].get(slot)) or not old[2]:
        return [NOT_FOUND]
    if job["state"] != "buried" and (job["state"] == "reserved" or not job["dead_reason"]):
        return [NOT_FOUND]
    if len(body) > model.max_job_bytes:
        return [JOB_TOO_BIG]
    cost = RequestCost(memory=len(body + traits) - len(old[2] + old[3]))
    if refusal := capacity.admit(model, None, cost, True):
        return refusal
    job["checkpoints"][slot] = [*old[:2], body, traits]
    return [_CHECKPOINTED, True, 0, False, 0, False]


def find_kept(job: Job) -> dict[str, tuple[int, bytes, bytes]]:
    """Return the number of values, the last value and its traits for each step that is kept."""
    values: dict[str, list[tuple[bytes, bytes]]] = {}
    for text, (_, _, body, traits) in job["checkpoints"].items():
        kind, _, name = text.partition(":")
        if kind.partition("#")[0] == "step" and f"keep:{name}" in job["checkpoints"]:
            values.setdefault(name, []).append((body, traits))
    return {name: (len(rows), *rows[-1]) for name, rows in values.items()}


def result_stored(model: Model, job: Job, steps: dict[str, tuple[int, bytes, bytes]]) -> None:
    """Add the kept steps to a job's result, and let it last as long as the job's key."""
    id, is_lasting = job["id"], False
    if id in model.lasting and not job["origin"]:
        row = model.finished[id]
        model.finished[id] = (*row[:3], history.find_lasting_until(model, id), *row[4:])
        model.default_results.pop(id, None)
        is_lasting = not capacity.admit(model, None, RequestCost(memory=len(row[4])), True)
    model.result_extras.pop(id, None)
    if (lineage := tracking.find_lineage(model, job)) or steps or is_lasting:
        model.result_extras[id] = steps, is_lasting, lineage


def _admit(
    model: Model,
    key: Key,
    job: Job,
    name: str,
    body: bytes,
    traits: bytes,
    cost: RequestCost,
    is_started: bool,
    mark: str,
) -> Refusal:
    """Admit a new checkpoint. A quota can reject only the jobs in `cost`; the value is a debt.

    If it is admitted, store the empty checkpoint `mark`, unless the job has it.
    """
    marks = {mark} - {"", *job["checkpoints"]}
    size = sizes.checkpoint_bytes(name, body + traits)
    size += sum(sizes.checkpoint_bytes(each, b"") for each in marks)
    total = sizes.checkpoints_bytes(job["checkpoints"]) + size
    if len(body) > model.max_job_bytes or total > _MAX_JOURNAL_BYTES:
        return [JOB_TOO_BIG]
    cost.memory += size + sizes.JOURNAL_BYTES * (not sizes.journal_bytes(job))
    cost.running_job = job["id"]
    user = access.find_session_user(model, key)
    refusal = capacity.admit(model, user if cost.jobs else None, cost, is_started)
    if (body or traits) and not refusal:
        access.jobs_created(model, user, 0, len(body + traits))
    if marks and not refusal:
        job["checkpoints"][mark] = [model.now_ms, 0, b"", b""]
    return refusal


def suspend(
    model: Model,
    job: Job,
    name: str,
    seen: int,
    children: bool = False,
    others: Sequence[str] = (),
    child_ids: Sequence[int] = (),
) -> bool:
    """Begin the wait of a job that is being released. Return whether it has a delay."""
    pending = {child["id"] for child in dependencies.find_pending(model, job["id"])}
    revived = {
        id
        for id, child in model.jobs.items()
        if child["former parent"] == job["id"] and not child["dead_reason"]
    }
    have_children_ended = (children and not pending) or not set(child_ids) <= pending | revived
    must_wait = len(job["checkpoints"]) <= seen and not have_children_ended
    job |= {"awaits": name, "suspended": True, "other awaits": list(others)}
    job["awaited children"] = set(child_ids) if must_wait else set()
    policies.update_ttl_after_failure(model, job)
    return must_wait


def job_kicked(model: Model, job: Job) -> None:
    awaits_retry = any(name.startswith("error") for name in [job["awaits"], *job["other awaits"]])
    if job["suspended"] and job["state"] == "delayed" and awaits_retry:
        tracking.append_checkpoint(model, job, "kick")
