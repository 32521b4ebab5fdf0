"""`raftd backup`: write a backup of a running cluster or of a stopped node."""

import os

import click

from raftd.cli.backups.passphrase import passphrase_option, read_passphrase
from raftd.cli.support.argument_types import is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import progress_bar
from raftd.common.errors import CommandRefused
from raftd.common.terminal.diagnostics import warn
lazy from raftd.server.backups.rotation import Backup

#: The exit status after a backup of a running cluster that lacks jobs.
_INCOMPLETE_STATUS = 3


@click.command(short_help="Write a backup of the queue.")
@click.argument("path", type=click.Path())
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="Number of backups to keep in the directory PATH.",
)
@cluster_options(600.0)
@click.option(
    "--directory",
    "offline",
    type=click.Path(),
    help="Data directory of a stopped node to back up, instead of a running cluster.",
)
@click.option(
    "--drop-damaged-jobs",
    is_flag=True,
    help="With --directory, leave out jobs with damaged bodies, and the log from any damage on.",
)
@passphrase_option
def backup(
    path: str,
    keep: int | None,
    cluster: ClusterClient,
    offline: str | None,
    drop_damaged_jobs: bool,
    passphrase_file: str | None,
) -> None:
    """Write a consistent backup of the whole queue to the new file PATH.

    The backup contains everything that the running cluster acknowledged before the command started.

    With --keep, PATH is a directory, and the file name consists of a UTC timestamp and a prefix of
    the cluster id. After the file is verified, all but the newest N such backups of this cluster
    are removed. If disk space is short, the oldest are removed first, but never the newest.
    The newest complete backup is always kept.

    Damaged bodies are replaced with the copies of other nodes. Jobs without an intact copy are
    listed and left out: the backup is then valid but incomplete, and the exit status is 3.

    The command fails rather than use the free space that a node on the same file system needs.

    With --directory, back up a stopped node's data directory instead. Use this if the cluster has
    lost its majority.
    """
    from raftd.server.backups import create
    from raftd.server.backups.rotation import add_backup

    if offline is not None and (is_specified("url") or is_specified("config")):
        raise click.UsageError("--directory cannot be combined with --url or --config")
    if drop_damaged_jobs and offline is None:
        raise click.UsageError("--drop-damaged-jobs requires --directory")
    if keep is None and os.path.isdir(path):
        raise CommandRefused(f"{path} is a directory: specify a file name, or use --keep")

    def write(file: str) -> Backup:
        passphrase = read_passphrase(passphrase_file)
        if offline is not None:
            return create.back_up_directory(
                offline.rstrip("/"), file, warn, passphrase, drop_damaged_jobs
            )
        with progress_bar("copying", in_bytes=True) as progress:
            return create.back_up(cluster, file, keep is not None, progress, warn, passphrase)

    path, (meta, is_complete) = (
        (path, write(path)) if keep is None else add_backup(path, keep, write)
    )
    click.echo(
        f"{path} contains the state of cluster {meta.cluster!r} at entry {meta.index}"
        f"{'' if is_complete else ', except for the jobs that are left out'}. "
        "To create a new cluster from it, run `raftd restore`"
    )
    if not is_complete and not drop_damaged_jobs:
        raise SystemExit(_INCOMPLETE_STATUS)
