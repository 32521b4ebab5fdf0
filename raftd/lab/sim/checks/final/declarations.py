"""The invariant that a tube has the options of its task, and the overrides of operators (I81)."""

from random import Random
from typing import Any

from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.wire import declarations
from raftd.protocol.wire.policy_document import (
    DeclaredPolicy,
    PolicyDocument,
    TubePolicy,
    to_policy,
    to_tube_policy,
)
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump

_TUBE = "declared"
_FIELDS = ("max_attempts", "ttl_s", "rate", "concurrency")
_STEPS = 40


def check_declarations(original: StateMachine, seed: int) -> None:
    """Start workers of three versions in any order, between the changes of an operator."""
    application, random = Application(original), Random(seed)
    versions = [_choose_fields(random) for _ in range(3)]
    expected: dict[str, Any] = {}
    last: dict[str, Any] = {}  # the options that the cluster remembers
    for step in range(_STEPS):
        change: PolicyChange | None
        if random.random() < 0.6:
            options = random.choice(versions)
            change = declarations.declare(_TUBE, _declare(options), _read(application.machine))
            changed = (name for name in _FIELDS if options.get(name) != last.get(name))
            expected |= {name: options.get(name) for name in changed}
            last = options
        else:
            is_override = random.random() < 0.7
            expected = (expected if is_override else {}) | _choose_fields(random)
            last = last if is_override else {}
            policy = to_policy(PolicyDocument(**expected))
            change = PolicyChange(_TUBE, policy, is_override=is_override)
        if change is not None:
            application.perform(o.SetPolicies([change]))
        if step == _STEPS // 2:
            application.machine = load(dump(application.machine), original.level)
        found = _read(application.machine)
        is_in_force = found is not None and found.policy == PolicyDocument(**expected)
        require(is_in_force, "I81", f"expected the policy {expected}, but found {found}")


def _choose_fields(random: Random) -> dict[str, Any]:
    return {name: random.randint(1, 3) for name in random.sample(_FIELDS, 2)}


def _declare(options: dict[str, Any]) -> DeclaredPolicy:
    digest = " ".join(str(options.get(name, "-")) for name in _FIELDS)
    return DeclaredPolicy(PolicyDocument(**options), tuple(options), digest)


def _read(machine: StateMachine) -> TubePolicy | None:
    tube = machine.policies.tubes.get(_TUBE)
    if tube is None or tube.policy is None:
        return None
    return to_tube_policy(
        _TUBE, tube.version, tube.policy, machine.policies.declarations.get(_TUBE)
    )
