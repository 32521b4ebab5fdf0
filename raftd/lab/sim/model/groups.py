"""Reference model of groups and turns, used by `queue.py`.

A job has its `group`, its `position` in the group's line (None outside the line), and the tube in
which it `holds` its group. `Model.groups` has the turns and rules for each tube with groups.
"""

from collections import defaultdict
from typing import Any

from raftd.lab.sim.model import tracking

TURNS_LEVEL = _KICKS_LEVEL = 11
_DEFAULT_GROUP_LEVEL = _RETRY_PLACE_LEVEL = 13
_MAX_RETRY_HEADS = 8
#: The fields of a job that name a tube in which its group exists.
_TUBES = ("tube", "holds")

Model = Any  # avoids a circular import
Job = dict[str, Any]


def _find_rules(model: Model, tube: str) -> list[Any]:
    policy = model.policies.get(tube, {})
    return [policy.get(name) or 0 for name in ("group_concurrency", "ordered", "holds")]


def find_line(model: Model, tube: str, name: str) -> list[Job]:
    jobs = [job for job in model.jobs.values() if (job["tube"], job["group"]) == (tube, name)]
    return _select_line(jobs)


def _select_line(jobs: list[Job]) -> list[Job]:
    in_line = [job for job in jobs if job["position"] is not None]
    return sorted(in_line, key=lambda job: (job["position"], job["id"]))


def find_holder(model: Model, tube: str, name: str) -> Job | None:
    jobs = model.jobs.values()
    return next((job for job in jobs if (job["holds"], job["group"]) == (tube, name)), None)


def find_available(model: Model, tube: str) -> list[Job]:
    """Return the ready jobs of a tube that are not blocked."""
    if tube not in model.groups:
        return list(model.in_state("ready", tube))
    by_group: dict[str, list[Job]] = defaultdict(list)
    for job in model.jobs.values():
        if job["tube"] == tube:
            by_group[job["group"]].append(job)
    available: list[Job] = []
    for name, jobs in by_group.items():
        ready = sorted((job for job in jobs if job["state"] == "ready"), key=_line_order)
        reserved = sum(job["state"] == "reserved" for job in jobs)
        limit, is_ordered, _ = model.groups[tube]["by name"][name]["rules"] if name else (0, 0, 0)
        if not is_ordered:
            available += ready[: max(0, limit - reserved)] if limit else ready
        elif not reserved and find_holder(model, tube, name) is None:
            available += [job for job in _select_line(jobs)[:1] if job["state"] == "ready"]
    return available


def count_blocked(model: Model, tube: str) -> int:
    return len(model.in_state("ready", tube)) - len(find_available(model, tube))


def is_retry(job: Job) -> bool:
    return bool(job["retry since"] > 0)


def _line_order(job: Job) -> tuple[int, ...]:
    return is_retry(job), job["pri"], max(0, job["retry since"]), job["id"]


def find_next(model: Model, tubes: Any, order: str = "age", now_ms: int = 0) -> Job | None:
    """Return the first of the jobs whose turn it is in each tube."""
    now_ms = now_ms or model.now_ms

    def rank(job: Job) -> tuple[Any, ...]:
        tube = job["tube"]
        until_ms = _is_yielding(model, job, now_ms) and find_yields(model, tube)["until"]
        turn = model.turns.get(tube, 0) if order == "turns" else 0
        place = tubes.index(tube) if order == "listed" else (job["pri"], turn, job["id"])
        return now_ms < model.gives_way.get(tube, 0), until_ms, place

    firsts = (_find_next_in_tube(model, tube, now_ms) for tube in set(tubes))
    return min(filter(None, firsts), key=rank, default=None)


