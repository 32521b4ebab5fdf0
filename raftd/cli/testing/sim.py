"""`raftd sim`: test simulated clusters under random faults."""

import os
from pathlib import Path

import click

from raftd.cli.support.argument_types import is_specified
from raftd.cli.support.output import create_console


@click.command(short_help="Test simulated clusters under random faults.")
@click.option("--seeds", type=click.IntRange(1), default=100, help="Number of seeds.")
@click.option("--start", type=click.IntRange(0), default=1, help="First seed.")
@click.option(
    "--jobs",
    "-j",
    type=click.IntRange(1, 256),
    default=os.cpu_count() or 1,
    show_default="all processors",
    help="Number of processes.",
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="Single seed to run. Its options and trace hash are printed.",
)
@click.option(
    "--auto-membership",
    is_flag=True,
    help="Simulate automatic membership, with faults of volumes and DNS.",
)
@click.option(
    "--lasting-fault",
    is_flag=True,
    help="Run only the phase in which one fault lasts, such as a slow disk or link.",
)
@click.option("--trace", is_flag=True, help="Print each event of the seed or plan.")
@click.option(
    "--plan",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File with a saved plan (a sequence of faults) to run instead of seeds.",
)
@click.option(
    "--minimise",
    is_flag=True,
    help="If the seed or plan fails, reduce it to a minimal plan that still fails.",
)
@click.option(
    "--save",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to save the minimised plan to.",
)
@click.option(
    "--mutants",
    is_flag=True,
    help="Check that each mutant (a deliberate bug) is detected within --seeds runs.",
)
@click.option("--mutant", metavar="NAME", help="Single mutant to run, with --seeds or --seed.")
def sim(
    seeds: int,
    start: int,
    jobs: int,
    seed: int | None,
    auto_membership: bool,
    lasting_fault: bool,
    trace: bool,
    plan: Path | None,
    minimise: bool,
    save: Path | None,
    mutants: bool,
    mutant: str | None,
) -> None:
    """Run clusters with simulated clocks, networks and disks under random faults.

    Each run checks all invariants, and is reproducible from its seed.

    Exit with status 1 if an invariant was violated or a mutant (an injected bug) was not detected.
    """
    from raftd.lab import sim_runner as simulations
    from raftd.lab.sim.mutants import MUTANTS, WITH_SLOTS

    if seed is None and plan is None and (trace or minimise):
        raise click.UsageError(
            "--trace and --minimise require a single run: specify --seed or --plan"
        )
    if seed is not None and plan is not None:
        raise click.UsageError("--seed and --plan cannot be combined")
    if save is not None and not minimise:
        raise click.UsageError("--save requires --minimise")
    specified = {name for name in ("seeds", "start", "jobs", "mutants") if is_specified(name)}
    if (seed is not None or plan is not None) and specified:
        raise click.UsageError(f"--seed and --plan cannot be combined with --{min(specified)}")
    if (mutants or mutant is not None) and "start" in specified:
        raise click.UsageError(
            "--start cannot be combined with --mutants or --mutant, which start with seed 1"
        )
    if mutant is not None and (mutants or plan is not None):
        raise click.UsageError("--mutant cannot be combined with --mutants or --plan")
    if auto_membership and plan is not None:
        raise click.UsageError("--auto-membership cannot be combined with --plan")
    if lasting_fault and (auto_membership or plan is not None or mutant is not None):
        raise click.UsageError(
            "--lasting-fault cannot be combined with --auto-membership, --plan or --mutant"
        )
    if mutant is not None and mutant not in MUTANTS:
        raise click.UsageError(
            f"mutant {mutant!r} does not exist; see raftd/lab/sim/mutants/ for the names"
        )
    console = create_console()
    if seed is not None:
        has_slots = auto_membership or mutant in WITH_SLOTS
        created = simulations.create_plan(seed, has_slots, mutant, lasting_fault)
        with simulations.apply_mutant(mutant):
            is_ok = simulations.replay(created, trace, minimise, save, console)
    elif plan is not None:
        is_ok = simulations.replay(simulations.load_plan(plan), trace, minimise, save, console)
    elif mutants and lasting_fault:
        is_ok = simulations.run_mutants(simulations.LASTING_MUTANTS, seeds, jobs, console)
    elif mutants:
        names = [n for n in simulations.SEED_MUTANTS if n in WITH_SLOTS or not auto_membership]
        is_ok = simulations.run_mutants(names, seeds, jobs, console)
    elif mutant is not None:
        is_ok = simulations.run_mutants([mutant], seeds, jobs, console)
    else:
        is_ok = simulations.run_seeds(start, seeds, jobs, auto_membership, lasting_fault, console)
    raise SystemExit(0 if is_ok else 1)
