"""`raftd put`: put jobs from arguments, files and standard input."""

import os
import stat
import sys
from collections.abc import Iterable, Iterator
from typing import IO, Any, BinaryIO, Literal, cast

import click

from raftd.cli.jobs.wait import check_can_wait, wait_for_result, wait_timeout_option
from raftd.cli.support.argument_types import INPUT, describe_input, read_input
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import key_option, new_job_options
from raftd.cli.support.output import progress_bar
from raftd.cli.support.times import parse_time
from raftd.client.errors import OutcomeUnknown, TooLarge
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.limits import MAX_PUT_BYTES
from raftd.common.terminal.diagnostics import warn
from raftd.common.terminal.number_options import SECONDS, Number
from raftd.common.textfile import find_encoding_problem, read_raw_lines
lazy from raftd.client.blocking import Client

#: Maximum number of lines and bytes per put. Several such puts fit in one batch.
_LINES_PER_PUT = 500
_LINE_BYTES_PER_PUT = 256 << 10


@click.command(short_help="Put jobs into a tube.")
@click.argument("tube")
@click.argument("bodies", nargs=-1, metavar="[BODY]...")
@click.option(
    "--file",
    "-f",
    "files",
    type=INPUT,
    multiple=True,
    help="File that contains one job body; - is standard input. Can be repeated.",
)
@click.option("--lines", "-l", type=INPUT, help="Text file with one job body per line.")
@click.option(
    "--skip-blank", is_flag=True, help="Skip lines of --lines that are empty or only whitespace."
)
@new_job_options
@click.option(
    "--run-at",
    metavar="TIME",
    help="Time at which the job becomes ready, instead of --delay. A time without an offset is "
    "in --zone.",
)
@click.option("--zone", help="Time zone of --run-at, such as Europe/Berlin.  [default: local time]")
@click.option(
    "--copy-to",
    metavar="TUBE",
    multiple=True,
    help="Additional tube that atomically receives a copy of each job. Can be repeated.",
)
@click.option(
    "--only-existing",
    is_flag=True,
    help="Skip tubes that do not exist, and fail if none exists.",
)
@key_option
@click.option(
    "--unique",
    metavar="KEY",
    help="Unique key: if the tube already has a job with this key, print its id instead of "
    "creating a job.",
)
@click.option(
    "--until",
    type=click.Choice(["deleted", "reserved", "forgotten"]),
    default="deleted",
    help="Release the unique key when the job is deleted, when it is reserved, or when it is "
    "forgotten: the tube's retain_s after its end.",
)
@click.option(
    "--unique-for",
    type=SECONDS,
    help="Maximum time in seconds that the unique key blocks other jobs.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Replace the job that has the unique key, and keep its id. If that job is reserved, put a "
    "job that waits for its end.",
)
@click.option(
    "--max-delay",
    type=Number(0.001, 10**9),
    metavar="SECONDS",
    help="Time in seconds since the first put, beyond which --replace does not postpone the job.",
)
@click.option(
    "--wait",
    is_flag=True,
    help="Wait for the job to end, and print its result. The id is printed to standard error, and "
    "the exit status is that of `raftd wait`.",
)
@wait_timeout_option
@cluster_options()
def put(
    tube: str,
    bodies: tuple[str, ...],
    files: tuple[str, ...],
    lines: str | None,
    skip_blank: bool,
    run_at: str | None,
    zone: str | None,
    copy_to: tuple[str, ...],
    only_existing: bool,
    key: str | None,
    unique: str | None,
    until: Literal["deleted", "reserved", "forgotten"],
    unique_for: float | None,
    replace: bool,
    max_delay: float | None,
    parent: int,
    wait: bool,
    wait_timeout: float | None,
    cluster: ClusterClient,
    **options: Any,
) -> None:
    """Put jobs into TUBE and print their ids.

    Each BODY, each --file and each line of --lines is the body of one job. If none is given, the
    body is read from standard input.

    The jobs are put atomically, except with --lines, which sends them in order in several requests:
    if a request fails, the jobs from earlier requests remain.
    """
    has_bodies = bool(bodies or files)
    if lines is not None and (has_bodies or key is not None):
        raise click.UsageError("--lines cannot be combined with BODY, --file or --key")
    if copy_to and (lines is not None or unique is not None):
        raise click.UsageError("--copy-to cannot be combined with --lines or --unique")
    if only_existing and unique is not None:
        raise click.UsageError("--only-existing cannot be combined with --unique")
    if parent and unique is not None:
        raise click.UsageError("--parent cannot be combined with --unique")
    if skip_blank and lines is None:
        raise click.UsageError("--skip-blank requires --lines")
    if unique is None and (unique_for is not None or until != "deleted"):
        raise click.UsageError("--until and --unique-for require --unique")
    if replace and unique is None:
        raise click.UsageError("--replace requires --unique")
    if max_delay is not None and not replace:
        raise click.UsageError("--max-delay requires --replace")
    if zone is not None and run_at is None:
        raise click.UsageError("--zone requires --run-at")
    ready_at = parse_time(run_at, zone) if run_at is not None else None
    is_single = lines is None and len(bodies) + len(files) <= 1
    if (run_at is not None or unique is not None) and not is_single:
        raise click.UsageError("--run-at and --unique cannot be used with multiple jobs")
    if wait and (copy_to or not is_single):
        hint = "; for a timeout, use --wait-timeout" if wait_timeout is None else ""
        raise click.UsageError(f"--wait requires a single job{hint}")
    if wait_timeout is not None and not wait:
        raise click.UsageError("--wait-timeout requires --wait")
    if lines is None and not has_bodies and sys.stdin.isatty():
        raise click.UsageError(
            "no job to put: specify BODY, --file or --lines, or pipe the body to standard input"
        )
    if only_existing:
        options["only_existing"] = True
    if parent:
        options["parent"] = parent
    if lines is not None:
        _put_lines(cluster.client, tube, lines, skip_blank, options)
        return
    jobs = _read_jobs(bodies, files) if has_bodies else [read_input("-")]
    options |= {"key": key, "run_at": ready_at}
    if wait:
        check_can_wait(cluster, tube)  # before the job exists
    if unique is not None:
        options |= {"unique_for": unique_for, "replace": replace, "max_delay": max_delay}
        job = cluster.client.put_unique(tube, jobs[0], unique, until=until, **options)
        ids = [job.id]
    else:
        ids = cluster.client.put_many(tube, jobs, copy_to=copy_to, **options)
    for id in ids:
        click.echo(f"waiting for job {id}" if wait else id, err=wait)
    if wait:
        wait_for_result(cluster, ids[0], wait_timeout)


