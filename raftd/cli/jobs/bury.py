"""`raftd bury`: bury a reserved job."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import error_option, priority_option, token_option


@click.command(short_help="Bury a reserved job.")
@click.argument("id", type=ID)
@token_option
@error_option
@priority_option
@cluster_options()
def bury(id: int, token: int, error: str, priority: int | None, cluster: ClusterClient) -> None:
    """Bury a job reserved with `raftd reserve`. It stays buried until kicked or deleted."""
    cluster.client.bury(id, token, error, priority)
