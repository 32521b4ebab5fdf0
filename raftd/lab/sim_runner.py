"""The runs of `raftd sim`: seeds in parallel, replays of plans, and mutants."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import AbstractContextManager, contextmanager, nullcontext
from hashlib import blake2b
from itertools import chain, islice
from pathlib import Path

import msgspec
from rich import box
from rich.console import Console
from rich.markup import escape
from rich.progress import track
from rich.table import Table

from raftd.common.errors import UNDECODABLE, CommandRefused
from raftd.common.textfile import read_bytes
from raftd.lab.sim import mutants
from raftd.lab.sim import plan as swarm
from raftd.lab.sim.auto_membership import plan as slots
from raftd.lab.sim.lasting import plan as lasting
from raftd.lab.sim.minimise import minimise
from raftd.lab.sim.mutants.focus import GENERAL, LastingFocus
from raftd.lab.sim.plan import Event, SimOptions, SimPlan, describe
from raftd.lab.sim.seed import SeedOutcome, SeedRun

#: Maximum number of nodes in runs with a mutant. Larger clusters are slower, but do not detect more
#: mutants.
_MAX_MUTANT_NODES = 5
_MAX_MUTANT_SEED = 1 << 32
#: Number of seeds that are submitted at a time. Each pending seed uses about 2 KiB of memory.
_BATCH_SEEDS = 10_000


def apply_mutant(mutant: str | None) -> AbstractContextManager[None]:
    """Return a context manager that applies the mutant (an injected bug), if any."""
    return mutants.applied(mutant) if mutant is not None else nullcontext()


def run_seed(
    seed: int, mutant: str | None = None, has_slots: bool = False, is_lasting: bool = False
) -> SeedOutcome:
    """Run the simulation for `seed`, optionally with a mutant applied."""
    return _run_plan(create_plan(seed, has_slots, mutant, is_lasting), mutant)


def _run_plan(plan: SimPlan, mutant: str | None) -> SeedOutcome:
    with apply_mutant(mutant):
        return SeedRun(plan.options, plan.events).run()


def find_detecting_seed(mutant: str, max_seeds: int) -> tuple[int, SeedOutcome | None]:
    """Run seeds with a mutant until a run fails.

    Return the number of runs, and the outcome of the failed run or None.
    """
    for tried, plan in enumerate(islice(_generate_plans(mutant), max_seeds), 1):
        outcome = _run_plan(plan, mutant)
        if outcome.violation:
            return tried, outcome
    return max_seeds, None


def _generate_plans(mutant: str) -> Iterator[SimPlan]:
    """Yield the plans to run with a mutant, starting with the most likely to detect it."""
    has_slots = mutant in mutants.WITH_SLOTS
    if mutant in mutants.LIKELY_SEEDS:
        yield create_plan(mutants.LIKELY_SEEDS[mutant], has_slots, mutant)
    elif not has_slots and mutant not in mutants.FOCUSES:
        yield GENERAL.create_plan(1)
    for seed in range(1, _MAX_MUTANT_SEED):
        plan = create_plan(seed, has_slots, mutant)
        if has_slots or plan.options.nodes <= _MAX_MUTANT_NODES:
            yield plan


def run_seeds(
    start: int, count: int, jobs: int, has_slots: bool, is_lasting: bool, console: Console
) -> bool:
    """Run seeds in `jobs` processes. Return whether all invariants held."""
    start_s = time.monotonic()
    outcomes = []
    with _workers(jobs) as pool:
        seeds = range(start, start + count)
        batches = (seeds[at : at + _BATCH_SEEDS] for at in range(0, count, _BATCH_SEEDS))
        futures = chain.from_iterable(
            as_completed(
                [pool.submit(run_seed, seed, None, has_slots, is_lasting) for seed in batch]
            )
            for batch in batches
        )
        for future in track(futures, "seeds", count, console=console, transient=True):
            outcome = future.result()
            outcomes.append(outcome)
            if outcome.violation:
                console.print(
                    f"[red]seed {outcome.seed}:[/] {escape(outcome.violation)}", soft_wrap=True
                )
    _print_summary(outcomes, time.monotonic() - start_s, jobs, console)
    failed = sorted(outcome.seed for outcome in outcomes if outcome.violation)
    if failed:
        console.print(
            f"[red]{len(failed)} seeds failed.[/] To replay one: raftd sim --seed {failed[0]} "
            f"--trace{' --auto-membership' if has_slots else ''}"
            f"{' --lasting-fault' if is_lasting else ''}"
        )
    return not failed


@contextmanager
def _workers(jobs: int) -> Iterator[ProcessPoolExecutor]:
    """Context manager for worker processes, which are killed if this process is interrupted."""
    pool = ProcessPoolExecutor(jobs)
    try:
        yield pool
    except BaseException:
        for process in list((pool._processes or {}).values()):
            process.kill()
        pool.shutdown(cancel_futures=True)
        raise
    pool.shutdown()


def _print_summary(
    outcomes: list[SeedOutcome], seconds: float, jobs: int, console: Console
) -> None:
    faults: Counter[str] = Counter()
    for outcome in outcomes:
        faults.update(outcome.faults)
    simulated_s = sum(outcome.simulated_ms for outcome in outcomes) / 1000
    steps = sum(outcome.steps for outcome in outcomes)
    operations = sum(outcome.operations for outcome in outcomes)
    unknown = sum(outcome.unknown for outcome in outcomes)
    table = Table(box=box.SIMPLE, show_header=False)
    table.add_column()
    table.add_column(justify="right")
    rows = {
        "seeds": f"{len(outcomes):,}",
        "simulated hours": f"{simulated_s / 3600:,.1f}",
        "operations": f"{operations:,}",
        "operations without a reply": f"{unknown:,} ({unknown / max(1, operations):.1%})",
        "entries committed": f"{sum(outcome.entries for outcome in outcomes):,}",
        "elections won": f"{sum(outcome.elections for outcome in outcomes):,}",
        "violations": f"{sum(bool(outcome.violation) for outcome in outcomes)}",
        "hash of all traces": _combine_hashes(outcomes),
        "events per second per process": f"{steps / seconds / jobs:,.0f}",
        "simulated seconds per second per process": f"{simulated_s / seconds / jobs:,.1f}",
    }
    for name, value in rows.items():
        table.add_row(name, value)
    table.add_section()
    for name, number in sorted(faults.items()):
        table.add_row(name, f"{number:,}")
    console.print(table)


def _combine_hashes(outcomes: list[SeedOutcome]) -> str:
    """Return a hash of all traces that does not depend on the order of the runs."""
    digest = blake2b(digest_size=8)
    for outcome in sorted(outcomes, key=lambda outcome: outcome.seed):
        digest.update(outcome.trace_hash.encode())
    return digest.hexdigest()


def load_plan(path: Path) -> SimPlan:
    """Read a saved plan. Raises OSError, or RaftdError if the file is invalid."""
    try:
        return msgspec.json.decode(read_bytes(path), type=SimPlan)
    except UNDECODABLE as error:
        raise CommandRefused(f"{path} is not a valid plan: {error}") from None


def create_plan(
    seed: int, has_slots: bool = False, mutant: str | None = None, is_lasting: bool = False
) -> SimPlan:
    """Generate the simulation plan for a seed, with or without automatic membership.

    With `is_lasting`, it has only the phase with a lasting fault. If `mutant` has a focus, the plan
    follows it.
    """
    if mutant in mutants.FOCUSES and not has_slots:
        return mutants.FOCUSES[mutant].create_plan(seed)
    if is_lasting:
        return lasting.create_plan(seed)
    draw, plan = (slots.draw, slots.plan) if has_slots else (swarm.draw, swarm.plan)
    options = draw(seed)
    return SimPlan(options, plan(options))


def replay(
    plan: SimPlan, with_trace: bool, should_minimise: bool, save: Path | None, console: Console
) -> bool:
    """Run a plan, and print its options and the hash of its trace.

    With `with_trace`, print each event. With `should_minimise`, reduce a failing plan to a minimal
    one that still fails, print it, and write it to `save`. Return whether all invariants held.
    Raises OSError.
    """
    options, events = plan.options, plan.events
    run = SeedRun(options, events, keep_trace=with_trace)
    outcome = run.run()
    if with_trace:
        for line in run.trace:
            print(line)
    print(describe(options))
    print(f"planned events: {len(events)}")
    print(f"trace hash: {outcome.trace_hash}")
    print(f"violation: {outcome.violation or 'none'}")
    if should_minimise and outcome.violation:
        smallest = _minimise(options, events, outcome, console)
        if save is not None:
            save.write_bytes(
                msgspec.json.format(
                    msgspec.json.encode(SimPlan(options, smallest, outcome.violation)), indent=1
                )
            )
    return not outcome.violation


def _minimise(
    options: SimOptions, events: list[Event], outcome: SeedOutcome, console: Console
) -> list[Event]:
    """Return a minimal subset of `events` that violates the same invariant; print its trace."""
    invariant = outcome.violation.partition(":")[0]

    def fails(events: list[Event]) -> bool:
        return SeedRun(options, events).run().violation.partition(":")[0] == invariant

    with console.status("removing events …") as status:
        smallest = minimise(events, fails, lambda count: status.update(f"{count} events left"))
    run = SeedRun(options, smallest, keep_trace=True)
    run.run()
    print("\nsmallest plan that fails:")
    for event in smallest:
        print(f"  {event.at_ms:6} ms  {event.kind} {event.numbers}")
    print("\ntrace:")
    for line in run.trace:
        print(line)
    return smallest


#: Mutants that the simulator must detect. Tests cover the rest.
SEED_MUTANTS = [name for name in mutants.MUTANTS if name not in mutants.BY_TESTS]
#: Mutants that only the phase with a lasting fault detects.
LASTING_MUTANTS = [
    name for name, focus in mutants.FOCUSES.items() if isinstance(focus, LastingFocus)
]
#: Mark a violation caused by an outdated mutant: a signature or an attribute no longer matches.
_OUTDATED = ("TypeError(", "AttributeError(")


def run_mutants(names: Sequence[str], max_seeds: int, jobs: int, console: Console) -> bool:
    """Run up to `max_seeds` seeds with each mutant. Return whether all mutants were detected."""
    table = Table("mutant", "seeds", "violation", box=box.SIMPLE)
    undetected = []
    with _workers(jobs) as pool:
        futures = {name: pool.submit(find_detecting_seed, name, max_seeds) for name in names}
        for name in track(names, "mutants", console=console, transient=True):
            tried, outcome = futures[name].result()
            if outcome is None or any(mark in outcome.violation for mark in _OUTDATED):
                undetected.append(name)
                reason = "the mutant does not match the current code" if outcome else "not detected"
                table.add_row(name, str(tried), f"[red]{reason}[/]")
            else:
                table.add_row(name, str(tried), escape(outcome.violation[:90]))
    console.print(table)
    if undetected:
        console.print(
            f"[red]{len(undetected)} mutants were not detected:[/] {', '.join(undetected)}"
        )
    return not undetected
