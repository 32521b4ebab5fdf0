"""`raftd log` and `raftd job`: read-only commands for a data directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from raftd.cli.support.directory_options import data_directory
from raftd.cli.support.output import JsonFormat, json_rows, print_rows
from raftd.errors import CommandRefused

if TYPE_CHECKING:
    from raftd.storage.filesystem import FileSystem


def _open_file_system() -> FileSystem:
    from raftd.storage.filesystem import RealFileSystem  # cannot be imported on Windows

    return RealFileSystem()


@click.group(short_help="Inspect a node's data directory.")
def log() -> None:
    """Inspect the log and the snapshots of a node without changing them.

    If the node is running, the file that it is writing may appear incomplete.
    """


@log.command("list", short_help="List the segments and snapshots.")
@data_directory
def log_list(directory: str) -> None:
    """List the log segments and snapshots with their entries and terms.

    Exit with status 1 if a file is damaged or missing.
    """
    from raftd.cli.offline.log_verify import show

    raise SystemExit(0 if show(_open_file_system(), directory) else 1)


@log.command("verify", short_help="Verify all checksums.")
@data_directory
def log_verify(directory: str) -> None:
    """Verify the checksums of all files in the data directory.

    Exit with status 1 if a file is damaged or missing.
    """
    from raftd.cli.offline.log_verify import verify

    raise SystemExit(0 if verify(_open_file_system(), directory) else 1)


@log.command("dump", short_help="Print the log entries.")
@data_directory
@click.option(
    "--from", "first", type=click.IntRange(1), default=1, help="Index of the first entry."
)
@click.option("--to", "last", type=click.IntRange(1), help="Index of the last entry.")
@click.option(
    "--kind",
    help="Kind of entry to print: batch, config, noop, time, settings, features, disk-space, "
    "directory, open-gateway, close-gateway, tick or unreadable.",
)
@click.option(
    "--job", type=click.IntRange(1), help="Print only commands that refer to this job id."
)
@click.option("--tube", help="Print only commands that refer to this tube.")
@json_rows("lines")
def log_dump(
    directory: str,
    first: int,
    last: int | None,
    kind: str | None,
    job: int | None,
    tube: str | None,
    form: JsonFormat | None,
) -> None:
    """Print the entries of the log, including entries that were replaced later.

    The newest entries may not be committed: a node's log does not record which entries are
    committed.
    """
    from raftd.cli.offline import log_dump as log_reader

    if kind is not None and kind not in log_reader.KINDS:
        raise click.BadParameter(
            f"invalid kind {kind!r}: must be one of {', '.join(log_reader.KINDS)}",
            param_hint="--kind",
        )
    selection = log_reader.Filter(first, last, kind, job, tube)
    entries = log_reader.dump(_open_file_system(), directory, selection)
    if form is not None:
        print_rows(map(log_reader.as_fields, entries), form)
        return
    for entry in entries:
        click.echo(log_reader.as_text(entry, selection))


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

    events, coverage = history(_open_file_system(), directory, id)
    if not events:
        raise CommandRefused(f"the log has no events for job {id}: {coverage}")
    if form is not None:
        print_rows(map(as_fields, events), form)
        return
    for event in events:
        click.echo(f"{event.entry:>9}  {event.time}  {event.description}")
    click.echo(f"({coverage})")
