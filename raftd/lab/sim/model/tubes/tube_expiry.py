"""Reference model of idle tube expiry, used by `queue.py`.

The model scans all leases after each state change to find the tubes that are in use.
"""

from typing import Any

from raftd.lab.sim.model import groups

_TEMPORARY_MS = 1_000
#: From this feature level on, a timer that is more than `_OUTAGE_MS` late shows an outage.
_OUTAGES_LEVEL, _OUTAGE_MS = 10, 1_000

Model = Any  # avoids a circular import


def reset(model: Model, tube: str) -> None:
    """Start or end a lease according to the tube's policy and declaration."""
    model.leases.pop(tube, None)
    duration = model.policies.get(tube, {}).get("expires")
    if duration or tube in model.temporary:
        model.leases[tube] = {"duration": duration or _TEMPORARY_MS, "used": model.now_ms, "due": 0}
        update(model)


def update(model: Model) -> None:
    """Renew the leases of the tubes that are in use, and set an expiry timer for all others."""
    for tube, lease in model.leases.items():
        if _is_in_use(model, tube):
            lease["used"] = model.now_ms
        elif not lease["due"]:
            lease["due"] = lease["used"] + lease["duration"]


def _is_in_use(model: Model, tube: str) -> bool:
    return (
        any(tube in session["watched"] for session in [*model.sessions.values(), *model.closing])
        or any(tube in row["tubes"] for row in [*model.client_waits(), *model.tube_sets.values()])
        or any(tube in client["declared"] for client in model.clients.values())
        or bool(model.in_state("reserved", tube))
    )


def is_after_outage(model: Model, due_ms: int) -> bool:
    """Return whether a timer fires so late that its idle period begins again."""
    return bool(model.level >= _OUTAGES_LEVEL and model.now_ms > due_ms + _OUTAGE_MS)


def timed_out(model: Model, tube: str) -> None:
    lease = model.leases[tube]
    if is_after_outage(model, lease["due"]):
        lease["used"] = model.now_ms
    if lease["used"] + lease["duration"] > model.now_ms:
        lease["due"] = 0
        return
    model.spend(model.cost["eviction"])
    for state, order in (("ready", "pri"), ("delayed", "deadline"), ("buried", "buried")):
        if jobs := [(job[order], job["id"]) for job in model.in_state(state, tube)]:
            model.remove(model.jobs[min(jobs)[1]], "tube-expired")
            model.ended["expired"] += 1
            lease["due"] = model.now_ms
            return
    model.topics = [name for name in model.topics if name != tube]
    model.temporary.discard(tube)
    model.kept_by_pause.discard(tube)
    model.last_version += model.policies.pop(tube, None) is not None
    groups.policy_changed(model, tube)  # a dead letter can still hold a group
    del model.leases[tube]
