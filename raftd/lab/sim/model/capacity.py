"""Reference model of the admission and the limits, since feature level 9.

A job with the field `value` is a framework's result record: [key, owner, set, is_final]. The owner
of a result record that was pinned below level 10 is None.
"""

from typing import Any

from raftd.lab.sim.model import budgets, groups, history, policies, tracking
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import OVER_QUOTA, Key, Refusal
from raftd.lab.sim.model.policies import OUT_OF_MEMORY, TUBE_FULL
from raftd.lab.sim.model.sizes import (
    Job,
    Model,
    ancestors_bytes,
    body_bytes,
    count_error_bytes,
    count_failure_bytes,
    details_bytes,
    extras_bytes,
    find_records,
    is_lasting_result,
    journal_bytes,
    large_bytes,
    lasting_key_bytes,
    lineage_bytes,
    link_key_text_bytes,
    link_keys_bytes,
    record_bytes,
    text_bytes,
    traits_bytes,
)
from raftd.lab.sim.model.steps import headroom

LEVEL = 9
SWEEP_LEVEL = 10
_TURNS_LEVEL = CAUSES_LEVEL = DEPTHS_LEVEL = 11
JOB_TOO_BIG = 15
RECORD_DELAY_MS = 100 * 365 * 86_400_000


def find_parent(model: Model, job: Job) -> int:
    return int(job["parent"]) if job["parent"] in model.jobs.keys() & model.parents else 0


# -- costs and admission ------------------------------------------------------------------------


class RequestCost:
    """The cost of a request. `other` is the size that a quota counts in addition to the bodies."""

    def __init__(self, jobs: int = 0, other: int = 0, memory: int = 0) -> None:
        self.jobs, self.other, self.memory = jobs, other, memory
        self.bodies: list[bytes] = []
        self.disk, self.may_overfill = 0, False
        self.running_job = self.depth = 0
        self.growth: dict[str, tuple[int, int]] = {}

    def add_put(self, model: Model, put: Any, tubes: list[str]) -> RequestCost:
        self.other += text_bytes(put.key)
        self.may_overfill |= put.may_overfill
        key = put.unique[0] if put.unique else ""
        unique = text_bytes(key)
        for tube in tubes:
            if tube not in self.growth and tube not in model.tubes():
                self.other, self.memory = self.other + len(tube), self.memory + 900
            jobs, size = self.growth.get(tube, (0, 0))
            self.growth[tube] = jobs + len(put.jobs), size + sum(len(new[3]) for new in put.jobs)
            group = groups.find_name(model, tube, put.group)
            if group and group not in model.groups.get(tube, {}).get("by name", ()):
                self.memory += 2_000 + text_bytes(group)
            self.other += sum(map(len, put.traits))
            self.memory += sum(map(traits_bytes, put.traits))
            for *_, body in put.jobs:
                self.jobs += 1
                self.bodies.append(body)
                self.disk += large_bytes(body)
                self.other += tracking.count_header_bytes(put.headers) + unique
                self.other += text_bytes(put.group) + link_key_text_bytes(put.link_keys)
                self.memory += 350 + body_bytes(body) + link_keys_bytes(put.link_keys)
                self.memory += details_bytes(put.headers, put.time_limit_ms)
                options = (put.jobs[0][1], put.ttl_ms, unique, group, put.parent, put.open_ms)
                sizes = (340, 450, 460 + unique, 250, 119, 660)
                self.memory += sum(size for size, on in zip(sizes, options, strict=True) if on)
                self.memory += 100 * put.is_buried
                self.memory += history.measure_new_draft(model, tube, body, key)
                self.memory += ancestors_bytes(tracking.find_ancestors(model, put))
                if put.unique and any(put.unique[5:]):
                    self.memory += lasting_key_bytes(tube, put.unique[0])
        return self

    def add_result(self, model: Model, job: Job, result: bytes) -> None:
        if policies.policy_field(model, job, "retain") and model.level < budgets.LEVEL:
            self.other += len(result)
            self.memory += 530 + len(result) if find_parent(model, job) else 0

    def remove_job(self, model: Model, job: Job) -> None:
        self.memory -= 350 + body_bytes(job["body"]) + 250 * bool(job["group"])
        self.memory -= details_bytes(job["headers"], job["time_limit"]) + traits_bytes(
            job["traits"]
        )
        self.memory -= 110 * bool(find_parent(model, job)) + link_keys_bytes(job["link_keys"])
        self.memory -= 80 * bool(job["depth"]) + journal_bytes(job)
        self.memory -= history.measure_draft(model, job)
        self.memory -= ancestors_bytes(job["ancestors"])
        self.disk -= large_bytes(job["body"])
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


