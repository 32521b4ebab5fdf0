"""`raftd peek`: show a job without reserving it."""

import click

from raftd.cli.support.argument_types import ID, is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import job_fields, print_attributes, print_body
from raftd.cli.support.output import json_object, print_json
from raftd.client.errors import NotFound
from raftd.common.errors import CommandRefused


@click.command(short_help="Show a job.")
@click.argument("id", type=ID, required=False)
@click.option("--tube", "-t", help="Tube whose next job is shown.")
@click.option("--unique", metavar="KEY", help="Unique key of the job to show with --tube.")
@click.option(
    "--state",
    type=click.Choice(["ready", "delayed", "buried"]),
    default="ready",
    help="State of the job to show with --tube.",
)
@json_object
@cluster_options()
def peek(
    id: int | None,
    tube: str | None,
    unique: str | None,
    state: str,
    as_json: bool,
    cluster: ClusterClient,
) -> None:
    """Show the attributes and body of job ID, or of the next job in a tube.

    For a parent job, the attributes include the progress of its children.

    Exit with status 1 if the job does not exist. For its failures and events, see `raftd job`.
    """
    if (id is None) == (tube is None):
        raise click.UsageError("specify either ID or --tube")
    if unique is not None and (tube is None or is_specified("state")):
        raise click.UsageError("--unique requires --tube, and cannot be combined with --state")
    if tube is None:
        job, problem = cluster.client.peek(id), f"job {id} does not exist"
    elif unique is not None:
        job = cluster.client.peek(tube=tube, unique=unique)
        problem = f"tube {tube} has no job with the unique key {unique!r}"
    else:
        job, problem = cluster.client.peek_next(tube, state), f"tube {tube} has no {state} jobs"
    if job is None:
        raise (NotFound if tube is None else CommandRefused)(problem)
    if as_json:
        print_json(job_fields(job))
        return
    print_attributes(job)
    if not job.is_damaged:
        click.echo()
        print_body(job.body if job.body.endswith(b"\n") else job.body + b"\n")
