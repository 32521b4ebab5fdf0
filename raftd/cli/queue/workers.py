"""`raftd workers`: list the workers, or end the session of a worker."""

import click

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import JsonFormat, json_rows, stream_rows
from raftd.cli.support.tables import print_table
from raftd.cli.support.times import format_span
from raftd.common.errors import CommandRefused
from raftd.common.reporting import printable
from raftd.protocol.schema.worker_ids import parse_worker_id
lazy from raftd.client import WorkerInfo

_HEADINGS = ("id", "name", "user", "node", "state", "jobs", "oldest", "running", "tubes")


@click.command(short_help="List the workers, or end the session of a worker.")
@click.option("--end", "id", metavar="ID", help="End the session of this worker.")
@json_rows("lines")
@cluster_options()
def workers(id: str | None, form: JsonFormat | None, cluster: ClusterClient) -> None:
    """List the clients that hold jobs or wait for them, and how long their oldest job has run.

    --end returns a worker's jobs as if it had crashed, so each job that has started incurs a failed
    attempt. It does not stop the process, which continues with a new session if it is alive. This
    requires the right to operate the cluster. The exit status is 1 if the session has already
    ended.
    """
    if id is not None:
        if form is not None:
            raise click.UsageError("--end and --json cannot be combined")
        _end_session(cluster, id)
    elif form is not None:
        stream_rows(cluster.client.workers(), form)
    else:
        rows = map(_to_row, cluster.client.workers())
        print_table(_HEADINGS, rows, right=("node", "jobs", "oldest", "running"))


def _end_session(cluster: ClusterClient, text: str) -> None:
    from raftd.client import internal
    from raftd.client.calls import workers as calls

    try:
        id = parse_worker_id(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--end") from None
    if not internal.call(cluster.client, calls.end_worker(id)):
        raise CommandRefused(f"worker {text} does not exist, or its session has already ended")
    click.echo(f"ended the session of worker {text}")


def _to_row(worker: WorkerInfo) -> tuple[object, ...]:
    return (
        worker.id,
        printable(worker.name) or "-",
        worker.user or "-",
        worker.node or "-",
        worker.state,
        f"{worker.reserved:,}",
        worker.jobs[0] if worker.jobs else "-",
        "-" if worker.running_for_s is None else format_span(round(worker.running_for_s * 1000)),
        " ".join(worker.tubes),
    )
