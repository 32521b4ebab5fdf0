"""Reference model of the puts of several jobs, of replacing, and of finishing with successors."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftd.lab.sim.model import (
    budgets,
    capacity,
    dependencies,
    groups,
    history,
    policies,
    sizes,
    tracking,
)
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import NOT_AUTHORIZED, NOT_FOUND, Key, Refusal
from raftd.lab.sim.model.capacity import RECORD_DELAY_MS, RequestCost
from raftd.lab.sim.model.policies import TUBE_FULL

# Tags of replies (`raftd/protocol/schema/replies.py`).
_OUT_OF_MEMORY, _INSERTED_MANY, _KEY_REUSED, _UNCHANGED_JOBS = 16, 18, 19, 26
_RECORD_STORED, _NOT_RETAINED = 75, 100
_DELETE = 7
_CANCELLED_KEY_LEVEL = 13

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
    is_buried: bool = False
    may_overfill: bool = False
    is_retry: bool = False
    link_keys: Any = None
    running_job: int = 0
    traits: Sequence[bytes] = ()
    is_key_chosen: bool = False

    def split(self) -> list[tuple[PutFields, Any]]:
        """Return each job, with a put that has only its traits."""
        return [
            (self._replace(traits=self.traits[n : n + 1]), new) for n, new in enumerate(self.jobs)
        ]

    def with_link_keys(self, link_keys: Any) -> PutFields:
        return self._replace(link_keys=link_keys)

    def with_default_group(self, model: Model) -> PutFields:
        if model.jobs.get(self.parent, {}).get("tube") == self.tube:
            return self
        return self._replace(group=groups.find_name(model, self.tube, self.group))


def put_many(model: Model, key: Key, put: PutFields, only_topic: bool = False) -> list[Any]:
    name = access.scope_key(model, key, put.key)
    for known, fingerprint, ids in model.known_keys() if name else ():
        if known == name:
            is_same = fingerprint == put.fingerprint
            return [_INSERTED_MANY, ids[0], len(ids), True] if is_same else [_KEY_REUSED]
    if only_topic and put.tube not in model.topics:
        return [NOT_FOUND]
    is_protected = bool(name) and put.is_key_chosen
    if is_protected and not budgets.can_protect_key(model, name, put.fingerprint):
        return [_OUT_OF_MEMORY, "keys"]
    link_keys: Any = None
    if put.link_keys and model.level >= budgets.LEVEL:
        owner = access.identity(model, access.find_login(model, key))
        is_allowed = not model.users or access.allows(model, key, "put", put.link_keys[0])
        link_keys = [*put.link_keys[:3], owner] if is_allowed else None
    reply = _put_new(model, key, put.with_link_keys(link_keys))
    if link_keys and reply[0] == _INSERTED_MANY and not reply[3]:
        _delete_records(model, link_keys[0], link_keys[1])
    if name and reply[0] == _INSERTED_MANY:
        own = [(reply[1], put.tube, put.headers)] * bool(put.headers)
        lineage = tracking.find_ancestors(model, put) + own if is_protected else []
        ids = list(range(reply[1], reply[1] + reply[2]))
        model.remember_key(name, put.fingerprint, ids, lineage)
        model.protected_keys = model.protected_keys - {name} | ({name} if is_protected else set())
    return reply


def _put_new(model: Model, key: Key, put: PutFields) -> list[Any]:
    tubes = [put.tube, *put.copy_to]
    tubes = [tube for tube in tubes if not put.only_existing or tube in model.tubes()]
    if not tubes:
        return [NOT_FOUND]
    if put.parent and (
        refusal := dependencies.check_parent(model, key, put.parent, put.running_job)
    ):
        return refusal
    cost = RequestCost().add_put(model, put, tubes)
    count = cost.jobs
    model.work_units += count * model.cost["job"]
    if (
        put.unique
        and model.level < capacity.LEVEL
        and (refusal := _check_old_put(model, key, cost))
    ):
        return refusal
    if put.unique and (holder := history.find_lasting_holder(model, put.tube, put.unique[0])):
        if any(put.unique[3:4]):
            return [_KEY_REUSED]
        return _put_duplicate(model, key, put, {"id": holder}, cost)
    old = policies.find_unique_job(model, put.tube, put.unique[0]) if put.unique else None
    is_result_record = (
        put.unique and put.tube.startswith("results;") and put.jobs[0][1] >= RECORD_DELAY_MS
    )
    if is_result_record and old is None and model.level >= capacity.LEVEL:
        name, body, is_pinned = put.unique[0], put.jobs[0][3], put.is_pinned
        if is_pinned is None:
            is_pinned = capacity.is_needed_by_chord(put.tube, name, body)
        set_name = budgets.find_set_name(put.tube, name) if is_pinned else ""
        return _put_record(model, key, put, cost, not is_pinned, set_name)
    if put.unique and any(put.unique[3:5]):
        return _put_replacing(model, key, put, old, cost)
    if old is not None and (not old["cancelled"] or model.level < _CANCELLED_KEY_LEVEL):
        return _put_duplicate(model, key, put, old, cost)
    if put.unique and any(put.unique[5:]) and not history.find_key_retention(model, put.tube):
        return [_NOT_RETAINED, put.tube]
    if old is not None:
        return _put_replacing(model, key, put, old, cost)
    if refusal := admit_put(model, key, cost, put.is_follow_up, put.running_job):
        return refusal
    first = model.last_id + 1
    for tube in tubes:
        for single, new in put.split():
            model.insert(PutFields(tube, *single[1:]), *new, is_waiting=put.open_ms > 0)
    capacity.record_depths(model, cost, first)
    return [_INSERTED_MANY, first, count, False]


def admit_put(
    model: Model, key: Key, cost: RequestCost, claim: bool | None = None, running_job: int = 0
) -> Refusal:
    user, reserved = access.find_session_user(model, key), model.reserved_by(key)
    cost.running_job = running_job or (reserved[0]["id"] if len(reserved) == 1 else 0)
    return capacity.admit(model, user, cost, capacity.is_follow_up(model, key, claim))


def _put_duplicate(
    model: Model, key: Key, put: PutFields, old: Job, cost: RequestCost
) -> list[Any]:
    cost.growth = {}
    refusal = admit_put(model, key, cost) if model.level < 8 else None
    if model.level >= capacity.LEVEL and put.key:
        refusal = admit_put(model, key, RequestCost(1, sizes.text_bytes(put.key)), False)
    return refusal or [_INSERTED_MANY, old["id"], 1, True]


def _check_old_put(model: Model, key: Key, cost: RequestCost) -> Refusal:
    """Check the size, space and quota of a unique put below feature level 9, without a charge."""
    user, trial = access.find_session_user(model, key), RequestCost(cost.jobs)
    trial.bodies = cost.bodies
    return capacity.admit(model, user and dict(user), trial, False)


def store_result_record(
    model: Model, key: Key, tube: str, name: str, body: bytes, *fields: Any
) -> list[Any]:
    ttl_ms, if_absent, is_final, set_name, *replaces_id = fields
    old = budgets.find_record(model, tube, name)
    if old is None or old["deadline"] <= model.now_ms:
        old = policies.find_unique_job(model, tube, name)
    if old is not None and old["id"] in replaces_id:
        reply = store_result_record(model, key, tube, name, body, ttl_ms, False, is_final, set_name)
        return [_RECORD_STORED, True] if reply[0] in (_RECORD_STORED, _INSERTED_MANY) else reply
    unique = [name, False, 0, not if_absent, 0]
    put = PutFields(tube, [(0, RECORD_DELAY_MS, 0, body)], unique=unique, ttl_ms=ttl_ms)
    if policies.find_unique_job(model, tube, name) is not None:
        return _put_new(model, key, put)
    model.work_units += model.cost["job"]
    cost = RequestCost().add_put(model, put, [tube])
    reply = _put_record(model, key, put, cost, is_final, set_name)
    return [_RECORD_STORED, not reply[3]] if reply[0] == _INSERTED_MANY else reply


def store_result_links(model: Model) -> None:
    for id, (tube, keys, shared_keys, owner) in sorted(model.due_links.items()):
        for name in keys + shared_keys:
            if policies.has_room(model, tube, len(str(id))):
                store_record(model, tube, [name, owner, "", False], (0, 0, b"%d" % id), 86_400_000)
    model.due_links.clear()


def _delete_records(model: Model, tube: str, names: list[str]) -> None:
    for name in names:
        if (job := budgets.find_record(model, tube, name)) and model.now_ms < job["deadline"]:
            model.remove(job, "deleted")
            model.drop_unused_tubes()


def _put_record(
    model: Model, key: Key, put: PutFields, cost: RequestCost, is_final: bool, set_name: str
) -> list[Any]:
    (pri, _, ttr_ms, body), name = put.jobs[0], put.unique[0]
    stored = budgets.find_record(model, put.tube, name)
    old = stored if stored and model.now_ms < stored["deadline"] else None
    if old is not None and not any(put.unique[3:]):
        return _put_duplicate(model, key, put, old, cost)
    is_pinned = not is_final
    cost.memory = cost.disk = 0
    if old is not None:
        growth = len(body) - len(old["body"])
        cost.growth = {put.tube: (0, growth)} if growth > 0 else {}
    user = access.find_session_user(model, key)
    owner = access.identity(model, access.find_login(model, key))
    if model.level < budgets.LEVEL:
        record = [name, None if is_pinned else owner, "", True]
        refusal = _admit_old_record(model, key, put, cost, old if is_pinned else None, is_pinned)
    else:
        store, _ = budgets.to_set_key(put.tube, set_name)
        if set_name and model.users and not access.allows(model, key, "put", store):
            return [access.NOT_AUTHORIZED]
        if set_name and budgets.is_dropped(model, put.tube, set_name):
            return [_INSERTED_MANY, 0, 1, False]
        record, is_worker = (
            [name, owner, set_name, is_final and not set_name],
            access.may_work(user),
        )
        cost.jobs = 0
        refusal = capacity.admit(model, None if is_worker else user, cost, is_worker)
        if is_worker and not refusal:
            access.jobs_created(model, user, 0, len(body) + cost.other)
    if refusal:
        return refusal
    id = store_record(model, put.tube, record, (pri, ttr_ms, body), put.ttl_ms)
    if model.level >= budgets.LEVEL and name.startswith("value "):
        kinds = ("signal", "link") if is_final else ("signal",)
        _delete_records(model, put.tube, [name.replace("value", kind, 1) for kind in kinds])
    return [_INSERTED_MANY, id, 1, old is not None]


def _admit_old_record(
    model: Model, key: Key, put: PutFields, cost: RequestCost, old: Job | None, is_pinned: bool
) -> Refusal:
    name, body = put.unique[0], put.jobs[0][3]
    cost.memory = 900 * (put.tube not in model.tubes())
    if is_pinned:
        cost.memory += sizes.record_bytes(name, body)
        cost.disk = len(body)
    if old is not None and old["value"][1] is None:
        cost.memory -= sizes.record_bytes(name, old["body"])
        cost.disk -= len(old["body"])
    is_started = not is_pinned or capacity.is_follow_up(model, key, put.is_follow_up is not False)
    return capacity.admit(model, access.find_session_user(model, key), cost, is_started)


def store_record(
    model: Model, tube: str, record: list[Any], new: tuple[int, int, bytes], ttl_ms: int
) -> int:
    """Store a result record with the priority, time to run and body in `new`, and return its id."""
    name, owner, set_name, _ = record
    stored, is_pinned = budgets.find_record(model, tube, name), owner is None or set_name
    if stored is not None:
        is_overwritten = not is_pinned and model.level >= tracking.DEPARTURES_LEVEL
        model.remove(stored, "value-overwritten" if is_overwritten else "replaced")
    else:
        model.total += 1
        model.puts[tube] = model.puts.get(tube, 0) + 1
    if members := budgets.find_members(model).get(budgets.to_set_key(tube, set_name)):
        record[1] = members[0]["value"][1]
    kept = stored if is_pinned else None
    model.last_id += kept is None
    job = model.new_job(kept["id"] if kept else model.last_id, PutFields(tube), *new)
    lifetimes = (ttl_ms, policies.policy_field(model, job, "ttl"), RECORD_DELAY_MS // 2)
    job |= {"value": record, "state": "delayed", "created": (kept or job)["created"]}
    job["deadline"] = model.now_ms + min(filter(None, lifetimes))
    return int(job["id"])


def admit_results(model: Model, key: Key, jobs: list[Any], result: bytes = b"") -> Refusal:
    cost, found = RequestCost(), {}
    for id, token in jobs:
        is_refused = model.users and access.require_reservation(model, key, id, token)
        if not is_refused and (job := model.find_reserved(key, id, token)) is not None:
            found[id] = job
    for job in found.values():
        cost.add_result(model, job, result)
        cost.remove_job(model, job)
    if not cost.other or model.level < capacity.LEVEL:
        return None
    return capacity.admit(model, access.find_session_user(model, key), cost, True)


def _put_replacing(
    model: Model, key: Key, put: PutFields, old: Job | None, cost: RequestCost
) -> list[Any]:
    (pri, delay_ms, ttr_ms, body), max_delay_ms = put.jobs[0], sum(put.unique[4:5])
    queued = old if old is not None and old["state"] != "reserved" else None
    if must_clean_up := queued is not None and tracking.must_clean_up(model, queued):
        queued = None
    if max_delay_ms:
        until_ms = (queued["created"] if queued else model.now_ms) + max_delay_ms
        delay_ms = max(0, min(delay_ms, until_ms - model.now_ms))
    if queued is not None:
        max_bytes = policies.policy_field(model, queued, "max_bytes")
        others = [job for job in model.jobs.values() if job["tube"] == put.tube and job is not old]
        size = len(body) + sum(len(job["body"]) for job in others)
        if max_bytes and size > max_bytes and len(body) > len(queued["body"]):
            return [TUBE_FULL]
        cost.remove_job(model, queued)
        cost.growth = {}
        if refusal := admit_put(model, key, cost, put.is_follow_up, put.running_job):
            return refusal
        put, place = put.with_default_group(model), {}
        if queued["group"] == put.group and model.level >= tracking.DEPARTURES_LEVEL:
            queued["group"] = ""  # the group remains for the new job, and keeps its turn
            if not delay_ms and not put.is_buried:
                place = {"position": queued["position"], "holds": queued["holds"]}
        model.remove(queued, "replaced")
        job = model.new_job(queued["id"], put, pri, ttr_ms, body)
        job |= {"created": queued["created"], "depth": cost.depth, **place}
        model.place(job, put, delay_ms, dependencies.is_waiting(queued))
        return [_INSERTED_MANY, job["id"], 1, True]
    if refusal := admit_put(model, key, cost, put.is_follow_up, put.running_job):
        return refusal
    if must_clean_up:
        old = policies.find_unique_job(model, put.tube, put.unique[0])
    if old is not None:
        policies.free_unique_key(old)
        old["replacement"] = model.last_id + 1
    id = model.insert(put, pri, delay_ms, ttr_ms, body, is_waiting=old is not None)
    capacity.record_depths(model, cost, id)
    if must_clean_up and old is not None:
        tracking.cancel(model, old)
    return [_INSERTED_MANY, id, 1, False]


def _fit_in_empty_tube(model: Model, tube: str, puts: list[PutFields]) -> bool:
    bodies = [new[3] for put in puts if put.tube == tube for new in put.jobs]
    policy = model.policies.get(tube, {"max_jobs": 0, "max_bytes": 0})
    return not (
        0 < policy["max_jobs"] < len(bodies) or 0 < policy["max_bytes"] < sum(map(len, bodies))
    )


def _is_in_cycle(model: Model, job: Job, cost: RequestCost, puts: list[PutFields]) -> bool:
    full = [
        tube
        for tube in sorted(cost.growth.keys() & model.policies.keys())
        if not policies.fits(model, tube, [], *cost.growth[tube])
    ]
    can_fit = all(_fit_in_empty_tube(model, name, puts) for name in cost.growth)
    if model.level < groups.TURNS_LEVEL or not can_fit:
        return False
    path, family = full[:1] or [""], [job]
    model.waits_for[job["tube"]] = path[0]
    while len(family) < 100 and (parent := capacity.find_parent(model, family[-1])):
        family.append(model.jobs[parent])
    own = {member["tube"] for member in family}
    while path[-1] not in own and len(path) <= 100:
        path.append(model.waits_for.get(path[-1], ""))
    if path[-1] not in own or not (job["lacks room"] or groups.is_retry(job)):
        return False
    model.waits_for |= dict.fromkeys(path[:-1], "")
    return True


def _is_forgotten(model: Model, job: Job, cost: RequestCost, puts: list[PutFields]) -> bool:
    """Return whether a step removes the id of `job` from its parent."""
    id = capacity.find_parent(model, job)
    if not id or model.level < capacity.DEPTHS_LEVEL or not capacity.is_at_limit(model, cost):
        return False
    has_result = policies.policy_field(model, job, "retain") and not model.parents[id].get("lacked")
    return not has_result and id in [put.parent for put in puts]


def delete_and_put(
    model: Model,
    key: Key,
    reservation: list[int],
    operations: list[Any],
    result: bytes = b"",
    unsent: str = "",
    read: dict[str, int] | None = None,
) -> list[Any]:
    id, token = reservation
    refusal = access.require_reservation(model, key, id, token) if model.users else None
    job = model.find_reserved(key, id, token)
    if refusal or job is None:
        return [NOT_AUTHORIZED] if refusal == [NOT_AUTHORIZED] else [_UNCHANGED_JOBS, [id]]
    if job["cleanup"] and not job["dead_reason"]:
        model.run_line_command(7, key, id, token)
        return [_UNCHANGED_JOBS, [id]]
    puts = [PutFields(*fields) for _, *fields in operations]
    heir, cost = None, RequestCost()
    for put in puts:
        if put.parent and (refusal := dependencies.check_parent(model, key, put.parent, id)):
            return refusal
        if not put.unique:
            continue
        lasting = history.find_lasting_holder(model, put.tube, put.unique[0])
        holder = lasting or (policies.find_unique_job(model, put.tube, put.unique[0]) or {}).get(
            "id"
        )
        if holder and holder != id:
            return [_KEY_REUSED]
        heir = put if holder else heir
        if any(put.unique[5:]) and lasting:
            cost.memory -= sizes.lasting_key_bytes(put.tube, put.unique[0])
        elif any(put.unique[5:]) and not history.find_key_retention(model, put.tube):
            return [_NOT_RETAINED, put.tube]
    inherited = {}
    if heir and read is not None:
        inherited, read = dependencies.find_inheritance(job, read), None
    cost.memory += sizes.checkpoints_bytes(inherited)
    cost.memory += sizes.JOURNAL_BYTES * bool(inherited)
    for put in puts:
        cost.add_put(model, put, [put.tube])
    cost.add_result(model, job, result)
    cost.remove_job(model, job)
    is_forgotten = _is_forgotten(model, job, cost, puts)
    cost.memory, cost.running_job = cost.memory - 9 * is_forgotten, id
    is_small = cost.jobs <= 1 and sum(map(len, cost.bodies)) <= len(job["body"])
    user = access.find_session_user(model, key)
    is_started = False not in [put.is_follow_up for put in puts]
    is_allowed = is_started if model.level >= capacity.LEVEL else is_small
    refusal = capacity.admit(model, user, cost, is_allowed)
    if refusal == [TUBE_FULL] and is_started and _is_in_cycle(model, job, cost, puts):
        cost.may_overfill = True
        refusal = capacity.admit(model, user, cost, is_started)
    if refusal:
        if model.level < groups.TURNS_LEVEL or not is_started or refusal == [capacity.JOB_TOO_BIG]:
            return refusal
        if not all(_fit_in_empty_tube(model, name, puts) for name in cost.growth):
            return [capacity.JOB_TOO_BIG]
        job["lacks room"] = True
        return refusal
    if is_forgotten and capacity.find_parent(model, job):
        parent = model.parents[job["parent"]]
        parent["cancelled"] -= id in parent["children"][: parent["cancelled"]]
        parent["children"].remove(id)
        parent["forgotten"] += 1
        if result and model.level >= policies.RESULTS_LEVEL:
            model.parents[job["parent"]].setdefault("loss", "result-evicted")
    ids = [
        model.insert(single, *new, inherited=inherited if put is heir else None)
        for put in puts
        for single, new in put.split()
    ]
    capacity.record_depths(model, cost, ids[0])
    model.run_line_command(_DELETE, key, id, token, result, unsent, read)
    return [_INSERTED_MANY, ids[0], len(ids), False]