def is_at_limit(model: Model, cost: RequestCost) -> bool:
    is_near = 0 < model.space["limit"] < model.usage[0] + cost.memory
    return bool(is_near or model.is_memory_low or model.is_disk_space_low)


def record_depths(model: Model, cost: RequestCost, first: int) -> None:
    for id in model.jobs.keys() & range(first, first + cost.jobs):
        model.jobs[id]["depth"] = cost.depth


def admit(model: Model, user: access.User | None, cost: RequestCost, is_started: bool) -> Refusal:
    if any(len(body) > model.max_job_bytes for body in cost.bodies):
        return [JOB_TOO_BIG]
    size = sum(map(len, cost.bodies))
    depth, memory = 0, cost.memory
    if model.level >= DEPTHS_LEVEL and is_started and cost.running_job and is_at_limit(model, cost):
        depth = model.jobs.get(cost.running_job, {"depth": 0})["depth"]
        grows = memory + 80 * cost.jobs * bool(depth) + max(0, cost.disk) > 0
        cost.depth = min(8, depth + grows)
        memory += 80 * cost.jobs * bool(cost.depth)
        depth = max(depth, headroom.find_depth(model, cost.running_job))
    if model.level >= LEVEL:
        size += cost.other
        if refusal := _check_space(model, cost, memory, is_started, depth):
            return refusal
    elif not is_started and (model.is_disk_space_low or model.is_memory_low):
        return [OUT_OF_MEMORY, None]
    if not access.admit_put(model, user, cost.jobs, size):
        return [OVER_QUOTA]
    if not policies.make_room_in_all(model, cost.growth) and not (
        is_started and cost.may_overfill and _fits_allowances(model, cost)
    ):
        return [TUBE_FULL]
    access.jobs_created(model, user, cost.jobs, size)
    if model.level < LEVEL:
        return None
    added = (memory, memory, memory + cost.disk)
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


def _find_allowance(model: Model) -> int:
    return int(model.space["limit"]) * (3 if model.level >= budgets.LEVEL else 4) // 16


def _check_space(
    model: Model, cost: RequestCost, memory: int, is_started: bool, depth: int
) -> Refusal:
    (queue, stored, disk), limit, space = model.usage, model.space["limit"], model.space
    needs_memory = memory > 0 and limit > 0
    needs_disk = memory + cost.disk > 0 and model.is_disk_space_low
    if needs_memory and cost.memory > limit:
        return [JOB_TOO_BIG]
    if not is_started:
        lacks_memory = needs_memory and (model.is_memory_low or queue + cost.memory > limit)
        model.has_rejected |= lacks_memory
        if lacks_memory or needs_disk:
            return lack(model, "memory" if lacks_memory else "disk")
        return None
    max_stored = space["base"] + _find_allowance(model) + _find_allowance(model) // 24 * depth
    max_disk = space["disk base"] + space["allowance"] + space["allowance"] // 24 * depth
    if is_at_limit(model, cost) and needs_memory and stored + memory > max_stored:
        resource = "memory"
    elif needs_disk and disk + memory + cost.disk > max_disk:
        resource = "disk"
    else:
        return None
    space["exhausted"] = True
    return lack(model, resource)


def lack(model: Model, resource: str) -> list[Any]:
    """Return the reply to a request that lacks "memory" or "disk"."""
    return [OUT_OF_MEMORY, resource if model.level >= CAUSES_LEVEL else None]


# -- entries about limits -----------------------------------------------------------------------


def set_memory_limit(model: Model, limit: int, node: int) -> None:
    if limit != model.space["limit"]:
        model.space |= {"base": max(limit, model.usage[1]), "exhausted": False}
        model.is_memory_low = False
    model.space |= {"limit": limit, "node": node}


def set_disk_space(model: Model, is_low: bool, allowance: int = 0) -> None:
    if not (model.is_disk_space_low and model.space["allowance"]):
        _restart_disk_allowance(model, allowance)
    model.space["allowance"], model.is_disk_space_low = allowance, is_low


def _restart_disk_allowance(model: Model, allowance: int) -> None:
    set_bytes = budgets.weigh(budgets.list_items(model), "sets", "disk")
    model.space["disk base"], model.space["set base"] = (
        (model.usage[2], set_bytes) if allowance else (0, 0)
    )


