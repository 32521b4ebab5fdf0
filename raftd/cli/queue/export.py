"""`raftd export`: write tubes and their jobs as JSON lines."""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO

import click

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.moved_jobs import report_moved_jobs
from raftd.common.errors import CommandRefused
from raftd.common.new_files import check_does_not_exist
from raftd.common.system import files


@click.command(short_help="Write tubes and their jobs as JSON lines.")
@click.argument("tubes", nargs=-1, metavar="[TUBE]...")
@click.option(
    "--out",
    "-o",
    type=click.Path(dir_okay=False, allow_dash=True),
    default="-",
    help="New file to write; - is standard output.",
)
@click.option("--dry-run", is_flag=True, help="Count the jobs, and report what they would lose.")
@cluster_options()
def export(tubes: tuple[str, ...], out: str, dry_run: bool, cluster: ClusterClient) -> None:
    """Write the policies and jobs of each TUBE as JSON lines, for `raftd import`.

    TUBE can contain * as a wildcard. The default is all tubes that you can read. The jobs stay in
    the cluster. See `raftd docs moving`.
    """
    from raftd.cli.moving.file_export import export_lines
    from raftd.cli.moving.file_format import encode_line

    if out != "-":
        check_does_not_exist(out)
    with (
        report_moved_jobs("export", dry_run, is_partial_kept=False) as tally,
        _open_output("-" if dry_run else out) as file,
    ):
        for line in export_lines(cluster.client, tubes, tally):
            if not dry_run:
                file.write(encode_line(line))
        file.flush()


@contextmanager
def _open_output(path: str) -> Iterator[IO[bytes]]:
    """Open a file that only its owner can read, and that receives its name when it is complete."""
    if path == "-":
        yield sys.stdout.buffer
        return
    directory, name = os.path.split(os.path.abspath(path))
    try:
        descriptor, partial = tempfile.mkstemp(".partial", f"{name}.", directory)
    except OSError as error:
        raise CommandRefused(f"cannot write {path}: {error.strerror}") from None
    try:
        with open(descriptor, "wb") as file:
            yield file
            files.sync(descriptor)
        os.rename(partial, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(partial)
