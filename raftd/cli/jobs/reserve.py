"""`raftd reserve`: reserve a job, and print its body and token."""

import sys

import click

from raftd.cli.support.argument_types import is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import format_children, format_headers, print_body, to_json_fields
from raftd.cli.support.output import json_object, print_json
from raftd.common.errors import CommandRefused
from raftd.common.reporting import format_exact_seconds, printable
from raftd.common.terminal.diagnostics import print_error
from raftd.common.terminal.number_options import SECONDS

_FIELDS = ("id", "token", "tube", "priority", "ttr", "time_limit", "attempts", "headers", "body")
_WORKFLOW_FIELDS = ("group", "parent", "children")


@click.command(short_help="Reserve a job.")
@click.argument("tubes", nargs=-1, metavar="[TUBE]...")
@click.option(
    "--wait",
    type=SECONDS,
    help="Maximum time in seconds to wait for a job.  [default: --timeout if it is given and the "
    "output is a terminal, otherwise no limit]",
)
@json_object
@cluster_options()
def reserve(
    tubes: tuple[str, ...], wait: float | None, as_json: bool, cluster: ClusterClient
) -> None:
    """Reserve a job from any TUBE (by default from the tube `default`) and print its body.

    The id, token, headers, group, parent and children are printed to standard error. Use the token
    to delete, release or bury the job before its time to run expires.

    Exit with status 1 if no job is available.
    """
    client = cluster.client
    has_only_timeout = wait is None and is_specified("timeout")
    job = client.reserve(*tubes, timeout=cluster.timeout_s if has_only_timeout else wait)
    if job is None and has_only_timeout and not sys.stdout.isatty():
        # Scripts rely on --timeout to limit only the wait for a node.
        print_error("still waiting; use --wait to set a timeout")
        job = client.reserve(*tubes)
    if job is None:
        raise CommandRefused(f"no job is available in {', '.join(tubes or ('default',))}")
    client.detach()  # keep the reservation; if this fails, the job is not printed
    if as_json:
        print_json(
            to_json_fields({name: getattr(job, name) for name in _FIELDS + _WORKFLOW_FIELDS})
        )
    else:
        attempts = f", failed attempts: {job.attempts}" if job.attempts else ""
        summary = (
            f"job {job.id} of {job.tube}, token {job.token}, {format_exact_seconds(job.ttr)} to run"
        )
        limit = f", time limit {format_exact_seconds(job.time_limit)}" if job.time_limit else ""
        click.echo(summary + limit + attempts, err=True)
        details = {
            "headers": format_headers(job.headers),
            "group": job.group,
            "parent": job.parent,
            "children": job.children and format_children(job.children),
        }
        for name, value in details.items():
            if value:
                click.echo(printable(f"{name}: {value}"), err=True)
        print_body(job.body)