def convert_records(model: Model) -> None:
    """Convert the result records that were stored below feature level 9."""
    for job in model.in_state("delayed"):
        if job["tube"].startswith("results;") and job["unique"] and job["delay"] >= RECORD_DELAY_MS:
            owner = None if is_needed_by_chord(job["tube"], job["unique"], job["body"]) else ""
            expires_ms = job["expires"] or model.now_ms + RECORD_DELAY_MS // 2
            job |= {"value": [job["unique"], owner, "", True], "deadline": expires_ms}
            job |= {"delay": 0, "ttl": 0}
            job |= policies.new_job() | tracking.new_job() | {"has record": False}


def is_needed_by_chord(tube: str, key: str, body: bytes) -> bool:
    return "chord-unlock-" in tube or ("chord-unlock-" in key and body != b"")


def find_record_outcome(
    model: Model, read_ms: int, tube: str, key: str, after: int, outcome: str, result: bytes | None
) -> str:
    """Return the outcome of a wait for a record, whose client received `outcome` and `result`.

    A result record that expires between the latest entry and the read at `read_ms` may be found or
    not.
    """
    for job in find_records(model):
        is_due = outcome != "done" and job["deadline"] <= read_ms
        if (job["tube"], job["value"][0]) == (tube, key) and not is_due:
            if job["id"] == after and model.level >= budgets.LEVEL:
                return "pending"
            is_in_file = result is None and large_bytes(job["body"])
            return "done" if result == job["body"] or is_in_file else f"done with {job['body']!r}"
    return "removed" if (tube, key) in model.evicted_records else "pending"


# -- the end of an entry ------------------------------------------------------------------------


def _measure(model: Model) -> int:
    """Set the usage, and return the memory of the jobs."""
    stored = other = disk = 0
    is_old = model.level < budgets.LEVEL
    for job in model.jobs.values():
        if "value" in job:
            if job["value"][1] is None:
                stored += record_bytes(job["value"][0], job["body"])
                disk += large_bytes(job["body"])
            continue
        disk += large_bytes(job["body"])
        stored += 350 + body_bytes(job["body"]) + 250 * bool(job["group"]) + journal_bytes(job)
        stored += details_bytes(job["headers"], job["time_limit"]) + 50 * bool(job["ttl"])
        stored += traits_bytes(job["traits"]) + history.measure_draft(model, job)
        stored += ancestors_bytes(job["ancestors"])
        stored += text_bytes(job["unique"]) + 60 * bool(job["unique"] and not job["dead_reason"])
        stored += (
            110 * bool(job["parent"]) + 80 * bool(job["depth"]) + link_keys_bytes(job["link_keys"])
        )
        other += 180 * bool(job["reserves"] or job["kicks"] or job["delay"])
        other += {"reserved": 200, "delayed": 160, "buried": 100}.get(job["state"], 0)
        other += 400 * job["has record"] + 80 * job["cancelled"]
        other += 510 * (job["state"] == "reserved" and job["has attempt"])
        other += 120 * (job["state"] == "reserved" and job["lacks room"])
        other += 110 * bool(job["former parent"]) + 110 * bool(job["own expiry"])
        other += 220 * bool(job["dead until"])
        other += 120 * (bool(job["cleanup"]) + job["handled"]) + 250 * bool(job["place"])
        if count := len(job["other awaits"]) + len(job["awaited children"]):
            other += 300 + 90 * count + sum(map(text_bytes, job["other awaits"]))
        other += count_failure_bytes(job) if is_old else 0
    tubes = len(model.tubes())
    group_names = [name for table in model.groups.values() for name in table["by name"]]
    record_tubes = len({job["tube"] for job in find_records(model)})
    stored -= 900 * record_tubes * (not is_old)
    stored += 900 * tubes + 350 * len(model.policies) + 1_000 * min(tubes, len(group_names))
    stored += 2_200 * sum(bool(policy["declaration"]) for policy in model.policies.values())
    other += 50 * min(tubes, len(group_names))
    retries = sum(job["retry since"] > 0 for job in model.in_state("ready"))
    other += 120 * (tubes - record_tubes + len(group_names)) * (model.level >= _TURNS_LEVEL)
    other += 160 * retries + 600 * min(tubes, retries)
    stored += sum(950 + text_bytes(name) for name in group_names)
    stored += sum(610 + 9 * len(parent["children"]) for parent in model.parents.values())
    stored += sum(530 + len(row[4]) for row in model.finished.values() if row[6] and is_old)
    stored += sum(lasting_key_bytes(row["tube"], row["key"]) for row in model.lasting.values())
    stored += sum(lineage_bytes(row.get("lineage", [])) for row in model.lasting.values())
    for id, row in model.finished.items():
        stored += (570 + len(row[4]) + extras_bytes(model, id)) * is_lasting_result(model, id)
    stored += sum(900 + count_plan_bytes(row["plan"]) for row in model.schedules.values())
    watches = sum(len(row["watched"]) for row in [*model.sessions.values(), *model.closing])
    watches += sum(len(wait["tubes"]) for wait in model.client_waits())
    other += 500 * sum(len(tube_set["tubes"]) for tube_set in model.tube_sets.values())
    other += 1_100 * len(model.clients) + 600 * len(model.sessions) + 100 * watches
    other += count_error_bytes(model.errors) * is_old
    for user in model.users.values():
        other += 500 + 300 * (len(user["grants"]) + len(user["tokens"]))
    counted = 0 if is_old else budgets.count_sets(model)
    model.usage = [stored + other + counted, stored, stored + disk]
    return int(stored + other)


