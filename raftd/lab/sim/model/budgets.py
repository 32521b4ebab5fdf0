"""Reference model of the budgets of kept data, since feature level 10.

The model evicts all excess data in one entry, because a simulation has only a few items.
"""

import re
from typing import Any, NamedTuple

from raftd.lab.sim.model import history, sizes
from raftd.lab.sim.model.sizes import Job, Model

LEVEL = 10
_ABANDONED_LEVEL = _BORROWING_LEVEL = 11
_IDLE_MS = 3_600_000
KEY_WINDOW_MS = 3_600_000
_POOLS = ("keys", "sets", "errors", "results", "history", "default", "protected")
#: The positions in `model.evicted`.
_KEY, _RESULT, _RECORD, _SET, _TRACEBACK, _ERROR = range(6)
#: The kind of a job's record, whose eviction is not counted.
_HISTORY = 6

ResultSetKey = tuple[str, Any]


class KeptItem(NamedTuple):
    """An evictable item. Among the items of an owner, the lowest `order` is evicted first."""

    pool: str
    owner: str
    order: Any
    kind: int
    name: Any
    memory: int
    large: int = 0
    #: The tube of a result record or the store of a result set, which its owner pays for.
    tube: str = ""

    def weigh(self, resource: str) -> int:
        return self.memory + self.large * (resource == "disk")


def find_set_name(tube: str, key: str) -> str:
    found = re.search("chord-unlock-[^ ;]*", f"{tube} {key}")
    return found[0] if found else ""


def to_set_key(tube: str, name: str) -> ResultSetKey:
    return ";".join(tube.split(";")[:2]), name


def find_members(model: Model) -> dict[ResultSetKey, list[Job]]:
    """Return the result records of each result set."""
    sets: dict[ResultSetKey, list[Job]] = {}
    for job in sizes.find_records(model):
        if job["value"][2]:
            sets.setdefault(to_set_key(job["tube"], job["value"][2]), []).append(job)
    return sets


def find_record(model: Model, tube: str, key: str) -> Job | None:
    values = sizes.find_records(model)
    return next((job for job in values if (job["tube"], job["value"][0]) == (tube, key)), None)


def is_dropped(model: Model, tube: str, name: str) -> bool:
    tombstone = find_record(model, to_set_key(tube, name)[0], f"dropped {name}")
    return tombstone is not None and model.now_ms < tombstone["deadline"]


def _describe_key(name: str, time_ms: int, extra_bytes: int, is_protected: bool) -> KeptItem:
    owner = name.split("\n")[0] if "\n" in name else ""
    pool, size = ("protected", 610) if is_protected else ("keys", 510)
    size += sizes.text_bytes(name) + extra_bytes
    return KeptItem(pool, owner, (time_ms, _KEY, name), _KEY, name, size)