def _read_jobs(bodies: tuple[str, ...], files: tuple[str, ...]) -> list[bytes]:
    """Return the bodies of one put. Raises RaftdError as soon as they are too large."""
    jobs = [*map(os.fsencode, bodies)]
    for path in files:
        jobs.append(read_input(path))
        if len(jobs) > 1 and sum(map(len, jobs)) > MAX_PUT_BYTES:
            raise CommandRefused(
                f"the total size of several jobs must be at most {MAX_PUT_BYTES:,} bytes: "
                "put them separately"
            )
    return jobs


def _put_lines(
    client: Client, tube: str, path: str, skip_blank: bool, options: dict[str, Any]
) -> None:
    name = describe_input(path)
    last_put = last_sent = 0  # line numbers
    ends_with_blank = False
    with click.open_file(path, "rb") as file, progress_bar("put", in_bytes=True) as progress:
        done_bytes, total_bytes = 0, _file_size(file)
        lines = _read_bodies(cast(BinaryIO, file), name)
        try:
            for batch in _group_lines(
                (number, line) for number, line in lines if not skip_blank or line.strip()
            ):
                last_sent, bodies = max(batch), list(batch.values())
                for id in client.put_many(tube, bodies, **options):
                    click.echo(id)
                last_put, ends_with_blank = last_sent, not bodies[-1].strip()
                done_bytes += sum(map(len, bodies)) + len(bodies)
                progress(done_bytes, total_bytes)
        except RaftdError as error:
            problem = str(error)
            if isinstance(error, TooLarge):
                longest = max(batch, key=lambda number: len(batch[number]))
                problem = f"{name}: line {longest} has {len(batch[longest]):,} bytes: {error}"
            outcome = [f"lines 1 to {last_put} were put"] if last_put else []
            if isinstance(error, OutcomeUnknown):
                outcome.append(f"lines {last_put + 1} to {last_sent} may have been put")
            outcome.append("the remaining lines were not put" if outcome else "no line was put")
            raise RaftdError("; ".join([problem, *outcome])) from None
    # Scripts rely on one id for each line, so blank lines are not skipped by default.
    if ends_with_blank:
        warn(
            f"{name} ends with a blank line, and blank lines were put as jobs: "
            "use --skip-blank to skip them"
        )


def _read_bodies(file: BinaryIO, name: str) -> Iterator[tuple[int, bytes]]:
    """Yield numbered lines, and warn about the first line that is not UTF-8 text."""
    problem = ""
    for number, line in enumerate(read_raw_lines(file, name), 1):
        if not problem and (problem := find_encoding_problem(line)):
            warn(f"{name}: line {number} {problem}; such lines are put as raw bytes")
        yield number, line


def _group_lines(lines: Iterable[tuple[int, bytes]]) -> Iterator[dict[int, bytes]]:
    """Group numbered lines into batches, one per put."""
    batch: dict[int, bytes] = {}
    size_bytes = 0
    for number, line in lines:
        is_full = len(batch) == _LINES_PER_PUT or size_bytes + len(line) > _LINE_BYTES_PER_PUT
        if batch and is_full:
            yield batch
            batch, size_bytes = {}, 0
        batch[number] = line
        size_bytes += len(line)
    if batch:
        yield batch


def _file_size(file: IO[bytes]) -> int | None:
    """Return the size of a regular file in bytes, or None for a pipe or a device."""
    status = os.fstat(file.fileno())
    return status.st_size if stat.S_ISREG(status.st_mode) else None
