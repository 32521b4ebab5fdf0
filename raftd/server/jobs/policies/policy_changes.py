"""Changes of tube policies (docs/reference/job-behavior.md: Managing policies)."""

from operator import attrgetter

from raftd.common.limits import MAX_POLICIES
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import NO_POLICY, Policy, PolicyChange, forms_cycle
from raftd.server.jobs import reservations
from raftd.server.jobs.policies import tube_expiry
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import groups

_get_rate_limit = attrgetter("rate_per_s", "burst", "has_default_burst")


def apply_changes(queue: Queue, changes: list[PolicyChange]) -> r.PoliciesSet | r.PolicyRefused:
    """Apply policy changes atomically. Each change must be for a different tube."""
    policies = queue.policies
    current, new = policies.tubes, {change.tube: change.policy for change in changes}

    def find_policy(name: str) -> Policy | None:
        if name in new:
            return new[name]
        return current[name].policy if name in current else None

    for change in changes:
        version = current[change.tube].version if change.tube in current else 0
        if change.version not in (None, version):
            return r.PolicyRefused("conflict", change.tube, version)
    for name in new:
        if forms_cycle(name, find_policy):
            return r.PolicyRefused("circle", name, 0)
    added = sum(policy is not None and name not in current for name, policy in new.items())
    if added and len(current) + added > MAX_POLICIES:
        return r.PolicyRefused("too-many", changes[0].tube, 0)
    policies.last_version += 1
    for change in changes:
        _update_declaration(queue, change)
    for name, policy in new.items():
        if policy is not None:
            tube = current[name] = queue.tube(name)
            tube.version = policies.last_version
            if queue.rules.enforces_limits:
                tube.base = (tube.jobs, tube.bytes)
        elif name in current:
            tube = current.pop(name)
            tube.version = 0
        else:
            continue
        old, new_policy = tube.policy or NO_POLICY, policy or NO_POLICY
        tube.policy = policy
        policies.histories += new_policy.has_history - old.has_history
        tube_expiry.reset(queue, tube, tube.is_temporary)
        if tube.groups is not None:
            groups.policy_changed(queue, tube)
        # Refill the token bucket only if the rate or burst has changed, so that unrelated policy
        # changes cannot bypass the rate limit.
        if _get_rate_limit(old) != _get_rate_limit(new_policy):
            tube.bucket_full_us = 0
            reservations.clear_rate_limit(queue, tube)
        reservations.dispatch(queue, tube)
        queue.drop_if_unused(tube)
    return r.PoliciesSet(policies.last_version)


def _update_declaration(queue: Queue, change: PolicyChange) -> None:
    """Store or forget the declaration of a task. Without one, the next worker sets all options."""
    if change.policy is None or not (change.declaration or change.is_override):
        queue.policies.declarations.pop(change.tube, None)
    elif change.declaration and not change.is_override:
        queue.policies.declarations[change.tube] = change.declaration