def choose(model: Model, tubes: Any, order: str = "age") -> Job | None:
    """Return the next job for a worker. The retries that compete with it have yielded."""
    tubes = [tube for tube in tubes if not model.is_limited(tube)]
    firsts = [job for tube in set(tubes) if (job := find_next(model, [tube]))]
    chosen = find_next(model, tubes, order)
    yielding = [job for job in firsts if _is_yielding(model, job, model.now_ms)]
    if chosen is None or len(firsts) == 1 or (is_retry(chosen) and chosen not in yielding):
        return chosen
    for job in firsts:
        if job in yielding or (order, job["pri"]) != ("turns", chosen["pri"]):
            is_later = tubes.index(chosen["tube"]) > tubes.index(job["tube"])
            if is_later if order == "listed" else _is_passed(model, job["tube"], chosen):
                _update_yields(model, job, owes=False)
            if is_retry(job) and job not in yielding:
                _update_yields(model, job, next=0)
    return chosen


def _is_passed(model: Model, tube: str, job: Job) -> bool:
    """Return whether `job` has at most the urgency of the retries of `tube` that yield."""
    return bool(job["pri"] >= find_yields(model, tube)["pri"])


def _find_next_in_tube(model: Model, tube: str, now_ms: int) -> Job | None:
    available, ready = find_available(model, tube), model.in_state("ready", tube)
    state, others, retries = find_yields(model, tube), [], []
    for name in {job["group"] for job in available}:
        line = [job for job in available if job["group"] == name]
        group = _find_turns(model, line[0])
        if not name or not group["rules"][1]:
            line = [job for job in ready if job["group"] == name]
        line.sort(key=_line_order)
        others += [(job["pri"], group["turn"], job["id"]) for job in line[:1] if not is_retry(job)]
        last_turn, last_pri = group.get("retries", (0, 0)) if name else state["retries"]
        heads = {job["pri"]: job for job in reversed(line) if is_retry(job)}
        for pri in sorted(heads)[: _MAX_RETRY_HEADS if name else None]:
            is_shared = pri == last_pri or (name and group["rules"][1])
            turn = last_turn if is_shared else heads[pri]["token"]
            retries.append((pri, turn if tube in model.groups else 0, heads[pri]["id"]))
    first, retry = min(others, default=None), min(retries, default=None)
    if retry and retry[0] >= state["pri"]:
        last_pri = first[0] if first else max(retries)[0]
        retry = min((one for one in retries if state["next"] <= one[0] <= last_pri), default=retry)
    if retry and first:
        is_yielding = _is_yielding(model, model.jobs[retry[2]], now_ms)
        retry = None if is_yielding or first[:2] < retry[:2] else retry
    return model.jobs[head[2]] if (head := retry or first) else None


def find_yields(model: Model, tube: str) -> Any:
    """Return how the retries of a tube yield, and the turn of those without a group."""
    initial = {"until": 0, "pri": 0, "owes": False, "next": 0, "retries": (0, 0)}
    return model.yields.get(tube, initial)


def _update_yields(model: Model, job: Job, **fields: Any) -> None:
    model.yields[job["tube"]] = find_yields(model, job["tube"]) | fields


def _is_yielding(model: Model, job: Job, now_ms: int) -> bool:
    state = find_yields(model, job["tube"])
    is_affected = is_retry(job) and job["pri"] >= state["pri"]
    return bool(is_affected and (state["owes"] or now_ms < state["until"]))


def make_retry(model: Model, job: Job, is_postponed: bool = False) -> None:
    """End the attempt of a job that is still reserved. The first such end is marked with -1."""
    if model.level < TURNS_LEVEL:
        return
    if is_retry(job):
        state = find_yields(model, job["tube"])
        from_ms = max(model.now_ms, model.gives_way.get(job["tube"], 0))
        until_ms = max(state["until"], from_ms + min(tracking.find_run_ms(model, job), 300_000))
        pri = state["pri"] if _is_yielding(model, job, model.now_ms) else job["pri"]
        next_pri = max(state["next"], job["pri"] + 1)
        _update_yields(model, job, until=until_ms, pri=pri, owes=True, next=next_pri)
    job["retry since"] = model.now_ms if job["retry since"] or is_postponed else -1


def _find_turns(model: Model, job: Job) -> Any:
    """Return the dict with the turn of the job's group."""
    table = model.groups.get(job["tube"], {"turn": 0})
    return table["by name"][job["group"]] if job["group"] else table


# -- job events ---------------------------------------------------------------------------------


