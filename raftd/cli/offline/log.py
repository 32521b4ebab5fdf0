"""`raftd log`: list, verify and print the files of a data directory."""

import click

from raftd.cli.support.directory_options import data_directory, open_file_system
from raftd.cli.support.output import JsonFormat, json_rows, stream_rows
from raftd.common.terminal.diagnostics import print_error


@click.group(short_help="Inspect a node's data directory.")
def log() -> None:
    """Inspect the log and the snapshots of a node without changing them.

    If the node is running, the file that it is writing may appear incomplete.
    """


@log.command("list", short_help="List the segments and snapshots.")
@data_directory
def log_list(directory: str) -> None:
    """List the log segments and snapshots with their entries and terms, and the body files.

    Exit with status 1 if a file is damaged or missing.
    """
    from raftd.cli.offline.log_list import show

    raise SystemExit(0 if show(open_file_system(), directory) else 1)


@log.command("verify", short_help="Verify all checksums.")
@data_directory
def log_verify(directory: str) -> None:
    """Verify the checksums of all files in the data directory.

    Exit with status 1 if a file is damaged or missing.
    """
    from raftd.server.backups.verify import verify_directory

    results, problems = verify_directory(open_file_system(), directory)
    for line in results:
        click.echo(line)
    for line in problems:
        print_error(line)
    raise SystemExit(1 if problems else 0)


@log.command("dump", short_help="Print the log entries.")
@data_directory
@click.option(
    "--from", "first", type=click.IntRange(1), default=1, help="Index of the first entry."
)
@click.option("--to", "last", type=click.IntRange(1), help="Index of the last entry.")
@click.option(
    "--kind",
    help="Kind of entry to print: batch, config, noop, time, settings, features, disk-space, "
    "directory, open-gateway, close-gateway, reachability, tick, low-memory, memory-limit, "
    "disk-limit, evict or unreadable.",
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
    entries = log_reader.dump(open_file_system(), directory, selection)
    if form is not None:
        stream_rows(map(log_reader.as_fields, entries), form)
        return
    for entry in entries:
        click.echo(log_reader.as_text(entry))
