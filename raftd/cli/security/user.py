"""Commands for users, tokens and grants (docs/security.md)."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

import click
from msgspec.structs import asdict, replace

from raftd.cli.support.cluster_options import Cluster, admin_options, check_reply
from raftd.cli.support.errors import warn
from raftd.cli.support.output import (
    JsonFormat,
    build_table,
    json_rows,
    print_rows,
    print_table,
    with_aliases,
)
from raftd.cli.support.values import Callback, check_does_not_exist, read_secret, write_secret
from raftd.client.admin_connection import LoginFailed, NodeUnreachable
from raftd.common.passwords import (
    MAX_PASSWORD_BYTES,
    hash_password,
    hash_token,
    new_salt,
    new_token,
)
from raftd.errors import CommandRefused, ConfigError, RaftdError
from raftd.jobs.auth.users import Access, Token, User, removes_access
from raftd.schema.replies import AccessChanged, AccessRefused
from raftd.schema.users import (
    ALL_TUBES,
    AddGrant,
    AddToken,
    AddUser,
    Change,
    Grant,
    Password,
    Quota,
    RemoveGrant,
    RemoveToken,
    RemoveUser,
    Right,
    SetPassword,
    SetQuota,
    find_operator_methods,
)
from raftd.wire.checks import find_access_problem
from raftd.wire.client import ChangeAccessRequest, UserInfo, UsersFound, UsersRequest, WhoAmIRequest

UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 7 * 86_400}
_DEFAULT_TOKEN = "first"
#: Error message for each reason in `AccessRefused`.
_ERRORS = {
    "no-user": "user {user} does not exist",
    "user-exists": "user {user} already exists",
    "no-token": "user {user} has no token with this name",
    "token-exists": "user {user} already has a token with this name",
    "no-grant": "user {user} does not have this grant (see `raftd user list`). To revoke a "
    "denial, use --deny",
    "too-many": "the limit on users, grants or tokens has been reached",
    "no-operator": "at least one user must have the right to operate the cluster. To create the "
    "first user, run `raftd init`",
}
_LOCKOUT = (
    "this would leave no operator with a non-expiring token, or with a password and TLS, so the "
    "cluster might no longer be manageable. To continue anyway, use --force"
)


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


_EXPIRES = click.option(
    "--expires",
    callback=_parse_duration_ms,
    metavar="TIME",
    help="Time until the token expires, such as 12h or 90d.  [default: never]",
)


def _parse_tubes(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    if value is None and ctx.params.get("right") != "operate":
        raise click.MissingParameter(ctx=ctx, param=param, message="for all tubes, use '*'")
    return value or "*"


def _grant_arguments(command: Callback) -> Callback:
    """Add the arguments that identify a grant."""
    user = click.argument("user")
    right = click.argument("right", type=click.Choice([right.value for right in Right]))
    tubes = click.argument("tubes", required=False, callback=_parse_tubes, metavar="TUBES")
    return user(right(tubes(command)))


def _change_access(cluster: Cluster, *changes: Change, force: bool = False) -> None:
    """Apply all changes atomically. Raises CommandRefused if they are rejected."""
    problem = find_access_problem(list(changes))
    if problem:
        raise CommandRefused(problem)
    if not force and any(map(removes_access, changes)):
        _check_changed(_try_on_copy(cluster, list(changes)))
    _check_changed(cluster.request(ChangeAccessRequest(1, list(changes), force), object))


def _try_on_copy(cluster: Cluster, changes: list[Change]) -> AccessChanged | AccessRefused:
    """Apply the changes to a copy of the users, and return the reply.

    Below feature level 8, the cluster does not check that an operator can still log in.
    """
    access = Access()
    for info in _request_users(cluster, ""):
        tokens = {
            token.name: Token(f"{info.name} {token.name}".encode(), 0, token.left_ms is not None)
            for token in info.tokens
        }
        password = Password(b"", b"") if info.has_password else None
        access.replace(info.name, User(info.name, 0, password, info.grants, tokens))
    return access.change(changes, 0, 0, find_operator_methods(cluster.tls is not None))


def _check_changed(reply: object) -> None:
    """Raise CommandRefused if the changes were rejected."""
    if isinstance(reply, AccessRefused):
        messages = _ERRORS | {"no-operator": _LOCKOUT} if reply.user else _ERRORS
        raise CommandRefused(messages[reply.reason].format(user=reply.user))
    check_reply(reply, AccessChanged)


_OUT = click.option(
    "--out",
    type=click.Path(dir_okay=False),
    help="New file to write the token to, readable only by you.  [default: print the token]",
)


@contextmanager
def _issue_token(path: str | None) -> Iterator[bytes]:
    """Context manager that yields the hash of a new token, and prints or saves the token.

    The token may be the only way to log in. It is therefore written to `path` before the request is
    sent, and discarded only if the request is known to have had no effect.
    """
    token = new_token()
    if path is not None:
        write_secret(path, token)
    try:
        yield hash_token(token)
    except (CommandRefused, ConfigError, LoginFailed, NodeUnreachable):
        if path is not None:
            os.unlink(path)
        raise
    except (RaftdError, SystemExit):
        warn("the outcome is unknown: the token is valid only if the request was applied")
        _print_token(token, path)
        raise
    _print_token(token, path)


def _print_token(token: str, path: str | None) -> None:
    if path is None:
        click.echo(token)
        click.echo(
            "Save this token: it will not be shown again. Commands and clients read it from "
            "$RAFTD_TOKEN, or from token=FILE in the URL:\n    export RAFTD_TOKEN=TOKEN",
            err=True,
        )
        return
    click.echo(
        f"The token was written to {path}. To use it, add token={path} to the URL, or set "
        f"$RAFTD_TOKEN:\n    export RAFTD_TOKEN=$(cat {shlex.quote(path)})",
        err=True,
    )


_FORCE = click.option(
    "--force",
    is_flag=True,
    help="Continue even if this leaves no operator who can log in.",
)


@click.command(short_help="Create the first administrator and enable authentication.")
@click.argument("name")
@_OUT
@admin_options()
def init(name: str, out: str | None, cluster: Cluster) -> None:
    """Create the user NAME with all rights, enable authentication, and print a token.

    Run this command on the same host as a running node. Afterwards, all clients must log in and are
    limited to the rights granted to them. Authentication cannot be disabled later.
    """
    if out is not None:
        check_does_not_exist(out)
    if cluster.request(WhoAmIRequest(1), UsersFound).users:
        raise CommandRefused("the cluster already has users: to add another, run `raftd user add`")
    with _issue_token(out) as digest:
        grants = [AddGrant(name, Grant(right, ALL_TUBES)) for right in Right]
        _change_access(cluster, AddUser(name), AddToken(name, _DEFAULT_TOKEN, digest), *grants)
        click.echo(
            f"User {name} has all rights. Authentication is now required for all clients.", err=True
        )


@click.group(short_help="Manage users, passwords and quotas.")
def user() -> None:
    """Manage the users of a cluster. To create the first user, run `raftd init`."""


@user.command("add", short_help="Add a user.")
@click.argument("name")
@admin_options()
def user_add(name: str, cluster: Cluster) -> None:
    """Add the user NAME, without any rights. Use `raftd grant` to grant rights.

    The user can log in with a token (`raftd token create`), a password (`raftd user passwd`) or a
    client certificate with this name (`raftd tls client NAME`).
    """
    _change_access(cluster, AddUser(name))
    click.echo(f"user {name} has no rights yet; to grant one, run `raftd grant {name} RIGHT TUBES`")


@user.command("remove", short_help="Remove a user.")
@click.argument("name")
@_FORCE
@admin_options()
def user_remove(name: str, force: bool, cluster: Cluster) -> None:
    """Remove the user NAME with their tokens and grants, and log out their connections."""
    _change_access(cluster, RemoveUser(name), force=force)


@user.command("list", short_help="List the users.")
@click.argument("name", required=False)
@admin_options()
@json_rows("array")
def user_list(name: str | None, cluster: Cluster, form: JsonFormat | None) -> None:
    """List all users, or the user NAME, with grants, credentials and quotas."""
    _show_users(_request_users(cluster, name or ""), form)


@user.command("whoami", short_help="Show the current user.")
@admin_options()
@json_rows("array")
def whoami(cluster: Cluster, form: JsonFormat | None) -> None:
    """Show the current user's grants, credentials and quota."""
    users = cluster.request(WhoAmIRequest(1), UsersFound).users
    if not users and form is None:
        click.echo("the cluster has no users: all clients have full access")
    else:
        _show_users(users, form)


