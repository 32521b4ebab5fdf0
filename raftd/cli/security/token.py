"""`raftd token`: create and revoke the tokens that users log in with."""

from __future__ import annotations

import re

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.issued_secret import DEFAULT_TOKEN, issue_token
from raftd.cli.security.shared_options import force_option, out_option
from raftd.cli.support.cluster_options import ClusterClient, admin_options
from raftd.cli.support.times import UNITS_S
from raftd.schema.users import AddToken, RemoveToken


def _parse_duration_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int:
    if value is None:
        return 0
    # Reject 0, because in a request it means that the token does not expire.
    match = re.fullmatch(r"([1-9][0-9]{0,8})([smhdw])", value)
    if match is None:
        raise click.BadParameter(
            f"invalid duration {value!r}: expected a number followed by s, m, h, d or w, such as "
            "90d"
        )
    return int(match[1]) * UNITS_S[match[2]] * 1_000


@click.group(short_help="Manage user tokens.")
def token() -> None:
    """Manage user tokens. To list them, run `raftd user list`."""


@token.command("create", short_help="Create a token.")
@click.argument("user")
@click.argument("name", default=DEFAULT_TOKEN, metavar="[NAME]")
@click.option(
    "--expires",
    callback=_parse_duration_ms,
    metavar="TIME",
    help="Time until the token expires, such as 12h or 90d.  [default: never]",
)
@out_option
@admin_options()
def token_create(
    user: str, name: str, expires: int, out: str | None, cluster: ClusterClient
) -> None:
    """Create a token for USER and print it.

    The token cannot be shown again, because the cluster stores only its hash. NAME defaults to
    "first".
    """
    with issue_token(out) as digest:
        change_access(cluster, AddToken(user, name, digest, expires))


@token.command("revoke", short_help="Revoke a token.")
@click.argument("user")
@click.argument("name", default=DEFAULT_TOKEN, metavar="[NAME]")
@force_option
@admin_options()
def token_revoke(user: str, name: str, force: bool, cluster: ClusterClient) -> None:
    """Revoke the token NAME of USER. Connections that use it are logged out.

    NAME defaults to "first".
    """
    change_access(cluster, RemoveToken(user, name), force=force)
