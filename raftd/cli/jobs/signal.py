"""`raftd signal`: send a signal to a job."""

import click
import msgspec

from raftd.cli.support.argument_types import ID, is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.common.errors import UNDECODABLE, CommandRefused


@click.command(short_help="Send a signal to a job with steps.")
@click.argument("id", type=ID)
@click.argument("name")
@click.argument("value")
@click.option("--repeats", is_flag=True, help="Append the value to the mailbox NAME.")
@click.option("--key", help="Idempotency key: repeating the command stores no second value.")
@click.option("--replace", is_flag=True, help="Replace the value that a dead or buried job has.")
@click.option(
    "--number",
    type=click.IntRange(1),
    default=1,
    help="Position of the value in its mailbox, for --replace.",
)
@cluster_options()
def signal(
    id: int,
    name: str,
    value: str,
    repeats: bool,
    key: str | None,
    replace: bool,
    number: int,
    cluster: ClusterClient,
) -> None:
    """Send the signal NAME to job ID, which may wait for it now or later.

    VALUE is JSON, such as true or '{"by": "Ann"}'. It must match the type that the task expects.
    To end a sleep, send its name with the value null.

    Exit with status 1 if another value or the timeout came first, or if the job has ended.
    """
    if replace and (repeats or key is not None):
        raise click.UsageError("--replace cannot be combined with --repeats or --key")
    if is_specified("number") and not replace:
        raise click.UsageError("--number requires --replace")
    try:
        json = msgspec.json.decode(value, type=msgspec.Raw)
    except (*UNDECODABLE, UnicodeEncodeError):
        raise click.BadParameter(
            "must be JSON; a text needs its own quotes, as in '\"yes\"'", param_hint="VALUE"
        ) from None
    if replace:
        cluster.client.replace_signal(id, name, json=json, number=number)
    elif not cluster.client.send_signal(id, name, json=json, repeats=repeats, key=key):
        raise CommandRefused(f"job {id} has ended, or its wait for {name!r} has already ended")