def can_protect_key(model: Model, name: str, fingerprint: bytes) -> bool:
    items = [*list_items(model), new := _describe_key(name, 0, len(fingerprint), True)]
    held = weigh([item for item in items if item.owner == new.owner], "protected", "memory")
    limit = model.space["limit"]
    return bool(not limit or held <= 4 * (limit // 4 - weigh(items, "protected", "memory")))


def list_items(model: Model) -> list[KeptItem]:
    """Return all kept data. Below level 10, there are only keys and unpinned results."""
    items = []
    for name, time_ms, fingerprint, _ in model.keys:
        extra = len(fingerprint) + sizes.lineage_bytes(model.key_lineages[name])
        items.append(_describe_key(name, time_ms, extra, name in model.protected_keys))
    for id, (_, _, time_ms, _, result, owner, parent) in model.finished.items():
        if not parent and not sizes.is_lasting_result(model, id):
            order, size = (time_ms, _RESULT, id), 570 + len(result) + sizes.extras_bytes(model, id)
            pool = "default" if id in model.default_results else "results"
            items.append(KeptItem(pool, owner, order, _RESULT, id, size))
    for job in sizes.find_records(model):
        if job["value"][1] is not None and not job["value"][2]:
            order, id = (job["created"], _RECORD, job["id"]), job["id"]
            owner, tube = job["value"][1], job["tube"] if model.level >= LEVEL else ""
            items.append(KeptItem("results", owner, order, _RECORD, id, *_measure(job), tube))
    for id, row in model.history.items():
        tube, size = row["tube"], history.measure(row)
        if row["number"]:
            items.append(KeptItem("history", tube, row["number"], _HISTORY, id, size, 0, tube))
    return items if model.level < LEVEL else items + list_sets(model) + _list_errors(model)


def list_sets(model: Model) -> list[KeptItem]:
    """Return the result sets. Their `order` is the id and the time of their newest member."""
    items, parents, newest = [], dict[int, int](), dict[int, tuple[int, int]]()
    for id, (_, _, time_ms, _, result, _, parent) in model.finished.items():
        if parent:
            parents[parent] = parents.get(parent, 1_000) + 530 + len(result)
            parents[parent] += sizes.extras_bytes(model, id)
            newest[parent] = max(newest.get(parent, (0, 0)), (id, time_ms))
    for id, size in parents.items():
        owner = model.set_owners.get(id, "")
        items.append(KeptItem("sets", owner, newest[id], _SET, ("", id), size))
    for key, jobs in find_members(model).items():
        memory, large = map(sum, zip(*map(_measure, jobs), strict=True))
        memory += 1_000 + len(key[0]) + sizes.text_bytes(key[1])
        memory += 1_550 * len({job["tube"] for job in jobs} - {key[0]})
        order = max((job["id"], job["created"]) for job in jobs)
        items.append(KeptItem("sets", jobs[0]["value"][1], order, _SET, key, memory, large, key[0]))
    return items


def _is_stopped(model: Model, item: KeptItem) -> bool:
    """Return whether a result set belongs to a parent that is dead or buried."""
    store, name = item.name
    if store:
        return False
    job = model.jobs.get(name)
    return job is None or job["state"] == "buried" or job["dead_reason"] != ""


def _find_newest_ms(model: Model, item: KeptItem) -> int:
    store, name = item.name
    if store:
        return int(item.order[1])
    return int(max(row[2] for row in model.finished.values() if row[6] == name))


def update_idle_sets(model: Model) -> None:
    for item in list_sets(model) if model.level >= _ABANDONED_LEVEL else ():
        time_ms = _find_newest_ms(model, item)
        if model.now_ms - time_ms >= _IDLE_MS and not _is_stopped(model, item):
            model.space["idle before"] = max(model.space["idle before"], time_ms + 1)


def _list_abandoned(model: Model, sets: list[KeptItem]) -> list[KeptItem]:
    """Return the abandoned `sets`. The last is dropped first."""
    found = [
        item
        for item in (sets if model.level >= _ABANDONED_LEVEL else ())
        if _is_stopped(model, item) or _find_newest_ms(model, item) < model.space["idle before"]
    ]
    return sorted(found, key=lambda item: (_is_stopped(model, item), item.memory, item.name))


def count_sets(model: Model) -> int:
    """Return the memory of the result sets that counts toward the limit."""
    sets = list_sets(model)
    counted = _sum(sets, "memory")
    if abandoned := _list_abandoned(model, sets):
        stores = len({(item.owner, item.tube) for item in sets if item.tube})
        stopped = sum(item.memory for item in abandoned if _is_stopped(model, item))
        idle = sum(item.memory for item in abandoned) - stopped
        idle += 1_550 * max(0, stores - len(sets) + len(abandoned))
        dead = sum(job["dead_reason"] != "" for job in model.jobs.values())
        backlog = sum(job["state"] in ("ready", "reserved") for job in model.jobs.values())
        backlog = max(0, backlog - max(0, dead - len(model.in_state("buried"))))
        counted -= stopped + max(0, idle - 4_200 * backlog)
    return int(min(counted, 3 * model.space["limit"] // 4))


def drop_displaced(model: Model, job_bytes: int) -> bool:
    """Drop an abandoned result set if jobs have taken its space. Return whether they have."""
    sets, limit = list_sets(model), model.space["limit"]
    abandoned = _list_abandoned(model, sets)
    is_full = job_bytes + min(_sum(sets, "memory"), 3 * limit // 4) > limit
    if not is_full or sum(item.memory for item in abandoned) <= limit // 16:
        return False
    _drop(model, abandoned[-1], "memory")
    return True


def _list_errors(model: Model) -> list[KeptItem]:
    items = []
    for id, job in model.jobs.items():
        if not job["failures"] and id not in model.errors:
            continue
        error_bytes = sizes.count_error_bytes({id: model.errors[id]}) if id in model.errors else 0
        for kind, size in (_TRACEBACK, sizes.count_failure_bytes(job)), (_ERROR, error_bytes):
            if size:
                owner = job.get("error owner", "")
                items.append(KeptItem("errors", owner, (kind, id), kind, id, 160 + size))
    return items


def _measure(job: Job) -> tuple[int, int]:
    return sizes.record_bytes(job["value"][0], job["body"]), sizes.large_bytes(job["body"])


def weigh(items: list[KeptItem], pool: str, resource: str) -> int:
    return _sum([item for item in items if item.pool == pool], resource)


def _sum(items: list[KeptItem], resource: str) -> int:
    tubes = {(item.owner, item.tube) for item in items if item.tube}
    return sum(item.weigh(resource) for item in items) + 1_550 * len(tubes)


def sum_holdings(model: Model) -> list[dict[str, list[int]]]:
    """Return the memory and the large bodies of each owner, for each pool."""
    pools: dict[str, dict[str, list[int]]] = {pool: {} for pool in _POOLS}
    for item in list_items(model):
        memory, large = pools[item.pool].get(item.owner, (0, 0))
        pools[item.pool][item.owner] = [memory + item.memory, large + item.large]
    return list(pools.values())


def find_excess(model: Model, job_bytes: int) -> tuple[str, str, int] | None:
    """Return the first pool that exceeds a budget, with the resource and that budget."""
    space, (_, stored, disk), items = model.space, model.usage, list_items(model)
    for resource, limit in ("memory", space["limit"]), ("disk", space["disk limit"]):
        used = {pool: weigh(items, pool, resource) for pool in _POOLS}
        if resource == "memory":
            room, smallest = limit - job_bytes, limit // 16
            sets = space["base"] + 5 * limit // 16 - stored - used["keys"]
        else:
            room, smallest = limit - disk, space["disk minimum"]
            sets = max(limit, 4 * smallest)
            if model.is_disk_space_low:
                unused = max(0, space["disk base"] + space["allowance"] - disk)
                sets = min(sets, space["set base"] + smallest + unused)
        room -= used["protected"]
        budgets = {
            "keys": min(limit // 4, room),
            "sets": sets,
            "errors": min(limit // 4, room - used["keys"] - used["sets"]),
            "results": min(limit // 2, room - used["keys"] - used["sets"] - used["errors"]),
        }
        unused = max(smallest, budgets["results"]) - used["results"]
        own = smallest * (resource == "memory")
        free = room - sum(used[pool] for pool in (*budgets, "history"))
        left = max(0, unused - max(0, used["history"] - own), min(smallest, free))
        unused = max(unused, own)
        if resource == "memory" and model.level >= _BORROWING_LEVEL:
            beyond = min(limit // 8, sets + used["keys"] - used["sets"])
            shared = max(room - used["sets"] - used["errors"], beyond)
            for pool, other in ("keys", "results"), ("results", "keys"):
                budgets[pool] = max(budgets[pool], min(limit // 2, shared - used[other]))
        for pool, budget in budgets.items():
            if limit and used[pool] > max(smallest, budget):
                return pool, resource, max(smallest, budget)
        if limit and used["history"] > unused:
            return "history", resource, unused
        if limit and used["default"] > left:
            return "default", resource, left
    return None


def trim(model: Model, pools: tuple[str, ...], resource: str, budget: int) -> None:
    """Evict from the owner who holds most, until `pools` together fit in `budget`."""
    while True:
        by_owner: dict[str, list[KeptItem]] = {}
        for item in list_items(model):
            if item.pool in pools:
                by_owner.setdefault(item.owner, []).append(item)
        held = {owner: _sum(items, resource) for owner, items in by_owner.items()}
        if sum(held.values()) <= budget:
            return
        largest = min(held, key=lambda owner: (-held[owner], owner))
        own = by_owner[largest]
        if pools == ("sets",):
            chosen = max(own, key=lambda item: (item.weigh(resource), item.name))
            oldest = min(own, key=lambda item: item.order)
            abandoned = _list_abandoned(model, own)
            if model.level < _ABANDONED_LEVEL and model.now_ms - oldest.order[1] >= _IDLE_MS:
                abandoned = [oldest]
            if abandoned and 8 * chosen.weigh(resource) <= held[largest]:
                chosen = abandoned[-1]
            _drop(model, chosen, resource)
        else:
            _evict(model, min(own, key=lambda item: item.order))


def _evict(model: Model, item: KeptItem) -> None:
    """Remove an item. A key or result that has expired is neither renewed nor counted."""
    kind, name = item.kind, item.name
    if kind == _HISTORY:
        del model.history[name]
        return
    if kind == _KEY:
        (row,) = (row for row in model.keys if row[0] == name)
        model.keys.remove(row)
        if model.now_ms - row[1] >= KEY_WINDOW_MS:
            return
        tube = name.split("\n")[-1].rpartition("/")[0]
        if row[1] < model.now_ms and tube.startswith("results;") and tube in model.tubes():
            model.keys.append((name, model.now_ms, row[2], row[3]))
            return
    elif kind == _RESULT:
        parent = model.default_results.get(name)
        if model.finished.pop(name)[3] <= model.now_ms and not parent:
            return
        _result_evicted(model, name)
        if parent:
            model.parents[parent].setdefault("loss", "result-evicted")
        if parent is not None:
            return
    elif kind == _RECORD:
        job = model.jobs[name]
        if job["value"][3]:
            model.evicted_records.add((job["tube"], job["value"][0]))
        model.remove(job, "value-evicted")
        model.drop_unused_tubes()
    elif kind == _TRACEBACK:
        model.jobs[name] |= {"failures": [], "traceback": ""}
    else:
        del model.errors[name]
    model.evicted[kind] += 1


def _result_evicted(model: Model, id: int) -> None:
    if model.result_endings[id] == "result-expired":
        model.result_endings[id] = "result-evicted"


def _drop(model: Model, item: KeptItem, resource: str) -> None:
    store, name = item.name
    model.evicted[_SET] += 1
    if not store:
        model.parents[name]["lacked"] = resource
        for id in [id for id, row in model.finished.items() if row[6] == name]:
            del model.finished[id]
            _result_evicted(model, id)
        return
    members = find_members(model)[store, name]
    newest = max(members, key=lambda job: job["id"])
    tombstone = [f"dropped {name}", item.owner, "", True]
    new = newest["pri"], newest["ttr"], resource.encode()
    model.store_record(store, tombstone, new, newest["deadline"] - model.now_ms)
    for job in members:
        model.remove(job, "value-evicted")
    model.drop_unused_tubes()