def find_name(model: Model, tube: str, name: str) -> str:
    """Return the group of a job that is put with the group `name`, which can be empty."""
    has_default = (
        model.policies.get(tube, {}).get("ordered") and model.level >= _DEFAULT_GROUP_LEVEL
    )
    return name or ("default" if has_default else "")


def take_place(model: Model, job: Job, id: int) -> None:
    """Give a framework's retry the position of the job `id`, if that is in the same group."""
    failed = model.jobs.get(id, job)
    is_member = (failed["tube"], failed["group"]) == (job["tube"], job["group"])
    if is_member and model.level >= _RETRY_PLACE_LEVEL:
        job["position"] = failed["position"]


def join(model: Model, job: Job) -> None:
    """Create the group of a job that has entered a tube, if necessary."""
    if job["group"]:
        tube, turn = job["tube"], model.last_token
        rules = _find_rules(model, tube)
        table = model.groups.setdefault(
            tube, {"turn": turn, "rules": rules, "by name": {}, "outdated": [], "due": None}
        )
        table["by name"].setdefault(job["group"], {"turn": turn, "rules": rules})


def job_left(model: Model, job: Job) -> None:
    """Remove the groups that are unused now that `job` has been removed or moved."""
    if not job["group"]:
        return
    job["position"] = None
    used = {(other[field], other["group"]) for other in model.jobs.values() for field in _TUBES}
    for tube, table in list(model.groups.items()):
        if (tube, job["group"]) not in used:
            table["by name"].pop(job["group"], None)
        if not table["by name"]:
            del model.groups[tube]
            model.had_groups.add(tube)


def enter_line(model: Model, job: Job) -> None:
    """Give a job that becomes ready or reserved a position, unless it has one."""
    if not job["group"] or job["position"] is not None:
        return
    is_back = job["holds"] == job["tube"]
    if job["holds"] and (is_back or (not job["dead_reason"] and model.level < _KICKS_LEVEL)):
        _release_hold(model, job)
    job["position"] = -1 if is_back else model.next_order()


def job_replayed(model: Model, job: Job) -> None:
    if model.level >= _KICKS_LEVEL and job["holds"] not in ("", job["tube"]):
        _release_hold(model, job)


def _release_hold(model: Model, job: Job) -> None:
    job["holds"], position = "", job["position"]
    job_left(model, job)
    job["position"] = position


def job_reserved(model: Model, job: Job) -> None:
    if _is_passed(model, job["tube"], job):
        _update_yields(model, job, owes=False)
    if not is_retry(job):
        _find_turns(model, job)["turn"] = job["token"]
    elif job["group"]:
        _find_turns(model, job)["retries"] = job["token"], job["pri"]
    elif job["tube"] in model.groups:
        _update_yields(model, job, retries=(job["token"], job["pri"]))
    if is_retry(job) and job["pri"] >= find_yields(model, job["tube"])["pri"]:
        _update_yields(model, job, next=0)
    enter_line(model, job)


def job_stopped(model: Model, job: Job) -> None:
    if not job["group"]:
        return
    group = job["tube"], job["group"]
    can_hold = _find_turns(model, job)["rules"][2] and find_holder(model, *group) is None
    if can_hold and not job["holds"] and find_line(model, *group)[:1] == [job]:
        job["holds"] = job["tube"]
    job["position"] = None


# -- changes of the policy ----------------------------------------------------------------------


def policy_changed(model: Model, tube: str) -> None:
    table, rules = model.groups.get(tube), _find_rules(model, tube)
    if table is not None and table["rules"] != rules:
        table |= {"rules": rules, "outdated": [], "due": model.now_ms}


def update_next_group(model: Model, tube: str) -> None:
    table = model.groups[tube]
    if not table["outdated"]:
        table["outdated"] = list(table["by name"])
        model.spend(len(table["outdated"]) * model.cost["tube"])
    name = table["outdated"].pop()
    table["due"] = model.now_ms if table["outdated"] else None
    if name in table["by name"]:
        table["by name"][name]["rules"] = table["rules"]
        if not table["rules"][2] and (holder := find_holder(model, tube, name)) is not None:
            _release_hold(model, holder)
