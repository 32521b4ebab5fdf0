"""`raftd user`: users, passwords and quotas (docs/operating/users.md)."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from textwrap import indent

import click
from msgspec.structs import asdict, replace

from raftd.cli.security import roles, user_file
from raftd.cli.security.access_requests import change_access, request_users
from raftd.cli.security.client_files import format_export, issue_credentials
from raftd.cli.security.known_credentials import (
    CertificatePaths,
    describe_credentials,
    find_certificate_paths,
)
from raftd.cli.security.shared_options import force_option
from raftd.cli.support.argument_types import read_secret
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import JsonFormat, json_rows, print_rows
from raftd.cli.support.tables import print_table
from raftd.common.errors import CommandRefused
from raftd.common.passwords import MAX_PASSWORD_BYTES, hash_password, new_salt
from raftd.common.reporting import format_command
from raftd.common.terminal.diagnostics import warn
from raftd.protocol.schema.users import (
    AddGrant,
    AddUser,
    Change,
    Grant,
    Password,
    Quota,
    RemoveGrant,
    RemoveUser,
    SetPassword,
    SetQuota,
)
from raftd.protocol.wire.client import UserInfo, UsersFound, WhoAmIRequest
from raftd.protocol.wire.validation import MAX_CHANGES_PER_OPERATION, find_access_problem


@click.group(short_help="Manage users, passwords and quotas.")
def user() -> None:
    """Manage the users of a cluster. To create the first user, run `raftd init`."""


@user.command("add", short_help="Add a user, with a role and credentials.")
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(list(roles.ROLES)),
    multiple=True,
    help="Role whose rights the user receives. Can be repeated.",
)
@click.option(
    "--tubes",
    multiple=True,
    metavar="PATTERN",
    help="Tubes of the role: a name, or a pattern with one *. Can be repeated.  [default: NAME "
    "and NAME.*; for monitor and operator, *]",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the user's credentials: a certificate if ca.key is next to ca.pem, "
    "otherwise a token.",
)
@cluster_options()
def user_add(
    name: str,
    role: tuple[str, ...],
    tubes: tuple[str, ...],
    out: Path | None,
    cluster: ClusterClient,
) -> None:
    """Add the user NAME, and print their grants, their URL and the settings of their framework.

    A role is a list of ordinary grants, which `raftd grant` and `raftd revoke` can change. Without
    --out, create a token (`raftd token create`), a password (`raftd user passwd`) or a client
    certificate (`raftd tls client NAME`) afterwards.

    \b
    producer  put jobs
    worker    run and read jobs
    tasks     put, run and configure typed tasks, or jobs with successors
    celery, dramatiq, taskiq, django
              send and run tasks, and store and read their results
    monitor   see metrics and the figures of tubes, but no jobs
    operator  all rights
    """
    if tubes and not role:
        raise click.UsageError("--tubes requires --role")
    if problem := find_access_problem([AddUser(name)]):
        raise CommandRefused(problem)
    patterns = {each: tubes or roles.find_default_tubes(each, name) for each in role}
    found = (grant for each in role for grant in roles.find_grants(each, name, patterns[each]))
    grants = list(dict.fromkeys(found))
    changes: list[Change] = [AddUser(name), *(AddGrant(name, grant) for grant in grants)]
    own = [tube for each in role if each not in roles.GLOBAL_ROLES for tube in patterns[each]]
    others = {user.name: user.grants for user in request_users(cluster, "")} if own else {}
    if not tubes:
        roles.check_default_tubes(name, others)
    url = ""
    with ExitStack() as stack:
        if out is not None:
            credentials, url = stack.enter_context(issue_credentials(cluster, name, out))
            changes += credentials
        change_access(cluster, *changes)
    if grants:
        click.echo(f"User {name} has these grants:\n")
        click.echo(indent("\n".join(_describe_rights(grants)), "    "))
    else:
        command = format_command("grant", name, "RIGHT", "TUBES")
        click.echo(f"user {name} has no rights yet; to grant one, run `{command}`")
    if url:
        click.echo(f"\nThe credentials are in {out}. To use them:\n\n    {format_export(url)}")
    elif grants:
        tls, token = format_command("tls", "client", name), format_command("token", "create", name)
        click.echo(f"\nTo log in, run `{tls}` or `{token}`.")
    for each in role:
        if settings := roles.describe_settings(each, name, patterns[each]):
            click.echo(f"\nThe application needs these settings:\n\n{indent(settings, '    ')}")
    for other, other_grants in others.items():
        if overlap := roles.find_overlap(own, other_grants):
            warn(
                f"the tubes {overlap[0]!r} of user {name} overlap {overlap[1]!r} of user "
                f"{other}. If they are separate applications, change their grants"
            )


def _describe_rights(grants: list[Grant]) -> Iterator[str]:
    """Yield a line for each pattern, with its rights as `raftd grant` accepts them."""
    for tubes in dict.fromkeys(grant.tubes for grant in grants):
        rights = ",".join(grant.right for grant in grants if grant.tubes == tubes)
        yield f"{rights:<22}{tubes}"


@user.command("apply", short_help="Apply users from a file.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--prune", is_flag=True, help="Remove the users, grants and quotas that are not in the file."
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show the changes without applying them. Exit with status 2 if there are any.",
)
@force_option
@cluster_options()
def user_apply(file: str, prune: bool, dry_run: bool, force: bool, cluster: ClusterClient) -> None:
    """Add the users and grants in the YAML file FILE that the cluster lacks, and set their quotas.

    The file maps each name to these optional fields, or to null to remove the user:

    \b
    role, tubes  as for `raftd user add`, each a name or a list
    grant, deny  further grants: {put: [mail], read: ["mail.*"]}
    quota        {jobs_per_s, bytes_per_s, connections, tubes}

    If the file is invalid, nothing is changed. The command creates no credentials, and keeps those
    of existing users. If it is interrupted, run it again. Without --prune or --force, it rejects a
    file that gives an operator another role.
    """
    wanted = user_file.read_users(file)
    existing = request_users(cluster, "")
    if not (existing or dry_run or (cluster.tls and cluster.tls.certificate)):
        raise CommandRefused("the cluster has no users: run `raftd init` first")
    user_file.check_new_users(wanted, existing, prune)
    if not (prune or force):  # the Helm chart passes --force, and revokes the grants afterwards
        user_file.check_operators(wanted, existing)
    plan = user_file.plan_changes(wanted, existing, prune)
    for name, changes in plan.items():
        for start in range(0, 0 if dry_run else len(changes), MAX_CHANGES_PER_OPERATION):
            change_access(cluster, *changes[start : start + MAX_CHANGES_PER_OPERATION], force=force)
        click.echo("\n  ".join([f"{name}:", *map(_describe_change, changes)]))
        if isinstance(changes[0], RemoveUser) and not dry_run:
            _warn_of_certificate(cluster, name)
    pruned = user_file.plan_changes(wanted, existing, True)
    if kept := [name for name, changes in pruned.items() if changes != plan.get(name)]:
        warn(f"without --prune, these users keep more than the file lists: {', '.join(kept)}")
    if dry_run and plan:
        raise SystemExit(2)


def _describe_change(change: Change) -> str:
    sign = "-" if isinstance(change, RemoveUser | RemoveGrant) else "+"
    match change:
        case AddGrant(grant=grant) | RemoveGrant(grant=grant):
            return f"{sign}{'deny ' * grant.is_denied}{grant.right} {grant.tubes}"
        case SetQuota(quota=quota):
            return f"+quota: {', '.join(_describe_quota(quota)) or 'none'}"
    return f"{sign}user"


@user.command("remove", short_help="Remove a user.")
@click.argument("name")
@force_option
@cluster_options()
def user_remove(name: str, force: bool, cluster: ClusterClient) -> None:
    """Remove the user NAME with their tokens and grants, and log out their connections."""
    change_access(cluster, RemoveUser(name), force=force)
    _warn_of_certificate(cluster, name)


def _warn_of_certificate(cluster: ClusterClient, name: str) -> None:
    if cluster.tls is not None:
        warn(
            f"if {name} has a certificate, run `raftd tls revoke`: it would also identify a new "
            "user with this name"
        )


@user.command("list", short_help="List the users.")
@click.argument("name", required=False)
@cluster_options()
@json_rows("array")
def user_list(name: str | None, cluster: ClusterClient, form: JsonFormat | None) -> None:
    """List all users, or the user NAME, with grants, credentials and quotas.

    The cluster has no list of certificates. The table shows the valid certificates next to the CA
    certificate of the URL, and --json omits them. Other certificates can exist.
    """
    _show_users(cluster, request_users(cluster, name or ""), form)


@user.command("whoami", short_help="Show the current user.")
@cluster_options()
@json_rows("array")
def whoami(cluster: ClusterClient, form: JsonFormat | None) -> None:
    """Show the current user's grants, credentials and quota."""
    users = cluster.request(WhoAmIRequest(1), UsersFound).users
    if not users and form is None:
        click.echo("the cluster has no users: all clients have full access")
    else:
        _show_users(cluster, users, form)


