"""`raftd leader`: transfer leadership to another node."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.protocol.wire.client import Done, TransferRequest


@click.group(short_help="Change the leader.")
def leader() -> None:
    """Change the leader of the cluster."""


@leader.command("transfer", short_help="Transfer leadership to another node.")
@click.argument("node", type=ID)
@cluster_options()
def leader_transfer(node: int, cluster: ClusterClient) -> None:
    """Transfer leadership to NODE. Requests are delayed by a few milliseconds.

    This is not necessary before you stop a node: a leader that receives SIGTERM transfers
    leadership automatically.
    """
    cluster.request(TransferRequest(1, node), Done)
    click.echo(f"node {node} is the leader")
