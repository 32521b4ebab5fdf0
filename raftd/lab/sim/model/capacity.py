"""Reference model of the admission, the memory limit and kept data, since feature level 9.

A job with the field `value` is a framework's value: [key, owner], where the owner of a pinned value
is None. The model trims all kept data in one entry, because a simulation has only a few items.
"""

from __future__ import annotations

from typing import Any

from raftd.lab.sim.model import policies, tracking
from raftd.lab.sim.model import users as access
from raftd.lab.sim.model.policies import OUT_OF_MEMORY, TUBE_FULL
from raftd.lab.sim.model.users import OVER_QUOTA, Key, Refusal

LEVEL = 9
SWEEP_LEVEL = 10
JOB_TOO_BIG = 15
VALUE_DELAY_MS = 100 * 365 * 86_400_000
_KEY_WINDOW_MS = 3_600_000
_LARGE_BODY = 512

Model = Any  # avoids a circular import
Job = dict[str, Any]
#: The owner, time, rank of the kind, name, memory and size of the large body of an evictable item.
_Item = tuple[str, int, int, Any, int, int]


def text_bytes(text: str) -> int:
    return len(text) * (1 if text.isascii() else 4)


def _body_bytes(body: bytes) -> int:
    return len(body) if len(body) < _LARGE_BODY else 120


def _large_bytes(body: bytes) -> int:
    return len(body) if len(body) >= _LARGE_BODY else 0


def _details_bytes(headers: Any, time_limit_ms: int) -> int:
    size = 200 + 220 * len(headers) + tracking.count_header_bytes(headers)
    return size if headers or time_limit_ms else 0


def value_bytes(key: str, body: bytes) -> int:
    return 530 + len(key.encode()) + _body_bytes(body)


def find_parent(model: Model, job: Job) -> int:
    return int(job["parent"]) if job["parent"] in model.jobs.keys() & model.parents else 0


# -- costs and admission ------------------------------------------------------------------------


class RequestCost:
    """The cost of a request. `other` is the size that a quota counts in addition to the bodies."""

    def __init__(self, jobs: int = 0, other: int = 0, memory: int = 0) -> None:
        self.jobs, self.other, self.memory = jobs, other, memory
        self.bodies: list[bytes] = []
        self.disk, self.may_overfill = 0, False
        self.growth: dict[str, tuple[int, int]] = {}

    def add_put(self, model: Model, put: Any, tubes: list[str]) -> RequestCost:
        self.other += text_bytes(put.key)
        self.may_overfill |= put.may_overfill
        unique = text_bytes(put.unique[0]) if put.unique else 0
        for tube in tubes:
            if tube not in self.growth and tube not in model.tubes():
                self.other, self.memory = self.other + len(tube), self.memory + 900
            jobs, size = self.growth.get(tube, (0, 0))
            self.growth[tube] = jobs + len(put.jobs), size + sum(len(new[3]) for new in put.jobs)
            if put.group and put.group not in model.groups.get(tube, {}).get("by name", ()):
                self.memory += 2_000 + text_bytes(put.group)
            for *_, body in put.jobs:
                self.jobs += 1
                self.bodies.append(body)
                self.disk += _large_bytes(body)
                self.other += tracking.count_header_bytes(put.headers) + unique
                self.other += text_bytes(put.group)
                self.memory += 350 + _body_bytes(body)
                self.memory += _details_bytes(put.headers, put.time_limit_ms)
                options = (put.jobs[0][1], put.ttl_ms, unique, put.group, put.parent, put.open_ms)
                sizes = (340, 450, 460 + unique, 250, 119, 660)
                self.memory += sum(size for size, on in zip(sizes, options, strict=True) if on)
                self.memory += 100 * put.is_buried
        return self

    def add_result(self, model: Model, job: Job, result: bytes) -> None:
        if policies.policy_field(model, job, "retain"):
            self.other += len(result)
            self.memory += 530 + len(result) if find_parent(model, job) else 0

    def remove_job(self, model: Model, job: Job) -> None:
        self.memory -= 350 + _body_bytes(job["body"]) + 250 * bool(job["group"])
        self.memory -= _details_bytes(job["headers"], job["time_limit"])
        self.memory -= 110 * bool(find_parent(model, job))
        self.disk -= _large_bytes(job["body"])
        if job["tube"] in self.growth:
            jobs, size = self.growth[job["tube"]]
            self.growth[job["tube"]] = jobs - 1, size - len(job["body"])
        self.growth = {tube: gain for tube, gain in self.growth.items() if max(gain) > 0}