def _show_users(cluster: ClusterClient, users: list[UserInfo], form: JsonFormat | None) -> None:
    if form is not None:
        print_rows(map(_user_fields, users), form)
    else:
        headings = ("user", "granted", "denied", "credentials", "quota")
        certificates = find_certificate_paths(cluster)
        print_table(headings, (_user_row(user, certificates) for user in users))


def _user_row(user: UserInfo, certificates: CertificatePaths) -> list[str]:
    return [
        user.name,
        _describe_grants(user.grants, is_denied=False),
        _describe_grants(user.grants, is_denied=True),
        "\n".join(describe_credentials(user, certificates)),
        "\n".join(_describe_quota(user.quota)),
    ]


def _user_fields(user: UserInfo) -> dict[str, object]:
    return {
        **asdict(user),
        "grants": [asdict(grant) for grant in user.grants],
        "tokens": [
            {
                "name": token.name,
                "age_s": token.age_ms / 1000,
                "left_s": token.left_ms / 1000 if token.left_ms is not None else None,
            }
            for token in user.tokens
        ],
        "quota": asdict(user.quota),
    }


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
@force_option
@cluster_options()
def user_passwd(
    name: str, password_file: str | None, remove: bool, force: bool, cluster: ClusterClient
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
    change_access(cluster, SetPassword(name, password), force=force)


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
    "--tubes",
    type=click.IntRange(0, 1 << 20),
    help="Maximum declared or paused tubes, or 0 for no limit.",
)
@cluster_options()
def user_quota(name: str, cluster: ClusterClient, **limits: int | None) -> None:
    """Set the quota of the user NAME. Without options, show it.

    Rates are averaged over a few seconds. Puts and connections that exceed the quota are rejected.
    Omitted limits are left unchanged.
    """
    (user,) = request_users(cluster, name)
    changes = {field: number for field, number in limits.items() if number is not None}
    quota = replace(user.quota, **changes)
    if changes:
        change_access(cluster, SetQuota(name, quota))
    click.echo(", ".join(_describe_quota(quota)) or "no quota")


def _describe_quota(quota: Quota) -> list[str]:
    numbers = {
        "jobs/s": quota.jobs_per_s,
        "bytes/s": quota.bytes_per_s,
        "connections": quota.connections,
        "tubes": quota.tubes,
    }
    return [f"{number:,} {unit}" for unit, number in numbers.items() if number]
