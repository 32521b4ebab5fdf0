"""Reference model of groups and turns, used by `queue.py`.

A job has its `group`, its `position` in the group's line (None outside the line), and the tube in
which it `holds` its group. `Model.groups` has the turns and rules for each tube with groups.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from raftd.lab.sim.model import tracking

TURNS_LEVEL = 11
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


def _priority_order(job: Job) -> tuple[int, int]:
    return job["pri"], job["id"]


def _line_order(job: Job) -> tuple[int, int, int]:
    return job["pri"], job["retry since"], job["id"]


def find_next(model: Model, tubes: Any, takes_turns: bool = False, now_ms: int = 0) -> Job | None:
    """Return the most urgent of the jobs whose turn it is in each tube."""
    now_ms = now_ms or model.now_ms

    def rank(job: Job) -> tuple[int, ...]:
        is_yielding = bool(job["retry since"]) and _is_yielding(model, job, now_ms)
        turn = takes_turns * model.turns.get(job["tube"], 0)
        return gives_way(model, job["tube"], now_ms), job["pri"], is_yielding, turn, job["id"]

    firsts = (_find_next_in_tube(model, tube, now_ms) for tube in set(tubes))
    return min(filter(None, firsts), key=rank, default=None)


def choose(model: Model, tubes: Any, takes_turns: bool = False) -> Job | None:
    """Return the next job for a worker. The retries that compete with it have yielded."""
    tubes = [tube for tube in tubes if not model.is_limited(tube)]
    firsts = [job for tube in set(tubes) if (job := find_next(model, [tube]))]
    chosen = find_next(model, tubes, takes_turns)
    for job in firsts if len(firsts) > 1 else ():
        if job["retry since"]:
            _pay_turn(model, job)
    return chosen


def _find_next_in_tube(model: Model, tube: str, now_ms: int) -> Job | None:
    available, ready = find_available(model, tube), model.in_state("ready", tube)
    turns = []
    for name in {job["group"] for job in available}:
        line = [job for job in available if job["group"] == name]
        group = _find_turns(model, line[0])
        if not name or not group["rules"][1]:
            line = [job for job in ready if job["group"] == name]
        line.sort(key=_line_order)
        if not name and gives_way(model, tube, now_ms):
            others = [job for job in line if not job["retry since"]]
            line = others if others and line[0]["pri"] < others[0]["pri"] else line
        job = line[0]
        retry = next((other for other in line if other["retry since"]), job)
        if _priority_order(retry) < _priority_order(job) and not _is_yielding(model, job, now_ms):
            job = retry
        turns.append(((job["pri"], group["turn"], (line[0] if name else job)["id"]), job))
    return min(turns, key=lambda turn: turn[0])[1] if turns else None


def gives_way(model: Model, tube: str, now_ms: int) -> bool:
    return bool(now_ms < model.gives_way.get(tube, 0))


def _find_yields(model: Model, job: Job) -> tuple[Any, str]:
    """Return the dict and the key of (time, whether a turn is owed) for the line of `job`."""
    return (_find_turns(model, job), "yields") if job["group"] else (model.yields, job["tube"])


def _is_yielding(model: Model, job: Job, now_ms: int) -> bool:
    table, key = _find_yields(model, job)
    until_ms, owes_turn = table.get(key, (0, False))
    return bool(owes_turn or now_ms < until_ms)


def _pay_turn(model: Model, job: Job) -> None:
    table, key = _find_yields(model, job)
    if key in table:
        table[key] = table[key][0], False


def make_retry(model: Model, job: Job) -> None:
    """Make a retry of a job that is still reserved."""
    if model.level < TURNS_LEVEL:
        return
    if job["retry since"]:
        table, key = _find_yields(model, job)
        from_ms = max(model.now_ms, model.gives_way.get(job["tube"], 0))
        until_ms = from_ms + min(tracking.find_run_ms(model, job), 300_000)
        table[key] = max(table.get(key, (0,))[0], until_ms), True
    job["retry since"] = model.now_ms


def _find_turns(model: Model, job: Job) -> Any:
    """Return the dict with the turn of the job's group."""
    table = model.groups.get(job["tube"], {"turn": 0})
    return table["by name"][job["group"]] if job["group"] else table


# -- job events ---------------------------------------------------------------------------------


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
    if job["holds"] and (is_back or not job["dead_reason"]):
        _release_hold(model, job)
    job["position"] = -1 if is_back else model.next_order()


def _release_hold(model: Model, job: Job) -> None:
    job["holds"], position = "", job["position"]
    job_left(model, job)
    job["position"] = position


def job_reserved(model: Model, job: Job) -> None:
    _find_turns(model, job)["turn"] = job["token"]
    _pay_turn(model, job)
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
