"""`raftd job`: show the history of a job from a node's log."""

from __future__ import annotations

import click

from raftd.cli.support.directory_options import data_directory, open_file_system
from raftd.cli.support.output import JsonFormat, json_rows, print_rows
from raftd.errors import CommandRefused


@click.command(short_help="Show the history of a job.")
@click.argument("id", type=click.IntRange(1))
@data_directory
@json_rows("lines")
def job(id: int, directory: str, form: JsonFormat | None) -> None:
    """Show the history of job ID from a node's log.

    Each event, such as put, reserved, released or deleted, is shown with its log index and time
    (UTC). Events before the first entry in the log are not available. The node need not be stopped.

    Exit with status 1 if the log has no events for the job.
    """
    from raftd.cli.offline.job_history import as_fields, history

    events, coverage = history(open_file_system(), directory, id)
    if not events:
        raise CommandRefused(f"the log has no events for job {id}: {coverage}")
    if form is not None:
        print_rows(map(as_fields, events), form)
        return
    for event in events:
        click.echo(f"{event.entry:>9}  {event.time}  {event.description}")
    click.echo(f"({coverage})")
