"""Merge the policy that a task declares with the policy of its tube, as `kubectl apply` does.

The cluster stores the last declaration beside the policy. A worker applies only the differences
between that and its own, so an option that was removed from the code is reset, and a field that an
operator has changed stays until the code changes it too.
"""

from contextlib import suppress

from msgspec.structs import asdict, replace

from raftd.protocol.schema.policy import Policy, PolicyChange, TaskDeclaration
from raftd.protocol.wire.policy_document import (
    DeclaredPolicy,
    PolicyDocument,
    TubePolicy,
    to_policy,
)

_UNSET = PolicyDocument()


def find_differences(old: PolicyDocument, new: PolicyDocument) -> dict[str, object]:
    """Return the fields of `new` that differ from `old`."""
    return {name: value for name, value in asdict(new).items() if value != getattr(old, name)}


def find_overrides(current: TubePolicy) -> dict[str, object]:
    """Return the declared values of the fields that are overridden."""
    return find_differences(current.policy, current.declared.policy) if current.declared else {}


def declare(tube: str, new: DeclaredPolicy, current: TubePolicy | None) -> PolicyChange | None:
    """Return the change that puts a declaration in force, or None if it is stored already."""
    current = current or TubePolicy(tube, 0, _UNSET)
    old = current.declared
    if old is not None and old.digest == new.digest:
        return None
    changed = _find_changed(old, new) if old else _find_first(current.policy, new)
    overrides = find_differences(new.policy, current.policy)
    kept = {name: value for name, value in overrides.items() if name not in changed}
    declaration = TaskDeclaration(
        to_policy(new.policy), new.options, new.digest, old.digest if old else ""
    )
    return PolicyChange(tube, _override(new.policy, kept), current.version, declaration)


def _find_changed(old: DeclaredPolicy, new: DeclaredPolicy) -> set[str]:
    """Return the fields that the code has changed. A new option counts even if it is a default."""
    return {*find_differences(old.policy, new.policy), *({*old.options} ^ {*new.options})}


def _find_first(policy: PolicyDocument, new: DeclaredPolicy) -> set[str]:
    """Return the fields to set without a stored declaration: the options, and the unset fields."""
    return {*new.options, *(asdict(policy).keys() - find_differences(_UNSET, policy).keys())}


def _override(document: PolicyDocument, overrides: dict[str, object]) -> Policy:
    """Apply the overrides that remain valid, unlike a `burst` whose `rate` has been removed."""
    for name, value in [*overrides.items()] * 2:  # a field can require a later one
        with suppress(ValueError):
            to_policy(overridden := replace(document, **{name: value}))
            document = overridden
    return to_policy(document)
