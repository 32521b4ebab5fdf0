"""`raftd dead-letter`: move a reserved job to the dead letter tube."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import error_option, token_option


@click.command(short_help="Move a reserved job to the dead letter tube.")
@click.argument("id", type=ID)
@token_option
@error_option
@cluster_options()
def dead_letter(id: int, token: int, error: str, cluster: ClusterClient) -> None:
    """Dead-letter a job reserved with `raftd reserve`, regardless of its remaining attempts.

    The job moves to the dead letter tube, or stays in its tube if the policy specifies none.
    """
    cluster.client.dead_letter(id, token, error)
