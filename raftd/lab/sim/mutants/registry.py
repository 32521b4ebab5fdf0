"""Register and apply mutants."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftd.lab.sim.mutants.focus import Focus, LastingFocus
from raftd.server.jobs import state
from raftd.server.jobs.levels.rules import Rules

#: Returns the replacement for an attribute, given its original value.
Make = Callable[[Any], Any]


class Patch(NamedTuple):
    """An attribute of a class or module to replace."""

    owner: Any
    attribute: str
    make: Make


#: All mutants by name. Some have several patches.
MUTANTS: dict[str, list[Patch]] = {}
#: Mutants that are detected by a test instead of the simulator. `raftd sim --mutants` omits them,
#: because they depend on rare conditions that may not arise in 150 seeds.
BY_TESTS: set[str] = set()
#: Seeds to try first for hard-to-detect mutants.
LIKELY_SEEDS: dict[str, int] = {}
#: The plans to run instead of ordinary seeds, for mutants that few of those detect.
FOCUSES: dict[str, Focus | LastingFocus] = {}
#: Mutants that are detected by runs with automatic membership.
WITH_SLOTS: set[str] = set()


def mutant(
    name: str,
    owner: Any,
    attribute: str,
    *,
    seed: int = 0,
    focus: Focus | LastingFocus | None = None,
    detected_by_simulator: bool = True,
    has_slots: bool = False,
) -> Callable[[Make], Make]:
    """Register a mutant, or add a patch to an existing one.

    `seed` is known to detect the mutant, which saves time. A mutant that the first 150 seeds may
    miss needs a `focus`. Pass `detected_by_simulator=False` if a test detects it instead, and
    `has_slots=True` if it requires automatic membership.
    """

    def register(make: Make) -> Make:
        MUTANTS.setdefault(name, []).append(Patch(owner, attribute, make))
        if seed:
            LIKELY_SEEDS[name] = seed
        if focus is not None:
            FOCUSES[name] = focus
        if not detected_by_simulator:
            BY_TESTS.add(name)
        if has_slots:
            WITH_SLOTS.add(name)
        return make

    return register


def disable_rule(name: str, rule: str, focus: Focus) -> None:
    """Register a mutant that lacks a field of `Rules` at every feature level."""

    @mutant(name, state, "select_rules", focus=focus)
    def select_rules(original: Callable[[int], Rules]) -> Callable[[int], Rules]:
        return lambda level: replace(original(level), **{rule: False})


@contextmanager
def applied(name: str) -> Iterator[None]:
    """Apply a mutant to the production code for the duration of the `with` block."""
    before: list[tuple[Any, str, Any]] = []
    try:
        for owner, attribute, make in MUTANTS[name]:
            original = owner.__dict__[attribute]
            before.append((owner, attribute, original))
            setattr(owner, attribute, make(original))
        yield
    finally:
        for owner, attribute, original in reversed(before):
            setattr(owner, attribute, original)
