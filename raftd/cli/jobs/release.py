"""`raftd release`: release a reserved job."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import delay_option, priority_option, token_option


@click.command(short_help="Release a reserved job.")
@click.argument("id", type=ID)
@token_option
@delay_option
@priority_option
@cluster_options()
def release(
    id: int, token: int, delay: float, priority: int | None, cluster: ClusterClient
) -> None:
    """Release a job that was reserved with `raftd reserve`, so that it can be reserved again."""
    cluster.client.release(id, token, delay, priority)
