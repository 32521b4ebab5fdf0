"""`raftd grant`: grant a right to a user, or deny it."""

import click

from raftd.cli.security.access_requests import change_access
from raftd.cli.security.roles import combine
from raftd.cli.security.shared_options import force_option, grant_arguments
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.protocol.schema.users import AddGrant, Right


@click.command(short_help="Grant a right to a user.")
@grant_arguments
@click.option(
    "--deny", is_flag=True, help="Deny the right. A denial takes precedence over all grants."
)
@force_option
@cluster_options()
def grant(
    user: str, right: list[Right], tubes: list[str], deny: bool, force: bool, cluster: ClusterClient
) -> None:
    """Grant USER each RIGHT on the tubes that match TUBES.

    Each of TUBES is a name or a pattern with one *, which matches any characters.

    \b
    put      put jobs
    work     reserve jobs; delete, release, bury and touch reserved jobs
    observe  show only the figures of tubes; on '*', also metrics and the status
    read     show tubes, jobs, policies and schedules
    manage   kick jobs; delete jobs that are not reserved; pause and declare tubes;
             set policies and schedules; replay dead letters
    operate  manage users, cluster members, leadership and backups; end workers' sessions
    """
    grants = combine(right, tubes, deny)
    change_access(cluster, *(AddGrant(user, each) for each in grants), force=force)
    verb = "denied" if deny else "granted"
    click.echo(f"{verb} {', '.join(right)} on {', '.join(tubes)} to user {user}")
