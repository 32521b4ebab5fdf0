"""`raftd parent`: jobs that wait for their children."""

import os
from typing import Any

import click
from msgspec.structs import asdict

from raftd.cli.support.argument_types import ID, INPUT, read_input
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import key_option, new_job_options
from raftd.cli.support.job_output import print_body, to_json_fields
from raftd.cli.support.output import JsonFormat, json_rows, stream_rows
from raftd.common.terminal.number_options import Number


@click.group()
def parent() -> None:
    """Manage parent jobs, which wait for their children.

    Open a parent, add children with `raftd put --parent ID`, and close the parent. `raftd peek ID`
    shows the progress, and `raftd jobs TUBE --parent ID` lists the children that have not ended.
    """


@parent.command("open", short_help="Create a parent job.")
@click.argument("tube")
@click.argument("body", required=False)
@click.option("--file", "-f", type=INPUT, help="File that contains the body; - is standard input.")
@click.option(
    "--close-within",
    type=Number(0.001, 10**9),
    default=3600,
    metavar="SECONDS",
    help="Time in seconds after which the parent expires unless it has been closed.",
)
@new_job_options
@key_option
@cluster_options()
def open_parent(
    tube: str,
    body: str | None,
    file: str | None,
    close_within: float,
    cluster: ClusterClient,
    **options: Any,
) -> None:
    """Put a parent job into TUBE and print its id. Without BODY or --file, the body is empty.

    The job becomes ready when it has been closed and all its children have ended.
    """
    if body is not None and file is not None:
        raise click.UsageError("BODY and --file cannot be combined")
    content = read_input(file) if file is not None else os.fsencode(body or "")
    click.echo(cluster.client.open_parent(tube, content, timeout=close_within, **options))


@parent.command("close", short_help="Let a parent run when its children have ended.")
@click.argument("id", type=ID)
@cluster_options()
def close_parent(id: int, cluster: ClusterClient) -> None:
    """Close the parent job ID, so that it becomes ready when all its children have ended.

    Closing a parent again has no effect. Children can be added for as long as the parent waits.
    """
    cluster.client.close_parent(id)


@parent.command("results", short_help="Print the results of a parent's children.")
@click.argument("id", type=ID)
@click.option(
    "--partial",
    is_flag=True,
    help="Omit children that have ended without success, or whose results are missing.",
)
@json_rows("lines")
@cluster_options()
def print_results(id: int, partial: bool, form: JsonFormat | None, cluster: ClusterClient) -> None:
    """Print the results of the children of job ID, in the order of their ids.

    Each result ends with a line break. Use --json for results that contain several lines or binary
    data. Fail if a child has ended without success, or if its result is missing.
    """
    results = cluster.client.child_results(id, partial=partial)
    if form is not None:
        stream_rows((to_json_fields(asdict(result)) for result in results), form)
        return
    for result in results:
        print_body(result.body.removesuffix(b"\n") + b"\n")