def _request_users(cluster: Cluster, name: str) -> list[UserInfo]:

    users: list[UserInfo] = []
    page = UsersFound([], has_more=True)
    while page.has_more:
        page = cluster.request(UsersRequest(1, name, users[-1].name if users else ""), UsersFound)
        users += page.users
    if name and not users:
        raise CommandRefused(f"user {name} does not exist")
    return users


def _show_users(users: list[UserInfo], form: JsonFormat | None) -> None:
    if form is not None:
        print_rows(map(_user_fields, users), form)
    else:
        headings = ("user", "granted", "denied", "credentials", "quota")
        print_table(build_table(headings, map(_user_row, users), gap=2))


def _user_row(user: UserInfo) -> list[str]:
    password = ["password"] if user.has_password else []
    return [
        user.name,
        _describe_grants(user.grants, is_denied=False),
        _describe_grants(user.grants, is_denied=True),
        "\n".join(password + [_describe_token(token.name, token.left_ms) for token in user.tokens]),
        "\n".join(_describe_quota(user.quota)),
    ]


def _user_fields(user: UserInfo) -> dict[str, object]:
    """Return a user as JSON fields."""
    return {
        **asdict(user),
        "grants": [with_aliases(asdict(grant), {"is_denied": "denied"}) for grant in user.grants],
        "tokens": [
            {
                **asdict(token),
                "age_s": token.age_ms / 1000,
                "left_s": token.left_ms / 1000 if token.left_ms is not None else None,
            }
            for token in user.tokens
        ],
        "quota": asdict(user.quota),
    }


