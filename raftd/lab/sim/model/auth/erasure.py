"""Reference model of erasures. A simulation has so few jobs that each scan takes one step.

A lineage is a list of (id, tube, headers).
"""

from fnmatch import fnmatchcase
from typing import Any

from raftd.lab.sim.model import tracking
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import Key
from raftd.lab.sim.model.sizes import Model

_ERASED, _DELETE = 120, 7
_FIRST_ID_CURSOR = 1 << 50


def erase(
    model: Model,
    key: Key,
    pattern: str,
    headers: list[list[str]],
    ids: list[int],
    after: int,
    is_dry_run: bool,
) -> list[Any]:
    wanted = {(name.lower(), value) for name, value in headers}
    is_denied = access.overlaps(model, key, "manage", pattern, is_denial=True)
    is_denied |= not access.allows(model, key, "manage", pattern)

    def is_selected(lineage: list[Any]) -> bool:
        return any(
            (not ids or id in ids)
            and fnmatchcase(tube, pattern)
            and access.allows(model, key, "manage", tube)
            and wanted <= {(name.lower(), value) for name, value in present}
            for id, tube, present in lineage
        )

    def may_erase(id: int) -> bool:
        nonlocal is_denied
        tubes, lineage = _find_traces(model, id)
        is_allowed = all(access.allows(model, key, "manage", tube) for tube in tubes)
        is_denied |= is_selected(lineage) and not is_allowed
        return is_selected(lineage) and is_allowed

    parents = set()

    def erase_job(id: int) -> bool:
        for other, _, _ in _find_traces(model, id)[1]:
            has_copy = other in model.jobs or model.history.get(other, {}).get("error")
            if other != id and has_copy and not is_selected(_find_traces(model, other)[1]):
                parents.add(other)
        return _erase_job(model, key, id, is_dry_run)

    if after < _FIRST_ID_CURSOR:
        named = set() if is_dry_run else {id for id in ids if may_erase(id)}
        for row in [] if is_dry_run else list(model.keys):
            if row[1] >= after and (named & {*row[3]} or is_selected(model.key_lineages[row[0]])):
                model.keys.remove(row)
                model.protected_keys.discard(row[0])
        return [_ERASED, 0, 0, is_denied, _FIRST_ID_CURSOR, False, []]
    last = max(after - _FIRST_ID_CURSOR, min(ids, default=0))
    extras = model.result_extras.keys() & model.finished.keys()
    known = {*model.jobs, *model.history, *extras, *model.lasting}
    scanned = sorted(id for id in known if id > last)
    others = (id for id in scanned if id not in ids and may_erase(id))
    ends = [erase_job(id) for id in others]
    is_done = not (ids and ends)
    if is_done:
        ends += [erase_job(id) for id in sorted({*ids}) if may_erase(id)]
    if not is_dry_run:
        tracking.count_removal(model, "", ends.count(True))
    cursor = _FIRST_ID_CURSOR + max([last, *scanned])
    return [
        _ERASED,
        ends.count(True),
        ends.count(False),
        is_denied,
        cursor,
        is_done,
        sorted(parents),
    ]


def _find_traces(model: Model, id: int) -> tuple[list[str], list[Any]]:
    """Return the tubes that have something of a job, and all that is known of its lineage."""
    if (job := model.jobs.get(id)) is not None:
        own = [(id, tube, job["headers"]) for tube in (job["tube"], job["origin"]) if tube]
        return [job["tube"]], job["ancestors"] + own
    rows = []
    if record := model.history.get(id):
        rows.append((record["tube"], record["headers"], record["ancestors"]))
    if id in model.finished:
        rows.append((model.finished[id][0], [], model.result_extras.get(id, (0, 0, []))[2]))
    if lasting := model.lasting.get(id):
        rows.append((lasting["tube"], [], lasting.get("lineage", [])))
    lineage = [source for tube, own, older in rows for source in (*older, (id, tube, own))]
    return [row[0] for row in rows], lineage


def _erase_job(model: Model, key: Key, id: int, is_dry_run: bool) -> bool:
    """Return False if the job is only cancelled."""
    job = model.jobs.get(id)
    if is_dry_run:
        return True
    if job is not None and job["state"] == "reserved":
        tracking.cancel(model, job)
        return False
    if job is not None:
        model.run_line_command(_DELETE, key, id, 0)
    if (row := model.finished.pop(id, None)) is not None:
        if model.result_endings[id] == "result-expired":
            model.result_endings[id] = "result-erased"
        if (parent := row[6] or model.default_results.get(id)) in model.parents:
            model.parents[parent].setdefault("loss", "result-erased")
    model.history.pop(id, None)
    model.lasting.pop(id, None)
    return True
