"""Run the rounds of the selected rows, and print their ratios."""

import random
from fnmatch import fnmatchcase
from statistics import median

import click

from raftd.common.exit_signals import exit_on_signals
from tools.measure_interfaces.rows import clients, commands, frameworks, typed_tasks, web
from tools.measure_interfaces.setup import Row, Setup

ROWS = [*typed_tasks.ROWS, *clients.ROWS, *frameworks.ROWS, *web.ROWS, *commands.ROWS]
_LINE = "{:26}{:>24}{:>26}{:>8}  {}"


def measure(row: Row, rounds: int, seed: int) -> list[float]:
    """Return the median ratio for each size of a row."""
    medians = []
    with Setup(seed) as own, Setup(seed) as best:
        ways = [(row.way, own), (row.best_way, best)]
        for way, setup in ways:  # warm up
            way(setup, row.size)
        for size in row.size, 10 * row.size:
            ratios = []
            for _ in range(rounds):
                ways.reverse()
                costs = {setup: way(setup, size) for way, setup in ways}
                ratios.append(costs[own] / costs[best])
            medians.append(median(ratios))
    return medians


@click.command()
@click.argument("patterns", nargs=-1)
@click.option("--rounds", default=3, type=click.IntRange(1), help="Number of rounds for each size.")
@click.option("--seed", default=random.randrange(10_000), help="Seed of the inputs.")
@click.option("--list", "lists", is_flag=True, help="Print the names of the rows, and exit.")
def main(patterns: tuple[str, ...], rounds: int, seed: int, lists: bool) -> None:
    """Print the ratios of the rows whose names match one of PATTERNS, or of all rows."""
    rows = [row for row in ROWS if any(fnmatchcase(row.name, each) for each in patterns or ["*"])]
    if not rows:
        raise click.UsageError("no row matches; see --list")
    if lists:
        click.echo("\n".join(row.name for row in rows))
        return
    exit_on_signals()
    click.echo(f"CPU time as a ratio, median of {rounds} rounds, seed {seed}; ! misses the target")
    click.echo(_LINE.format("row", "usual size", "ten times", "target", "against"))
    for row in rows:
        cells = [
            f"{size:,} {row.unit}: {ratio:5.2f}{'!' if ratio > (row.target or ratio) else ' '}"
            for size, ratio in zip(
                (row.size, 10 * row.size), measure(row, rounds, seed), strict=True
            )
        ]
        click.echo(_LINE.format(row.name, *cells, row.target or "", row.against))


if __name__ == "__main__":
    main()