def _describe_token(name: str, left_ms: int | None) -> str:
    if left_ms is None:
        return f"token {name}"
    return f"token {name}, {left_ms // 86_400_000} d left" if left_ms else f"token {name}, expired"


def _describe_grants(grants: list[Grant], is_denied: bool) -> str:
    return "\n".join(
        f"{grant.right} {grant.tubes}" for grant in grants if grant.is_denied is is_denied
    )


@user.command("passwd", short_help="Set or remove a user's password.")
@click.argument("name")
@click.option(
    "--password-file",
    type=click.Path(),
    help="File whose first line is the password.  [default: prompt for the password]",
)
@click.option("--remove", is_flag=True, help="Remove the password.")
@_FORCE
@admin_options()
def user_passwd(
    name: str, password_file: str | None, remove: bool, force: bool, cluster: Cluster
) -> None:
    """Set the password of the user NAME (8 to 1,024 bytes).

    The password stays on this machine: the cluster receives only a hash (scrypt). Clients can use
    passwords only over TLS. Programs should use tokens, which are verified faster and can be
    revoked individually.
    """
    if remove and password_file is not None:
        raise click.UsageError("--remove and --password-file cannot be combined")
    password = None
    if not remove:
        text = (
            read_secret("--password-file", password_file).decode()
            if password_file is not None
            else click.prompt("Password", hide_input=True, confirmation_prompt=True)
        )
        if not 8 <= len(text.encode(errors="replace")) <= MAX_PASSWORD_BYTES:
            raise CommandRefused(f"password must be between 8 and {MAX_PASSWORD_BYTES:,} bytes")
        if text != text.strip() or text != text.encode(errors="replace").decode():
            raise CommandRefused(
                "password must be valid Unicode without leading or trailing "
                "whitespace, which clients strip"
            )
        salt = new_salt()
        password = Password(salt, hash_password(text, salt))
    _change_access(cluster, SetPassword(name, password), force=force)