def is_follow_up(model: Model, key: Key, claim: bool | None) -> bool:
    if model.level < LEVEL:
        return False
    if claim is None:
        return bool(model.reserved_by(key))
    return claim and access.may_work(access.find_session_user(model, key))


def admit(model: Model, user: access.User | None, cost: RequestCost, is_started: bool) -> Refusal:
    if any(len(body) > model.max_job_bytes for body in cost.bodies):
        return [JOB_TOO_BIG]
    size = sum(map(len, cost.bodies))
    if model.level >= LEVEL:
        size += cost.other
        if refusal := _check_space(model, cost, is_started):
            return refusal
    elif not is_started and (model.is_disk_space_low or model.is_memory_low):
        return [OUT_OF_MEMORY]
    if not access.admit_put(model, user, cost.jobs, size):
        return [OVER_QUOTA]
    if not policies.make_room_in_all(model, cost.growth) and not (
        is_started and cost.may_overfill and _fits_allowances(model, cost)
    ):
        return [TUBE_FULL]
    access.jobs_created(model, user, cost.jobs, size)
    if model.level < LEVEL:
        return None
    added = (cost.memory, cost.memory, cost.memory + cost.disk)
    model.usage = [used + more for used, more in zip(model.usage, added, strict=True)]
    return None


def _fits_allowances(model: Model, cost: RequestCost) -> bool:
    for tube in cost.growth.keys() & model.policies.keys():
        policy, (jobs, size) = model.policies[tube], policies.measure_tube(model, tube)
        (new_jobs, new_size), (base_jobs, base_size) = cost.growth[tube], policy["base"]
        max_jobs, max_bytes = policy["max_jobs"], policy["max_bytes"]
        if max_jobs and jobs + new_jobs - max(max_jobs, base_jobs) > max(max_jobs // 4, 1_000):
            return False
        if max_bytes and size + new_size - max(max_bytes, base_size) > max(max_bytes // 4, 1 << 24):
            return False
    return True


def _check_space(model: Model, cost: RequestCost, is_started: bool) -> Refusal:
    (queue, stored, disk), limit, space = model.usage, model.space["limit"], model.space
    needs_memory = cost.memory > 0 and limit > 0
    needs_disk = cost.memory + cost.disk > 0 and model.is_disk_space_low
    if needs_memory and cost.memory > limit:
        return [JOB_TOO_BIG]
    if not is_started:
        lacks_memory = needs_memory and (model.is_memory_low or queue + cost.memory > limit)
        model.has_rejected |= lacks_memory
        return [OUT_OF_MEMORY] if lacks_memory or needs_disk else None
    is_near = 0 < limit < queue + cost.memory or model.is_memory_low or model.is_disk_space_low
    if (is_near and needs_memory and stored + cost.memory > space["base"] + limit // 4) or (
        needs_disk and disk + cost.memory + cost.disk > space["disk base"] + space["allowance"]
    ):
        space["exhausted"] = True
        return [OUT_OF_MEMORY]
    return None


# -- entries about limits -----------------------------------------------------------------------


def set_memory_limit(model: Model, limit: int, node: int) -> None:
    if limit != model.space["limit"]:
        model.space |= {"base": max(limit, model.usage[1]), "exhausted": False}
        model.is_memory_low = False
    model.space |= {"limit": limit, "node": node}


def set_disk_space(model: Model, is_low: bool, allowance: int = 0) -> None:
    if not (model.is_disk_space_low and model.space["allowance"]):
        model.space["disk base"] = model.usage[2] if allowance else 0
    model.space["allowance"], model.is_disk_space_low = allowance, is_low


def convert_values(model: Model) -> None:
    """Convert the values that were stored below feature level 9."""
    for job in model.in_state("delayed"):
        if job["tube"].startswith("results;") and job["unique"] and job["delay"] >= VALUE_DELAY_MS:
            owner = None if is_needed_by_chord(job["tube"], job["unique"], job["body"]) else ""
            expires_ms = job["expires"] or model.now_ms + VALUE_DELAY_MS // 2
            job |= {"value": [job["unique"], owner], "deadline": expires_ms, "delay": 0, "ttl": 0}
            job |= policies.new_job() | tracking.new_job() | {"has record": False}


def is_needed_by_chord(tube: str, key: str, body: bytes) -> bool:
    return "chord-unlock-" in tube or ("chord-unlock-" in key and body != b"")


def find_value_outcome(
    model: Model, read_ms: int, tube: str, key: str, outcome: str, result: bytes | None
) -> str:
    """Return the outcome of a wait for a value, whose client received `outcome` and `result`.

    A value that expires between the latest entry and the read at `read_ms` may be found or not.
    """
    for job in find_values(model):
        is_due = outcome != "done" and job["deadline"] <= read_ms
        if (job["tube"], job["value"][0]) == (tube, key) and not is_due:
            is_in_file = result is None and _large_bytes(job["body"])
            return "done" if result == job["body"] or is_in_file else f"done with {job['body']!r}"
    return "removed" if (tube, key) in model.evicted_values else "pending"


# -- the end of an entry ------------------------------------------------------------------------


def find_values(model: Model) -> list[Job]:
    return [job for job in model.jobs.values() if "value" in job]


def _measure(model: Model) -> list[int]:
    stored = other = disk = 0
    for job in model.jobs.values():
        if "value" in job:
            if job["value"][1] is None:
                stored += value_bytes(job["value"][0], job["body"])
                disk += _large_bytes(job["body"])
            continue
        disk += _large_bytes(job["body"])
        stored += 350 + _body_bytes(job["body"]) + 250 * bool(job["group"])
        stored += _details_bytes(job["headers"], job["time_limit"]) + 50 * bool(job["ttl"])
        stored += text_bytes(job["unique"]) + 60 * bool(job["unique"] and not job["dead_reason"])
        stored += 110 * bool(job["parent"])
        other += 180 * bool(job["reserves"] or job["kicks"] or job["delay"])
        other += {"reserved": 200, "delayed": 160, "buried": 100}.get(job["state"], 0)
        other += 400 * job["has record"] + 80 * job["cancelled"]
        other += 510 * (job["state"] == "reserved" and job["has attempt"])
        other += 110 * bool(job["former parent"])
        if job["failures"]:
            other += 200 * (not job["headers"] and not job["time_limit"])
            other += sum(220 + text_bytes(by) + text_bytes(why) for _, by, why in job["failures"])
            other += text_bytes(job["traceback"])
    tubes = len(model.tubes())
    groups = [name for table in model.groups.values() for name in table["by name"]]
    stored += 900 * tubes + 350 * len(model.policies) + 1_000 * min(tubes, len(groups))
    other += 50 * min(tubes, len(groups))
    stored += sum(950 + text_bytes(name) for name in groups)
    stored += sum(610 + 9 * len(parent["children"]) for parent in model.parents.values())
    stored += sum(530 + len(row[4]) for row in model.finished.values() if row[6])
    stored += sum(900 + count_plan_bytes(row["plan"]) for row in model.schedules.values())
    watches = sum(len(row["watched"]) for row in [*model.sessions.values(), *model.closing])
    watches += sum(len(wait["tubes"]) for wait in model.client_waits())
    other += 1_100 * len(model.clients) + 600 * len(model.sessions) + 100 * watches
    other += count_error_bytes(model.errors)
    for user in model.users.values():
        other += 500 + 300 * (len(user["grants"]) + len(user["tokens"]))
    return [stored + other, stored, stored + disk]


def count_plan_bytes(plan: list[Any]) -> int:
    headers = plan[10]
    return len(plan[1][3]) + tracking.count_header_bytes(headers) + 220 * len(headers)


def count_error_bytes(errors: dict[int, str]) -> int:
    return sum(160 + text_bytes(text) for text in errors.values())


def _find_evictable(model: Model) -> list[_Item]:
    items: list[_Item] = []
    for name, time_ms, fingerprint, _ in model.keys:
        owner = name.split("\n")[0] if "\n" in name else ""
        items.append((owner, time_ms, 0, name, 510 + text_bytes(name) + len(fingerprint), 0))
    for id, (_, _, time_ms, _, result, owner, parent) in model.finished.items():
        if not parent:
            items.append((owner, time_ms, 1, id, 570 + len(result), 0))
    for job in find_values(model):
        if (owner := job["value"][1]) is not None:
            sizes = value_bytes(job["value"][0], job["body"]), _large_bytes(job["body"])
            items.append((owner, job["created"], 2, job["id"], *sizes))
    return items


def _sweep_keys(model: Model) -> None:
    for job in model.jobs.values():
        if 0 < job["unique_until"] <= model.now_ms:
            policies.free_unique_key(job)
    (_, stored, disk), space = _measure(model), model.space
    space |= {"disk base": disk if space["allowance"] else 0, "exhausted": False}
    if space["limit"]:
        space["base"], model.is_memory_low = max(space["limit"], stored), False
    model.is_sweep_due = False


def end_entry(model: Model) -> None:
    if model.is_sweep_due:
        _sweep_keys(model)
    _remove_outdated(model)
    model.usage = _measure(model)
    (queue, stored, disk), space, limit = model.usage, model.space, model.space["limit"]
    if limit and queue * 10 < limit * 9 and model.is_memory_low:
        model.is_memory_low, space["base"] = False, limit
    elif limit and queue * 10 >= limit * 9 and not model.is_memory_low:
        model.is_memory_low = model.has_rejected or queue >= limit
        model.max_tubes = len(model.tubes()) + limit // 16 // 1_250
        model.max_error_bytes = count_error_bytes(model.errors) + limit // 16
    model.has_rejected = False
    space["exhausted"] &= (limit > 0 and 2 * (stored - space["base"]) > limit // 4) or (
        model.is_disk_space_low and 2 * (disk - space["disk base"]) > space["allowance"]
    )
    if limit:
        _evict(model, max(limit // 8, min(limit // 2, limit - queue)))
        model.usage = _measure(model)


def _remove_outdated(model: Model) -> None:
    for job in find_values(model):
        if job["deadline"] <= model.now_ms:
            model.ended["expired"] += 1
            model.remove(job, "value-expired")
            model.drop_unused_tubes()
    for id, row in list(model.finished.items()):
        if row[6] and row[6] not in model.jobs.keys() & model.parents:
            row = model.finished[id] = (*row[:6], 0)
        if not row[6] and row[3] <= model.now_ms:
            del model.finished[id]
    model.keys = [row for row in model.keys if model.now_ms - row[1] < _KEY_WINDOW_MS]


def _names_result_tube(model: Model, key: str) -> bool:
    tube = key.split("\n")[-1].rpartition("/")[0]
    return tube.startswith("results;") and tube in model.tubes()


def _evict(model: Model, share: int) -> None:
    """Evict the oldest item of the owner who holds most, until the rest fits in `share`."""
    while True:
        items = _find_evictable(model)
        held: dict[str, int] = {}
        for owner, *_, memory, disk in items:
            held[owner] = held.get(owner, 0) + memory + disk * model.is_disk_space_low
        if sum(held.values()) <= share:
            return
        largest = min(held, key=lambda owner: (-held[owner], owner))
        _, time_ms, kind, name, _, _ = min(item for item in items if item[0] == largest)
        if kind == 0 and time_ms < model.now_ms and _names_result_tube(model, name):
            (row,) = (row for row in model.keys if row[0] == name)
            model.keys.remove(row)
            model.keys.append((name, model.now_ms, row[2], row[3]))
            continue
        model.evicted[kind] += 1
        if kind == 0:
            model.keys = [row for row in model.keys if row[0] != name]
        elif kind == 1:
            del model.finished[name]
        else:
            job = model.jobs[name]
            model.evicted_values.add((job["tube"], job["value"][0]))
            model.remove(job, "value-evicted")
            model.drop_unused_tubes()