def count_plan_bytes(plan: list[Any]) -> int:
    headers = plan[10]
    return len(plan[1][3]) + tracking.count_header_bytes(headers) + 220 * len(headers)


def _sweep(model: Model) -> None:
    for job in model.jobs.values():
        if 0 < job["unique_until"] <= model.now_ms:
            policies.free_unique_key(job)
    for job in find_records(model):
        if job["value"][1] is None:
            key = job["value"][0]
            job["value"] = [key, "", budgets.find_set_name(job["tube"], key), False]
    _measure(model)
    space = model.space
    _restart_disk_allowance(model, space["allowance"])
    space["exhausted"] = model.is_sweep_due = False
    if space["limit"]:
        space["base"], model.is_memory_low = max(space["limit"], model.usage[1]), False


def end_entry(model: Model) -> None:
    if model.is_sweep_due:
        _sweep(model)
    _remove_outdated(model)
    budgets.update_idle_sets(model)
    job_bytes, limit = _measure(model), model.space["limit"]
    while model.level >= budgets.LEVEL and (excess := budgets.find_excess(model, job_bytes)):
        if excess[:2] != ("sets", "memory") or not budgets.drop_displaced(model, job_bytes):
            budgets.trim(model, excess[:1], *excess[1:])
        job_bytes = _measure(model)
    _update_restrictions(model)
    if limit and model.level < budgets.LEVEL:
        share = max(limit // 8, min(limit // 2, limit - job_bytes))
        budgets.trim(model, ("keys", "results"), "disk" * model.is_disk_space_low, share)
        _measure(model)


def _update_restrictions(model: Model) -> None:
    (queue, stored, disk), space, limit = model.usage, model.space, model.space["limit"]
    if limit and queue * 10 < limit * 9 and model.is_memory_low:
        model.is_memory_low, space["base"] = False, limit
    elif limit and queue * 10 >= limit * 9 and not model.is_memory_low:
        model.is_memory_low = model.has_rejected or queue >= limit
        model.max_tubes = len(model.tubes()) + limit // 16 // 1_250
        model.max_error_bytes = count_error_bytes(model.errors) + limit // 16
    model.has_rejected = False
    space["exhausted"] &= (limit > 0 and 2 * (stored - space["base"]) > _find_allowance(model)) or (
        model.is_disk_space_low and 2 * (disk - space["disk base"]) > space["allowance"]
    )


def _remove_outdated(model: Model) -> None:
    for job in find_records(model):
        if job["deadline"] <= model.now_ms:
            model.ended["expired"] += 1
            model.remove(job, "value-expired")
            model.drop_unused_tubes()
    due_ms = model.now_ms - model.now_ms % 1_000 * (model.level >= budgets.LEVEL)
    for id, row in list(model.finished.items()):
        if row[6] and row[6] not in model.jobs.keys() & model.parents:
            row = model.finished[id] = (*row[:6], 0)
        if model.default_results.get(id, 0) not in {0, *(model.jobs.keys() & model.parents)}:
            model.default_results[id] = 0
        if not row[6] and not model.default_results.get(id) and row[3] <= due_ms:
            del model.finished[id]
    history.remove_expired(model, due_ms)
    model.keys = [row for row in model.keys if due_ms - row[1] < budgets.KEY_WINDOW_MS]
    model.protected_keys &= {row[0] for row in model.keys if due_ms - row[1] < 300_000}
