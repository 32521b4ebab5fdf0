"""`raftd import`: move jobs from beanstalkd, or read them from a file."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import BinaryIO, cast

import click

from raftd.cli.support.argument_types import INPUT, describe_input, parse_endpoint
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.moved_jobs import report_moved_jobs

_SCHEME = "beanstalkd://"
_BEANSTALKD_PORT = 11300
#: It allows for the session of a killed import to end, even if its machine has failed.
_TIMEOUT_S = 30.0


@click.command("import", short_help="Move jobs from beanstalkd, or read them from a file.")
@click.argument("source")
@click.option(
    "--follow", is_flag=True, help="Keep moving the new jobs of beanstalkd until interrupted."
)
@click.option("--dry-run", is_flag=True, help="Check and count the jobs, but change nothing.")
@cluster_options(_TIMEOUT_S)
def import_(source: str, follow: bool, dry_run: bool, cluster: ClusterClient) -> None:
    """Import the jobs of SOURCE: beanstalkd://HOST:PORT, a file of JSON lines, or - for standard
    input.

    Each job is deleted from beanstalkd after the cluster has stored it. If an import is killed or
    fails, run it again: no job is lost or doubled. --timeout also limits the waits for beanstalkd
    and for room in the cluster. See `raftd docs moving`.
    """
    from raftd.cli.moving.beanstalkd import Beanstalkd
    from raftd.cli.moving.beanstalkd_import import BeanstalkdImport
    from raftd.cli.moving.file_import import FileImport

    address = None
    if source.startswith(_SCHEME):
        host = source.removeprefix(_SCHEME).removesuffix("/")
        address = parse_endpoint(host, _BEANSTALKD_PORT, "beanstalkd")
    elif "://" in source or follow:
        raise click.UsageError(
            f"SOURCE must be {_SCHEME}HOST:PORT{' with --follow' if follow else ' or a file'}"
        )
    else:
        INPUT.convert(source, None, click.get_current_context())
    client, timeout_s = cluster.client, cluster.timeout_s
    with cluster.connect() as connection:
        max_job_bytes = connection.max_job_size
    with report_moved_jobs("import", dry_run, is_partial_kept=True) as tally:
        if address is None:
            with _open_seekable(source) as file:
                name = describe_input(source)
                FileImport(client, file, name, tally, timeout_s).run(max_job_bytes, dry_run)
            return
        with closing(Beanstalkd(address, timeout_s)) as server:
            move = BeanstalkdImport(client, server, tally, max_job_bytes, timeout_s)
            if dry_run:
                move.preview()
            else:
                move.run(follow)


@contextmanager
def _open_seekable(path: str) -> Iterator[BinaryIO]:
    """Open an input so that it can be read twice. A pipe is copied to a temporary file."""
    with click.open_file(path, "rb") as file:
        if file.seekable() and not file.tell():
            yield cast(BinaryIO, file)
            return
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(file, copy)
            yield cast(BinaryIO, copy)
