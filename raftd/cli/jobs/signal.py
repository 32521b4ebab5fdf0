"""`raftd signal`: send a signal to a job."""

from __future__ import annotations

import click
import msgspec

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.common.errors import UNDECODABLE, CommandRefused


@click.command(short_help="Send a signal to a job with steps.")
@click.argument("id", type=ID)
@click.argument("name")
@click.argument("value")
@cluster_options()
def signal(id: int, name: str, value: str, cluster: ClusterClient) -> None:
    """Send the signal NAME to job ID, which may wait for it now or later.

    VALUE is JSON, such as true or '{"by": "Ann"}'. It must match the type that the task expects,
    because a signal cannot be changed. To end a sleep, send its name with the value null.

    Exit with status 1 if another value or the timeout came first, or if the job has ended.
    """
    try:
        json = msgspec.json.decode(value, type=msgspec.Raw)
    except (*UNDECODABLE, UnicodeEncodeError):
        raise click.BadParameter(
            "must be JSON; a text needs its own quotes, as in '\"yes\"'", param_hint="VALUE"
        ) from None
    if not cluster.client.send_signal(id, name, json=json):
        raise CommandRefused(f"job {id} has ended, or its wait for {name!r} has already ended")
