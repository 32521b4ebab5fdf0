"""`raftd revoke`: revoke a grant or a denial."""

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.roles import combine
from raftd.cli.security.shared_options import force_option, grant_arguments
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.protocol.schema.users import RemoveGrant, Right


@click.command(short_help="Revoke a grant.")
@grant_arguments
@click.option(
    "--deny", is_flag=True, help="Revoke a denial that was created with `raftd grant --deny`."
)
@force_option
@cluster_options()
def revoke(
    user: str, right: list[Right], tubes: list[str], deny: bool, force: bool, cluster: ClusterClient
) -> None:
    """Revoke the grants that exactly match USER, RIGHT and TUBES.

    The change takes effect immediately, even on open connections.
    """
    grants = dict.fromkeys(combine(right, tubes, deny))
    change_access(cluster, *(RemoveGrant(user, each) for each in grants), force=force)
