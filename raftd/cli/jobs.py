"""Commands that put, reserve, change and show jobs."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from typing import IO, TYPE_CHECKING, Any, BinaryIO, Literal, cast

import click
from msgspec.structs import asdict

from raftd.cli.cluster import Cluster, cluster_options
from raftd.cli.common import ID, PRIORITY, SECONDS, is_specified
from raftd.cli.errors import print_error, warn
from raftd.cli.output import (
    JsonFormat,
    json_object,
    json_rows,
    print_json,
    print_rows,
    with_aliases,
)
from raftd.cli.times import parse_time
from raftd.client.connection import printable
from raftd.client.errors import OutcomeUnknown
from raftd.errors import CommandRefused, RaftdError
from raftd.textfile import find_encoding_problem, read_raw_lines

if TYPE_CHECKING:
    from raftd.client import Stats
    from raftd.client.blocking import Client

_INPUT = click.Path(exists=True, dir_okay=False, allow_dash=True)
_TOKEN = click.option(
    "--token", type=ID, required=True, help="Token printed by `raftd reserve` for the job."
)
_PRIORITY = click.option("--priority", type=PRIORITY, help="New priority; 0 is the most urgent.")
_ERROR = click.option("--error", default="", help="Error message to store with the job.")
_RESERVATION_FIELDS = ("id", "token", "tube", "priority", "ttr", "attempts", "body")
#: Additional names of JSON fields, as in `/v1`.
_ALIASES = {
    "age": "age_s",
    "delay": "delay_s",
    "ttr": "ttr_s",
    "left": "left_s",
    "pause_left": "pause_left_s",
    "dead_for": "dead_for_s",
    "buried_for": "buried_for_s",
    "death": "dead_reason",
    "origin": "source_tube",
    "death_attempts": "attempts_at_death",
}
#: Maximum number of lines in one put, and their maximum size in bytes. Several such puts fit in one
#: batch.
_LINES_PER_PUT = 500
_LINE_BYTES_PER_PUT = 256 << 10
#: Jobs per kick request. Nodes allow up to 4,096.
_JOBS_PER_KICK = 1_000


def _print_job(fields: dict[str, Any]) -> None:
    """Print a job as JSON. Its body is text, or base64 with `encoding` if it is not UTF-8."""
    try:
        fields["body"] = fields["body"].decode()
    except UnicodeDecodeError:  # msgspec encodes bytes as base64
        fields["encoding"] = "base64"
    print_json(with_aliases(fields, _ALIASES))


def _tube_fields(stats: Stats) -> dict[str, Any]:
    """Return the statistics of a tube as JSON fields."""
    return with_aliases(asdict(stats), {"tube": "name", **_ALIASES})


def _print_body(body: bytes) -> None:
    """Print the body unchanged, or with control characters replaced if the output is a terminal."""
    sys.stdout.flush()
    if sys.stdout.isatty():
        lines = body.decode(errors="backslashreplace").removesuffix("\n").split("\n")
        click.echo("\n".join(map(printable, lines)))
    else:
        sys.stdout.buffer.write(body)
        sys.stdout.flush()


# -- put ----------------------------------------------------------------------------------------


@click.command(short_help="Put jobs into a tube.")
@click.argument("tube")
@click.argument("bodies", nargs=-1, metavar="[BODY]...")
@click.option(
    "--file",
    "-f",
    "files",
    type=_INPUT,
    multiple=True,
    help="Read a body from this file; - is standard input. Can be repeated.",
)
@click.option("--lines", "-l", type=_INPUT, help="Put one job for each line of this text file.")
@click.option(
    "--skip-blank", is_flag=True, help="Skip lines of --lines that are empty or only whitespace."
)
@click.option(
    "--delay", type=SECONDS, default=0.0, help="Time in seconds before the job becomes ready."
)
@click.option(
    "--run-at",
    type=parse_time,
    metavar="TIME",
    help="Time at which the job becomes ready, instead of --delay. A time without an offset is "
    "local time.",
)
@click.option(
    "--ttr",
    type=SECONDS,
    help="Time to run: seconds until a reservation expires.  [default: set by the tube, or 60]",
)
@click.option(
    "--ttl", type=SECONDS, help="Time to live: seconds after which a waiting job expires."
)
@click.option(
    "--copy-to",
    metavar="TUBE",
    multiple=True,
    help="Further tube that atomically receives a copy of each job. Can be repeated.",
)
@click.option(
    "--priority",
    type=PRIORITY,
    help="Priority; 0 is the most urgent.  [default: set by the tube, or 65536]",
)
@click.option(
    "--key",
    help="Idempotency key: if the same put is repeated with this key within an hour, put nothing "
    "and print the original ids.",
)
@click.option(
    "--unique",
    metavar="KEY",
    help="Unique key: if the tube has a job with this key, put nothing and print the id of that "
    "job.",
)
@click.option(
    "--until",
    type=click.Choice(["deleted", "reserved"]),
    default="deleted",
    help="Release the unique key when the job is deleted or reserved.",
)
@click.option(
    "--unique-for",
    type=SECONDS,
    help="Maximum time in seconds that the unique key blocks other jobs.",
)
@cluster_options()
def put(
    tube: str,
    bodies: tuple[str, ...],
    files: tuple[str, ...],
    lines: str | None,
    skip_blank: bool,
    run_at: datetime | None,
    copy_to: tuple[str, ...],
    key: str | None,
    unique: str | None,
    until: Literal["deleted", "reserved"],
    unique_for: float | None,
    cluster: Cluster,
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
    if skip_blank and lines is None:
        raise click.UsageError("--skip-blank requires --lines")
    if unique is None and (unique_for is not None or until != "deleted"):
        raise click.UsageError("--until and --unique-for require --unique")
    is_single = lines is None and len(bodies) + len(files) <= 1
    if (run_at is not None or unique is not None) and not is_single:
        raise click.UsageError("--run-at and --unique can put only one job")
    if lines is None and not has_bodies and sys.stdin.isatty():
        raise click.UsageError(
            "no job to put: specify BODY, --file or --lines, or pipe the body to standard input"
        )
    if lines is not None:
        _put_lines(cluster.client, tube, lines, skip_blank, options)
        return
    jobs = [*map(os.fsencode, bodies), *map(_read_body, files)] or [_read_body("-")]
    options |= {"key": key, "run_at": run_at}
    if unique is not None:
        job = cluster.client.put_unique(
            tube, jobs[0], unique, until=until, unique_for=unique_for, **options
        )
        click.echo(job.id)
    else:
        for id in cluster.client.put_many(tube, jobs, copy_to=copy_to, **options):
            click.echo(id)


def _read_body(path: str) -> bytes:
    with click.open_file(path, "rb") as file:
        return bytes(file.read())


def _put_lines(
    client: Client, tube: str, path: str, skip_blank: bool, options: dict[str, Any]
) -> None:

    name = "standard input" if path == "-" else path
    last_put = last_sent = 0  # line numbers
    ends_with_blank = False
    with click.open_file(path, "rb") as file, ProgressBar(_file_size(file), "put") as advance:
        lines = _read_bodies(cast(BinaryIO, file), name)
        try:
            for batch in _group_lines(
                (number, line) for number, line in lines if not skip_blank or line.strip()
            ):
                last_sent, bodies = max(batch), list(batch.values())
                for id in client.put_many(tube, bodies, **options):
                    click.echo(id)
                last_put, ends_with_blank = last_sent, not bodies[-1].strip()
                advance(sum(map(len, bodies)) + len(bodies))
        except RaftdError as error:
            outcome = [f"lines 1 to {last_put} were put"] if last_put else []
            if isinstance(error, OutcomeUnknown):
                outcome.append(f"lines {last_put + 1} to {last_sent} may have been put")
            outcome.append("the remaining lines were not put" if outcome else "no line was put")
            raise RaftdError("; ".join([str(error), *outcome])) from None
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


class ProgressBar:
    """Context manager that shows a progress bar on standard error if it is a terminal.

    It provides a function that advances the bar by a number of units.
    """

    def __init__(self, total: int | None, label: str) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

        console = Console(stderr=True)
        columns = (
            TextColumn(label),
            BarColumn(),
            TextColumn("{task.percentage:.0f} %" if total else "{task.completed:,.0f}"),
            TimeRemainingColumn(),
        )
        self._progress = Progress(
            *columns, console=console, transient=True, disable=not console.is_terminal
        )
        self._task = self._progress.add_task(label, total=total)

    def __enter__(self) -> Callable[[int], None]:
        self._progress.start()
        return lambda count: self._progress.advance(self._task, count)

    def __exit__(self, *exception: object) -> None:
        self._progress.stop()


# -- reserve, delete, release, bury, kick -------------------------------------------------------


@click.command(short_help="Reserve a job.")
@click.argument("tubes", nargs=-1, metavar="[TUBE]...")
@click.option(
    "--wait",
    type=SECONDS,
    help="Maximum time in seconds to wait for a job.  [default: --timeout if it is given and the "
    "output is a terminal, otherwise no limit]",
)
@json_object
@cluster_options()
def reserve(tubes: tuple[str, ...], wait: float | None, as_json: bool, cluster: Cluster) -> None:
    """Reserve a job from any TUBE (by default from the tube `default`) and print its body.

    The id and the token are printed to standard error. Use the token to delete, release or bury the
    job before its time to run expires.

    Exit with status 1 if no job is available.
    """
    client = cluster.client
    has_only_timeout = wait is None and is_specified("timeout")
    job = client.reserve(*tubes, timeout=cluster.timeout_s if has_only_timeout else wait)
    if job is None and has_only_timeout and not sys.stdout.isatty():
        # Scripts rely on --timeout to limit only the wait for a node.
        print_error("still waiting; use --wait to limit the time")
        job = client.reserve(*tubes)
    if job is None:
        raise CommandRefused(f"no job is available in {', '.join(tubes or ('default',))}")
    client.detach()  # keep the reservation; if this fails, the job is not shown
    if as_json:
        _print_job({name: getattr(job, name) for name in _RESERVATION_FIELDS})
    else:
        attempts = f", {job.attempts} attempts failed" if job.attempts else ""
        summary = f"job {job.id} of {job.tube}, token {job.token}, {job.ttr:g} s to run"
        click.echo(summary + attempts, err=True)
        _print_body(job.body)


@click.command(short_help="Delete jobs.")
@click.argument("ids", type=ID, nargs=-1, required=True, metavar="ID...")
@click.option("--token", type=ID, help="Token printed by `raftd reserve` for the job.")
@cluster_options()
def delete(ids: tuple[int, ...], token: int | None, cluster: Cluster) -> None:
    """Delete jobs that are not reserved, or one job that was reserved with `raftd reserve`."""
    if token is not None and len(ids) > 1:
        raise click.UsageError(f"--token requires a single ID, not {len(ids)}")
    for id in ids:
        cluster.client.delete(id, token or 0)


@click.command(short_help="Release a reserved job.")
@click.argument("id", type=ID)
@_TOKEN
@click.option(
    "--delay", type=SECONDS, default=0.0, help="Time in seconds before the job becomes ready."
)
@_PRIORITY
@cluster_options()
def release(id: int, token: int, delay: float, priority: int | None, cluster: Cluster) -> None:
    """Release a job that was reserved with `raftd reserve`, so that it can be reserved again."""
    cluster.client.release(id, token, delay, priority)


@click.command(short_help="Bury a reserved job.")
@click.argument("id", type=ID)
@_TOKEN
@_ERROR
@_PRIORITY
@cluster_options()
def bury(id: int, token: int, error: str, priority: int | None, cluster: Cluster) -> None:
    """Bury a job reserved with `raftd reserve`. It stays buried until kicked or deleted."""
    cluster.client.bury(id, token, error, priority)


@click.command(short_help="Move a reserved job to the dead letter tube.")
@click.argument("id", type=ID)
@_TOKEN
@_ERROR
@cluster_options()
def dead_letter(id: int, token: int, error: str, cluster: Cluster) -> None:
    """Declare a job reserved with `raftd reserve` dead, regardless of its remaining attempts.

    The job moves to the dead letter tube, or is buried if the tube's policy does not specify one.
    """
    cluster.client.dead_letter(id, token, error)


@click.command(short_help="Make buried or delayed jobs ready.")
@click.argument("tube", required=False)
@click.option("--count", "-n", type=click.IntRange(1), default=1, help="Maximum number of jobs.")
@click.option(
    "--all",
    "kick_all",
    is_flag=True,
    help="Kick all buried jobs, or all delayed jobs if no job is buried.",
)
@click.option(
    "--job", "ids", type=ID, multiple=True, help="Kick the job with this id. Can be repeated."
)
@cluster_options()
def kick(
    tube: str | None, count: int, kick_all: bool, ids: tuple[int, ...], cluster: Cluster
) -> None:
    """Kick the buried jobs in TUBE, or its delayed jobs if none are buried, and print the count.

    Jobs that are buried while the command runs stay buried.
    """
    if (tube is None) == (not ids):
        raise click.UsageError("specify either TUBE or --job")
    for id in ids:
        cluster.client.kick_job(id)
    if tube is None:
        return
    stats = cluster.client.stats(tube)
    if stats is None and tube.isdecimal():
        raise CommandRefused(
            f"tube {tube!r} does not exist; to kick a job by id, use: raftd kick --job {tube}"
        )
    buried = stats.buried if stats is not None else 0
    if kick_all:
        count = (stats.buried or stats.delayed) if stats is not None else 0
    kicked = 0
    with ProgressBar(count, "kick") as advance:
        while kicked < count and (
            moved := cluster.client.kick(tube, min(count - kicked, _JOBS_PER_KICK))
        ):
            stats = cluster.client.stats(tube)
            if buried and not (stats is not None and stats.buried):
                # Other clients have kicked the rest. Another kick would affect delayed jobs.
                count = 0
            kicked += moved
            advance(moved)
    click.echo(kicked)


# -- peek, tubes, stats -------------------------------------------------------------------------


@click.command(short_help="Show a job.")
@click.argument("id", type=ID, required=False)
@click.option("--tube", "-t", help="Show the next job in this tube.")
@click.option(
    "--state",
    type=click.Choice(["ready", "delayed", "buried"]),
    default="ready",
    help="State of the job to show with --tube.",
)
@json_object
@cluster_options()
def peek(id: int | None, tube: str | None, state: str, as_json: bool, cluster: Cluster) -> None:
    """Show the attributes and body of job ID, or of the next job in a tube.

    Exit with status 1 if the job does not exist.
    """
    if (id is None) == (tube is None):
        raise click.UsageError("specify either ID or --tube")
    job = cluster.client.peek(id) if id is not None else cluster.client.peek_next(str(tube), state)
    if job is None:
        raise CommandRefused(
            f"job {id} does not exist" if id is not None else f"no {state} job in {tube}"
        )
    fields = asdict(job)
    if as_json:
        _print_job(fields)
        return
    body = fields.pop("body")
    if not job.death:
        for name in ("death", "origin", "death_attempts", "dead_for"):
            del fields[name]
    if job.buried_for is None:
        del fields["buried_for"]
    _print_fields(fields)
    click.echo()
    _print_body(body if body.endswith(b"\n") else body + b"\n")


def _print_fields(fields: dict[str, Any]) -> None:

    width = max(map(len, fields)) + 2
    for name, value in fields.items():
        if isinstance(value, int) and name not in ("id", "token"):
            text = f"{value:,}"
        else:
            text = f"{value:g}" if isinstance(value, float) else str(value)
        click.echo(f"{name.replace('_', ' '):{width}}{printable(text)}".rstrip())


@click.command(short_help="List the tubes.")
@json_rows("lines")
@cluster_options()
def tubes(form: JsonFormat | None, cluster: Cluster) -> None:
    """List the tubes with the number of jobs in each state."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    from raftd.tables import ensure_width

    if form is not None:
        print_rows(map(_tube_fields, cluster.client.tubes()), form)
        return
    table = Table(box=box.SIMPLE)
    for name in ("tube", "ready", "reserved", "delayed", "buried", "waiting", "pause left"):
        table.add_column(name, justify="left" if name == "tube" else "right", no_wrap=True)
    for stats in cluster.client.tubes():
        counts = (stats.ready, stats.reserved, stats.delayed, stats.buried, stats.waiting)
        pause = f"{stats.pause_left:.0f} s" if stats.pause_left else ""
        table.add_row(stats.tube, *(f"{count:,}" for count in counts), pause)
    ensure_width(Console()).print(table)


@click.command(short_help="Show tube statistics.")
@click.argument("tube", required=False)
@json_object
@cluster_options()
def stats(tube: str | None, as_json: bool, cluster: Cluster) -> None:
    """Show statistics for TUBE, or totals for all tubes.

    Exit with status 1 if the tube does not exist. For node statistics, see `raftd status`.
    """
    if tube is not None:
        tube_stats = cluster.client.stats(tube)
        if tube_stats is None:
            raise CommandRefused(f"tube {tube!r} does not exist")
        fields = _tube_fields(tube_stats) if as_json else asdict(tube_stats)
    else:
        fields = {"tubes": 0}
        for tube_stats in cluster.client.tubes():
            fields["tubes"] += 1
            for name, value in asdict(tube_stats).items():
                if name not in ("tube", "pause_left", "policy_version"):
                    fields[name] = fields.get(name, 0) + value
    if as_json:
        print_json(fields)
    else:
        _print_fields(fields)


#: The commands that this module adds to `raftd`.
COMMANDS = (put, reserve, delete, release, bury, dead_letter, kick, peek, tubes, stats)
