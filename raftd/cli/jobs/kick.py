"""`raftd kick`: make buried or delayed jobs ready."""

from __future__ import annotations

from typing import Literal

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import progress_bar
from raftd.common.errors import CommandRefused
from raftd.common.reporting import format_command

#: Jobs per kick request. Nodes allow up to 4,096.
_JOBS_PER_KICK = 1_000


@click.command(short_help="Make buried or delayed jobs ready.")
@click.argument("tube", required=False)
@click.option("--buried", is_flag=True, help="Kick only buried jobs, to retry them.")
@click.option("--delayed", is_flag=True, help="Kick only delayed jobs, to run them early.")
@click.option("--count", "-n", type=click.IntRange(1), default=1, help="Maximum number of jobs.")
@click.option("--all", "kick_all", is_flag=True, help="Kick all buried jobs, or all delayed jobs.")
@click.option("--job", "ids", type=ID, multiple=True, help="Id of a job to kick. Can be repeated.")
@cluster_options()
def kick(
    tube: str | None,
    buried: bool,
    delayed: bool,
    count: int,
    kick_all: bool,
    ids: tuple[int, ...],
    cluster: ClusterClient,
) -> None:
    """Make buried or delayed jobs in TUBE ready, and print the count.

    Without --buried or --delayed, kick buried jobs, or delayed jobs if none are buried. Standard
    error shows the kind. Jobs that are buried while the command runs stay buried.
    """
    if (tube is None) == (not ids):
        raise click.UsageError("specify either TUBE or --job")
    if buried + delayed + bool(ids) > 1:
        raise click.UsageError("--buried, --delayed and --job cannot be combined")
    for id in ids:
        cluster.client.kick_job(id)
    if tube is None:
        return
    stats = cluster.client.stats(tube)
    if stats is None and tube.isdecimal():
        command = format_command("kick", "--job", tube)
        raise CommandRefused(f"tube {tube!r} does not exist; to kick a job by id, use: {command}")
    state: Literal["", "buried", "delayed"] = "buried" if buried else "delayed" if delayed else ""
    kind = state or ("buried" if stats is not None and stats.buried else "delayed")
    if kick_all:
        count = getattr(stats, kind, 0)
    kicked = 0
    with progress_bar("kick") as progress:
        while kicked < count and (
            moved := cluster.client.kick(tube, min(count - kicked, _JOBS_PER_KICK), state)
        ):
            kicked += moved
            progress(kicked, count)
            if not state and kind == "buried" and not getattr(cluster.client.stats(tube), kind, 0):
                break  # no buried job is left, so another kick would affect delayed jobs
    click.echo(kicked)
    summary = f"kicked {kicked:,} {kind} job{'' if kicked == 1 else 's'}"
    if not state and kind == "delayed":
        summary += ", because none was buried: use --buried to kick only buried jobs"
    click.echo(summary if kicked else f"no job is {state or 'buried or delayed'}", err=True)
