"""`raftd kick`: make buried or delayed jobs ready."""

from __future__ import annotations

import click

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import progress_bar
from raftd.cli.support.values import ID
from raftd.errors import CommandRefused

#: Jobs per kick request. Nodes allow up to 4,096.
_JOBS_PER_KICK = 1_000


@click.command(short_help="Make buried or delayed jobs ready.")
@click.argument("tube", required=False)
@click.option("--count", "-n", type=click.IntRange(1), default=1, help="Maximum number of jobs.")
@click.option(
    "--all",
    "kick_all",
    is_flag=True,
    help="Kick all buried jobs, or all delayed jobs if no job is buried.",
)
@click.option("--job", "ids", type=ID, multiple=True, help="Id of a job to kick. Can be repeated.")
@cluster_options()
def kick(
    tube: str | None, count: int, kick_all: bool, ids: tuple[int, ...], cluster: ClusterClient
) -> None:
    """Kick the buried jobs in TUBE, or its delayed jobs if none are buried, and print the count.

    Jobs that are buried while the command runs stay buried.
    """
    if (tube is None) == (not ids):
        raise click.UsageError("specify either TUBE or --job")
    for id in ids:
        cluster.client.kick_job(id)
    if tube is None:
        return
    stats = cluster.client.stats(tube)
    if stats is None and tube.isdecimal():
        raise CommandRefused(
            f"tube {tube!r} does not exist; to kick a job by id, use: raftd kick --job {tube}"
        )
    buried, delayed = (stats.buried, stats.delayed) if stats is not None else (0, 0)
    if kick_all:
        count = buried or delayed
    kicked = 0
    with progress_bar("kick") as progress:
        while kicked < count and (
            moved := cluster.client.kick(tube, min(count - kicked, _JOBS_PER_KICK))
        ):
            kicked += moved
            progress(kicked, count)
            stats = cluster.client.stats(tube)
            if buried and (stats is None or not stats.buried):
                break  # no buried job is left, so another kick would affect delayed jobs
    click.echo(kicked)
