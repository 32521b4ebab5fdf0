"""`raftd errors`: the kinds of errors in a tube, and the dead jobs of one kind."""

import click
from msgspec.structs import asdict

from raftd.cli.jobs.job import process_jobs
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import (
    JsonFormat,
    json_rows,
    print_fields,
    print_rows,
    printable_text,
)
from raftd.cli.support.tables import print_table
from raftd.common.errors import CommandRefused
from raftd.common.reporting import printable
lazy from raftd.client import ErrorStats

_TIME_FORMAT = "%Y-%m-%d %H:%M:%S"


@click.command(short_help="Show the kinds of errors in a tube.")
@click.argument("tube")
@click.argument("kind", required=False)
@click.option("--list", "lists", is_flag=True, help="List the dead and buried jobs of KIND.")
@click.option("--replay", is_flag=True, help="Retry the dead and buried jobs of KIND.")
@click.option("--delete", is_flag=True, help="Delete the dead and buried jobs of KIND.")
@json_rows("lines")
@cluster_options()
def errors(
    tube: str,
    kind: str | None,
    lists: bool,
    replay: bool,
    delete: bool,
    form: JsonFormat | None,
    cluster: ClusterClient,
) -> None:
    """List the kinds of errors with which the jobs in TUBE have failed in the last week.

    TUBE can be a pattern such as 'shop.*'. The column `recent` counts the last five minutes, and
    times are in UTC. With KIND, an id from that list, show the last failure of this kind and its
    traceback.

    --replay and --delete print the number of jobs, and include the jobs in the dead letter tube.
    For further conditions, use `raftd jobs --error-kind`.
    """
    if lists + replay + delete > 1 or ((replay or delete) and form is not None):
        raise click.UsageError("--replay and --delete cannot be combined with other options")
    if lists or replay or delete:
        if not kind:
            raise click.UsageError("--list, --replay and --delete require KIND")
        process_jobs(
            cluster.client, tube, "failed", {"error_kind": kind}, form, replay=replay, delete=delete
        )
        return
    found = [stats for stats in cluster.client.errors(tube) if kind in (None, stats.id)]
    if kind is not None and not found:
        raise CommandRefused(f"tube {tube!r} has no recent error of the kind {kind!r}")
    if form is not None:
        print_rows(map(asdict, found), form)
    elif kind is not None:
        _print_details(found[0])
    elif found:
        headings: tuple[str, ...] = ("kind", "count", "recent", "first", "last", "job", "error")
        rows = list(map(_error_row, found))
        if "*" in tube:
            headings = ("tube", *headings)
            rows = [[stats.tube, *row] for stats, row in zip(found, rows, strict=True)]
        print_table(headings, rows, right=("count", "recent", "job"))
    else:
        click.echo(f"no job in tube {tube!r} has failed recently", err=True)


def _error_row(stats: ErrorStats) -> list[str]:
    lines = [stats.title, stats.place, ", ".join(stats.tasks)]
    return [
        *(stats.id, f"{stats.count:,}", f"{stats.recent:,}"),
        *(f"{stats.first_at:{_TIME_FORMAT}}", f"{stats.last_at:{_TIME_FORMAT}}", str(stats.job)),
        "\n".join(printable(line) for line in lines if line),
    ]


def _print_details(stats: ErrorStats) -> None:
    tasks = ", ".join(f"{name} ({count:,})" for name, count in stats.tasks.items())
    fields = {
        "kind": stats.title,
        "tube": stats.tube,
        "place": stats.place,
        "tasks": tasks,
        "count": f"{stats.count:,}, of which {stats.recent:,} in the last five minutes",
        "first": f"{stats.first_at:{_TIME_FORMAT}}",
        "last": f"{stats.last_at:{_TIME_FORMAT}}",
        "last_job": stats.job,
        "last_error": stats.error,
    }
    print_fields({name: value for name, value in fields.items() if value})
    if stats.traceback:
        click.echo(f"\n{printable_text(stats.traceback)}")
