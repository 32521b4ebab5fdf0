"""`raftd token`: create and revoke the tokens that users log in with."""

import re

import click
from msgspec.structs import replace

from raftd.cli.security.access_requests import change_access, request_users
from raftd.cli.security.issued_secret import DEFAULT_TOKEN, issue_token
from raftd.cli.security.known_credentials import describe_credentials, find_certificate_paths
from raftd.cli.security.shared_options import force_option, out_option
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.times import UNITS_S
from raftd.common.reporting import printable
from raftd.protocol.schema.users import AddToken, RemoveToken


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
@cluster_options()
def token_create(
    user: str, name: str, expires: int, out: str | None, cluster: ClusterClient
) -> None:
    """Create a token for USER and print it.

    The token cannot be shown again, because the cluster stores only its hash. NAME defaults to
    "first". The command also lists the user's other credentials on standard error.
    """
    others = _list_others(cluster, user, name)
    with issue_token(out) as digest:
        change_access(cluster, AddToken(user, name, digest, expires))
    if others:
        heading = f"Even without this token, these credentials identify user {user}:"
        click.echo(f"{heading}\n{others}", err=True)


@token.command("revoke", short_help="Revoke a token.")
@click.argument("user")
@click.argument("name", default=DEFAULT_TOKEN, metavar="[NAME]")
@force_option
@cluster_options()
def token_revoke(user: str, name: str, force: bool, cluster: ClusterClient) -> None:
    """Revoke the token NAME of USER. Connections that use it are logged out.

    NAME defaults to "first". The user's other credentials stay valid, and the command lists them on
    standard error.
    """
    others = _list_others(cluster, user, name)  # the change can end this command's own login
    change_access(cluster, RemoveToken(user, name), force=force)
    if others:
        heading = f"The token is revoked. These credentials still identify user {user}:"
        click.echo(f"{heading}\n{others}", err=True)


def _list_others(cluster: ClusterClient, user: str, name: str) -> str:
    """Return an indented list of the user's valid credentials, without the token `name`."""
    (found,) = request_users(cluster, user)
    tokens = [token for token in found.tokens if token.name != name and token.left_ms != 0]
    lines = describe_credentials(replace(found, tokens=tokens), find_certificate_paths(cluster))
    return "\n".join(f"    {printable(line)}" for line in lines)
