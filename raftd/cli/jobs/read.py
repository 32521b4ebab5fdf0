"""`raftd read`: print the values that a step of a job has stored."""

import click
from msgspec import Raw

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.common.reporting import printable_json
from raftd.common.terminal.number_options import SECONDS


@click.command(short_help="Print the values of a job's step.")
@click.argument("id", type=ID)
@click.argument("name")
@click.option(
    "--after",
    type=click.IntRange(-1),
    default=0,
    help="Number of values to skip, or -1 for all but the newest.",
)
@click.option(
    "--wait", type=SECONDS, default=0, help="Maximum time in seconds to wait for a value."
)
@click.option("--follow", is_flag=True, help="Print further values until the job ends.")
@cluster_options()
def read(id: int, name: str, after: int, wait: float, follow: bool, cluster: ClusterClient) -> None:
    """Print the values that the step NAME of job ID has stored, one per line, oldest first.

    After the job's end, only the last value of a step with keep=True remains.
    """
    while True:
        values = cluster.client.read_step(id, name, after=after, timeout=None if follow else wait)
        for value in values:
            click.echo(printable_json(Raw(value.decode(errors="replace"))))
        if values.has_ended or not follow:
            return
        after = values.after
