"""`raftd revoke`: revoke a grant or a denial."""

from __future__ import annotations

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.shared_options import force_option, grant_arguments
from raftd.cli.support.cluster_options import ClusterClient, admin_options
from raftd.schema.users import Grant, RemoveGrant, Right


@click.command(short_help="Revoke a grant.")
@grant_arguments
@click.option(
    "--deny", is_flag=True, help="Revoke a denial that was created with `raftd grant --deny`."
)
@force_option
@admin_options()
def revoke(
    user: str, right: str, tubes: str, deny: bool, force: bool, cluster: ClusterClient
) -> None:
    """Revoke the grant that exactly matches USER, RIGHT and TUBES.

    The change takes effect immediately, even on open connections.
    """
    change_access(cluster, RemoveGrant(user, Grant(Right(right), tubes, deny)), force=force)
