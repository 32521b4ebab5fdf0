"""`raftd delete`: delete jobs."""

from __future__ import annotations

import os

import click

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.values import ID


@click.command(short_help="Delete jobs.")
@click.argument("ids", type=ID, nargs=-1, required=True, metavar="ID...")
@click.option("--token", type=ID, help="Token printed by `raftd reserve` for the job.")
@click.option(
    "--result",
    default="",
    help="Result to store, if the tube retains finished jobs. Requires --token.",
)
@cluster_options()
def delete(ids: tuple[int, ...], token: int | None, result: str, cluster: ClusterClient) -> None:
    """Delete jobs that are not reserved, or one job that was reserved with `raftd reserve`."""
    if token is not None and len(ids) > 1:
        raise click.UsageError(f"--token requires a single ID, not {len(ids)}")
    if result and token is None:
        raise click.UsageError("--result requires --token")
    for id in ids:
        cluster.client.delete(id, token or 0, os.fsencode(result))