@user.command("quota", short_help="Set or show a user's quota.")
@click.argument("name")
@click.option(
    "--jobs",
    "jobs_per_s",
    type=click.IntRange(0, 0xFFFF_FFFF),
    help="Maximum jobs per second, or 0 for no limit.",
)
@click.option(
    "--bytes",
    "bytes_per_s",
    type=click.IntRange(0, 1 << 40),
    help="Maximum bytes per second, or 0 for no limit.",
)
@click.option(
    "--connections",
    type=click.IntRange(0, 1 << 20),
    help="Maximum connections to each node, or 0 for no limit.",
)
@click.option(
    "--tubes", type=click.IntRange(0, 1 << 20), help="Maximum declared tubes, or 0 for no limit."
)
@admin_options()
def user_quota(name: str, cluster: Cluster, **limits: int | None) -> None:
    """Set the quota of the user NAME. Without options, show it.

    Rates are averaged over a few seconds. Puts and connections that exceed the quota are rejected.
    Omitted limits are left unchanged.
    """
    (user,) = _request_users(cluster, name)
    changes = {field: number for field, number in limits.items() if number is not None}
    quota = replace(user.quota, **changes)
    if changes:
        _change_access(cluster, SetQuota(name, quota))
    click.echo(", ".join(_describe_quota(quota)) or "no quota")


def _describe_quota(quota: Quota) -> list[str]:
    numbers = {
        "jobs/s": quota.jobs_per_s,
        "bytes/s": quota.bytes_per_s,
        "connections": quota.connections,
        "tubes": quota.tubes,
    }
    return [f"{number:,} {unit}" for unit, number in numbers.items() if number]


@click.group(short_help="Manage user tokens.")
def token() -> None:
    """Manage user tokens. To list them, run `raftd user list`."""


@token.command("create", short_help="Create a token.")
@click.argument("user")
@click.argument("name", default=_DEFAULT_TOKEN, metavar="[NAME]")
@_EXPIRES
@_OUT
@admin_options()
def token_create(user: str, name: str, expires: int, out: str | None, cluster: Cluster) -> None:
    """Create a token for USER and print it.

    The token cannot be shown again, because the cluster stores only its hash. NAME defaults to
    "first".
    """
    with _issue_token(out) as digest:
        _change_access(cluster, AddToken(user, name, digest, expires))


@token.command("revoke", short_help="Revoke a token.")
@click.argument("user")
@click.argument("name", default=_DEFAULT_TOKEN, metavar="[NAME]")
@_FORCE
@admin_options()
def token_revoke(user: str, name: str, force: bool, cluster: Cluster) -> None:
    """Revoke the token NAME of USER. Connections that use it are logged out.

    NAME defaults to "first".
    """
    _change_access(cluster, RemoveToken(user, name), force=force)


@click.command(short_help="Grant a right to a user.")
@_grant_arguments
@click.option(
    "--deny", is_flag=True, help="Deny the right. A denial takes precedence over all grants."
)
@_FORCE
@admin_options()
def grant(user: str, right: str, tubes: str, deny: bool, force: bool, cluster: Cluster) -> None:
    """Grant USER a right on the tubes that match TUBES.

    TUBES is a name or a pattern with one *, which matches any characters.

    \b
    put      put jobs
    work     reserve jobs; delete, release, bury and touch reserved jobs
    read     show tubes, jobs, policies and schedules
    manage   kick jobs; delete jobs that are not reserved; pause and declare tubes;
             set policies and schedules; replay dead letters
    operate  manage users, cluster members, leadership and backups
    """
    _change_access(cluster, AddGrant(user, Grant(Right(right), tubes, deny)), force=force)
    click.echo(f"{'denied' if deny else 'granted'} {right} on {tubes} to user {user}")


@click.command(short_help="Revoke a grant.")
@_grant_arguments
@click.option(
    "--deny", is_flag=True, help="Revoke a denial that was created with `raftd grant --deny`."
)
@_FORCE
@admin_options()
def revoke(user: str, right: str, tubes: str, deny: bool, force: bool, cluster: Cluster) -> None:
    """Revoke the grant that exactly matches USER, RIGHT and TUBES.

    The change takes effect immediately, even on open connections.
    """
    _change_access(cluster, RemoveGrant(user, Grant(Right(right), tubes, deny)), force=force)
