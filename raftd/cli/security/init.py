"""`raftd init`: create the first user, which enables authentication."""

import time
from contextlib import suppress
from itertools import count
from pathlib import Path

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.client_files import (
    find_certificate_files,
    format_export,
    requires_certificate,
)
from raftd.cli.security.issued_secret import DEFAULT_TOKEN, issue_token
from raftd.cli.security.shared_options import out_option
from raftd.cli.support.cluster_options import ClusterClient, cluster_options, format_url
from raftd.common.errors import CommandRefused, NodeNotResponding
from raftd.common.new_files import check_does_not_exist
from raftd.protocol.schema.users import (
    ALL_TUBES,
    FULL_RIGHTS,
    AddGrant,
    AddToken,
    AddUser,
    Grant,
)
from raftd.protocol.wire.client import Status, StatusRequest, UsersFound, WhoAmIRequest

_POLL_S = 0.2


@click.command(short_help="Create the first administrator and enable authentication.")
@click.argument("name")
@out_option
@cluster_options(60.0)
def init(name: str, out: str | None, cluster: ClusterClient) -> None:
    """Create the user NAME with all rights, enable authentication, and print a token.

    Run this command on the same host as a node, or with a node's certificate. With --config, it
    waits for the nodes to start.
    Afterwards, all clients must log in and are limited to the rights granted to them.
    Authentication cannot be disabled later.
    """
    if out is not None:
        check_does_not_exist(out)
    if cluster.config is not None:
        _wait_for_leader(cluster)
    if cluster.request(WhoAmIRequest(1), UsersFound).users:
        raise CommandRefused("the cluster already has users: to add another, run `raftd user add`")
    with issue_token(out) as digest:
        grants = [AddGrant(name, Grant(right, ALL_TUBES)) for right in FULL_RIGHTS]
        change_access(cluster, AddUser(name), AddToken(name, DEFAULT_TOKEN, digest), *grants)
        click.echo(
            f"User {name} has all rights. Authentication is now required for all clients.", err=True
        )
    if url := _find_url(cluster, name, out):
        how = ", with a certificate instead of the token" if "certificate=" in url else ""
        click.echo(f"To connect as {name}{how}:\n    {format_export(url)}", err=True)
    click.echo(
        "To add an application, run this where you keep ca.key, if the cluster uses TLS:\n"
        "    raftd user add NAME --role ROLE --out DIRECTORY",
        err=True,
    )


def _wait_for_leader(cluster: ClusterClient) -> None:
    """Wait until the cluster has a leader, or until the timeout has expired."""
    deadline_s = time.monotonic() + cluster.timeout_s
    for attempt in count():
        with suppress(NodeNotResponding):
            reply = cluster.connection.send_request(StatusRequest(1)).reply
            if not isinstance(reply, Status) or reply.leader:
                return
        if time.monotonic() >= deadline_s:
            return
        if attempt == 0:
            click.echo("Waiting for the nodes to start.", err=True)
        time.sleep(_POLL_S)  # a starting node gives no signal


def _find_url(cluster: ClusterClient, name: str, token: str | None) -> str:
    """Return a URL for the new user, or "" if it needs a certificate that is not on this host."""
    tls, files = cluster.tls, {} if token is None else {"token": Path(token).absolute()}
    if tls is not None and tls.ca:
        certified = find_certificate_files(Path(tls.ca).absolute().parent, name)
        if all(path.exists() for path in certified.values()):
            return format_url(cluster.public_addresses, True, certified)
        files = {"ca": certified["ca"], **files}
    if requires_certificate(cluster):
        return ""
    return format_url(cluster.public_addresses, tls is not None, files)
