"""`raftd init`: create the first user, which enables authentication."""

from __future__ import annotations

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.issued_secret import DEFAULT_TOKEN, issue_token
from raftd.cli.security.shared_options import out_option
from raftd.cli.support.cluster_options import ClusterClient, admin_options
from raftd.cli.support.values import check_does_not_exist
from raftd.errors import CommandRefused
from raftd.schema.users import ALL_TUBES, AddGrant, AddToken, AddUser, Grant, Right
from raftd.wire.client import UsersFound, WhoAmIRequest


@click.command(short_help="Create the first administrator and enable authentication.")
@click.argument("name")
@out_option
@admin_options()
def init(name: str, out: str | None, cluster: ClusterClient) -> None:
    """Create the user NAME with all rights, enable authentication, and print a token.

    Run this command on the same host as a running node. Afterwards, all clients must log in and are
    limited to the rights granted to them. Authentication cannot be disabled later.
    """
    if out is not None:
        check_does_not_exist(out)
    if cluster.request(WhoAmIRequest(1), UsersFound).users:
        raise CommandRefused("the cluster already has users: to add another, run `raftd user add`")
    with issue_token(out) as digest:
        grants = [AddGrant(name, Grant(right, ALL_TUBES)) for right in Right]
        change_access(cluster, AddUser(name), AddToken(name, DEFAULT_TOKEN, digest), *grants)
        click.echo(
            f"User {name} has all rights. Authentication is now required for all clients.", err=True
        )
