"""`raftd cancel`: cancel jobs."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.client.errors import NotFound
from raftd.common.terminal.diagnostics import print_error


@click.command(short_help="Cancel jobs.")
@click.argument("ids", type=ID, nargs=-1, required=True, metavar="ID...")
@cluster_options()
def cancel(ids: tuple[int, ...], cluster: ClusterClient) -> None:
    """Cancel jobs. A job that is not reserved is removed immediately.

    The worker of a reserved job is notified, and the job is removed when its attempt ends. Use
    `raftd wait` to learn whether that attempt still succeeded. A job whose steps have begun first
    runs again to clean up; `raftd delete` removes it without that.

    Exit with status 1 if a job does not exist. The other jobs are still cancelled.
    """
    has_failed = False
    for id in dict.fromkeys(ids):
        try:
            cluster.client.cancel(id)
        except NotFound as error:
            print_error(f"{error}{cluster.describe_limit()}")
            has_failed = True
    if has_failed:
        raise SystemExit(1)
