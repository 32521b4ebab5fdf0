"""Reference model of the tube sets, which subscriptions to many tubes share.

A set is a dict:

| key | value |
|---|---|
| `number`, `tubes`, `takes_turns` | identity |
| `orders` | its place among the waiters of each tube that has not changed |
| `ranks` | the urgency of the next job of these tubes, when they were last examined |

A subscription of a set has no `tubes` of its own. It waits in the line `LINE` of its `orders`.
"""

from typing import Any

from raftd.lab.sim.model import groups, reachability

_LEVEL = 13
MAX_SESSION_TUBES = 10_000
LINE = ""  # no tube has this name

Model = Any  # avoids a circular import
TubeSet = dict[str, Any]
Wait = dict[str, Any]


def needs_set(model: Model, tubes: list[str], takes_turns: bool) -> bool:
    return bool(model.level >= _LEVEL and len(tubes) > (16 if takes_turns else 100))


def find_or_create(model: Model, names: list[str], takes_turns: bool) -> TubeSet:
    key = {"tubes": sorted(names) if takes_turns else names, "takes_turns": takes_turns}
    found: list[TubeSet] = [one for one in model.tube_sets.values() if one | key == one]
    if found:
        return found[0]
    number = max(model.tube_sets, default=0) + 1
    tube_set: TubeSet = key | {"number": number, "orders": {}, "ranks": {}}
    model.tube_sets[number] = tube_set
    return tube_set


def list_tubes(wait: Wait) -> list[str]:
    """Return the tubes of a wait, whether they are its own or those of its set."""
    return list((wait["set"] or wait)["tubes"])


def list_waiters(model: Model, tube_set: TubeSet) -> list[Wait]:
    waits = [one for one in model.client_waits() if one["set"] is tube_set and one["orders"]]
    return sorted(waits, key=lambda wait: int(wait["orders"][LINE]))


def count_waiters(model: Model, tube: str) -> int:
    sets = [one for one in model.tube_sets.values() if tube in one["tubes"]]
    own = [waiter for waiter in model.waiters(tube) if "ranks" not in waiter]
    return len(own) + sum(len(list_waiters(model, one)) for one in sets)


def wait_ended(model: Model, wait: Wait) -> None:
    """Call this after the removal of a wait from its session."""
    if wait["set"] and not _is_used(model, wait["set"]):
        _postpone(model, wait["set"])


def _is_used(model: Model, tube_set: TubeSet) -> bool:
    return any(wait["set"] is tube_set for wait in model.client_waits())


def _postpone(model: Model, tube_set: TubeSet) -> None:
    if tube_set["number"] not in model.unsettled_sets:
        model.unsettled_sets.append(tube_set["number"])


def settle(model: Model) -> None:
    while model.unsettled_sets and model.remaining_units > 0:
        tube_set = model.tube_sets[model.unsettled_sets.pop(0)]
        if _is_used(model, tube_set):
            dispatch(model, tube_set)
        else:
            model.spend(len(tube_set["tubes"]) * model.cost["tube"])
            del model.tube_sets[tube_set["number"]]
            model.drop_unused_tubes()


def offer(model: Model, tube_set: TubeSet, job: dict[str, Any]) -> None:
    """Pass the next job of a tube to a set that is its first waiter."""
    tube = job["tube"]
    if not (waits := list_waiters(model, tube_set)):
        del tube_set["orders"][tube]
    elif not reachability.skip(model, tube, waits[0]):
        tube_set["orders"][tube] = model.next_order()
        model.serve(waits[0], job)


def dispatch(model: Model, tube_set: TubeSet) -> None:
    """Serve the waiters of a set from all of its tubes."""
    tubes, ranks = tube_set["tubes"], tube_set["ranks"]
    while waits := list_waiters(model, tube_set):
        if model.remaining_units <= 0:
            _postpone(model, tube_set)
            return
        if reachability.skip(model, tubes[0], waits[0]):
            continue
        for tube in [tube for tube in tubes if tube not in tube_set["orders"]]:
            model.spend(model.cost["tube"])
            _examine(model, tube_set, tube)
        while ranks and _examine(model, tube_set, min(ranks, key=ranks.get)):
            model.spend(model.cost["tube"])
        first = min(ranks, key=ranks.get, default=None)
        candidates = [tube for tube in tubes if tube == first or tube not in tube_set["orders"]]
        order = "turns" if tube_set["takes_turns"] else "listed"
        # The ranks only save work: the job is the one that a scan of all tubes finds.
        job = groups.find_next(model, [tube for tube in tubes if not model.is_limited(tube)], order)
        if job is None:
            return
        groups.choose(model, candidates, order)
        model.serve(waits[0], job)
        _examine(model, tube_set, job["tube"])


def _examine(model: Model, tube_set: TubeSet, tube: str) -> bool:
    job = None if model.is_limited(tube) else groups.find_next(model, [tube])
    before, position = tube_set["ranks"].pop(tube, None), tube_set["tubes"].index(tube)
    has_retries = any(map(groups.is_retry, model.in_state("ready", tube)))
    if job and (tube in model.groups or has_retries or model.now_ms < model.gives_way.get(tube, 0)):
        tube_set["orders"].pop(tube, None)
        return before is not None
    tube_set["orders"].setdefault(tube, model.next_order())
    if job is not None:
        urgency = (job["pri"], model.turns.get(tube, 0), job["id"])
        tube_set["ranks"][tube] = (*urgency, position) if tube_set["takes_turns"] else (position,)
    return bool(tube_set["ranks"].get(tube) != before)
