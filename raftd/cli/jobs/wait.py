"""`raftd wait`: wait for the end of a job, and print its result."""

import click

from raftd.cli.support.argument_types import ID, is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import OUTCOME_TEXTS, print_body
from raftd.client.errors import TimedOut
from raftd.common.terminal.diagnostics import print_error
from raftd.common.terminal.number_options import SECONDS

_EXIT_STATUSES = {"dead": 3, "cancelled": 4, "expired": 5, "removed": 6}
_RESULT_GONE_STATUS = 7
#: As in timeout(1).
_TIMEOUT_STATUS = 124

wait_timeout_option = click.option(
    "--wait-timeout",
    type=SECONDS,
    help="Maximum time in seconds to wait for the end of the job.  [default: --timeout if it is "
    "given, otherwise no limit]",
)


@click.command(short_help="Wait for a job to end, and print its result.")
@click.argument("id", type=ID)
@wait_timeout_option
@cluster_options()
def wait(id: int, wait_timeout: float | None, cluster: ClusterClient) -> None:
    """Wait until job ID ends, and print its result.

    Exit with status 0 if the job is done, 3 if it is dead or buried, 4 if it was cancelled, 5 if it
    expired, 6 if it was removed, 7 if it is done but its result is missing, 124 after the timeout,
    and 1 if the job is unknown. The job continues after a timeout.
    """
    wait_for_result(cluster, id, wait_timeout)


def check_can_wait(cluster: ClusterClient, tube: str) -> None:
    """Raise Refused if the user cannot read the tube."""
    cluster.client.stats(tube)


def wait_for_result(cluster: ClusterClient, id: int, timeout_s: float | None) -> None:
    """Print the result of a job, or exit with the status for its outcome."""
    if timeout_s is None and is_specified("timeout"):
        timeout_s = cluster.timeout_s
    try:
        result = cluster.client.wait(id, timeout_s)
    except TimedOut:
        print_error(f"timed out while waiting for job {id}")
        raise SystemExit(_TIMEOUT_STATUS) from None
    if result.outcome != "done":
        error = f": {result.error}" if result.error else ""
        print_error(f"job {id} {OUTCOME_TEXTS[result.outcome]}{error}")
        raise SystemExit(_EXIT_STATUSES[result.outcome])
    if result.result_gone:
        print_error(f"job {id} is done, but {result.error}")
        raise SystemExit(_RESULT_GONE_STATUS)
    if result.body:
        print_body(result.body)
    else:
        click.echo(f"job {id} is done, and has returned nothing", err=True)
