"""`raftd delete`: delete jobs, or finish a job and put its successors."""

import os
from typing import Any

import click

from raftd.cli.support.argument_types import ID, INPUT, is_specified, read_input
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import new_job_options


@click.command(short_help="Delete jobs.")
@click.argument("ids", type=ID, nargs=-1, required=True, metavar="ID...")
@click.option("--token", type=ID, help="Token printed by `raftd reserve` for the job.")
@click.option(
    "--result",
    default="",
    help="Result to store. Requires --token.",
)
@click.option(
    "--put",
    "bodies",
    type=(str, str),
    multiple=True,
    metavar="TUBE BODY",
    help="Successor to put together with the deletion. Requires --token. Can be repeated.",
)
@click.option(
    "--put-file",
    "files",
    type=(str, INPUT),
    multiple=True,
    metavar="TUBE FILE",
    help="Successor whose body is in a file; - is standard input. Can be repeated.",
)
@new_job_options
@cluster_options()
def delete(
    ids: tuple[int, ...],
    token: int | None,
    result: str,
    bodies: tuple[tuple[str, str], ...],
    files: tuple[tuple[str, str], ...],
    cluster: ClusterClient,
    **options: Any,
) -> None:
    """Delete jobs that are not reserved, or one job that was reserved with `raftd reserve`.

    With --put or --put-file, delete the job and put its successors atomically, and print their ids.
    If the reservation has ended or a tube is full, nothing is changed. The options from --delay to
    --parent apply to all successors.
    """
    from raftd.client import Successor

    if token is not None and len(ids) > 1:
        raise click.UsageError(f"--token requires a single ID, not {len(ids)}")
    if result and token is None:
        raise click.UsageError("--result requires --token")
    if not bodies and not files:
        if any(map(is_specified, options)):
            raise click.UsageError("the options from --delay to --parent require --put")
        for id in ids:
            cluster.client.delete(id, token or 0, os.fsencode(result))
        return
    if token is None:
        raise click.UsageError("--put and --put-file require --token")
    successors = [Successor(tube, os.fsencode(body), **options) for tube, body in bodies]
    successors += [Successor(tube, read_input(path), **options) for tube, path in files]
    for id in cluster.client.delete(ids[0], token, os.fsencode(result), put=successors) or ():
        click.echo(id)
