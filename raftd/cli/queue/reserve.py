"""Commands that reserve, change and show jobs."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import asdict

from raftd.cli.support.cluster_options import Cluster, cluster_options
from raftd.cli.support.errors import print_error
from raftd.cli.support.output import (
    JsonFormat,
    build_table,
    json_object,
    json_rows,
    print_fields,
    print_json,
    print_rows,
    print_table,
    printable_text,
    progress_bar,
    with_aliases,
)
from raftd.cli.support.values import ID, PRIORITY, SECONDS, is_specified
from raftd.errors import CommandRefused

if TYPE_CHECKING:
    from raftd.client import Stats

_TOKEN = click.option(
    "--token", type=ID, required=True, help="Token printed by `raftd reserve` for the job."
)
_PRIORITY = click.option("--priority", type=PRIORITY, help="New priority; 0 is the most urgent.")
_ERROR = click.option("--error", default="", help="Error message to store with the job.")
_RESERVATION_FIELDS = ("id", "token", "tube", "priority", "ttr", "attempts", "body")
#: JSON field aliases that match the `/v1` HTTP API.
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
#: Jobs per kick request. Nodes allow up to 4,096.
_JOBS_PER_KICK = 1_000


def _print_job(fields: dict[str, Any]) -> None:
    """Print a job as JSON. A non-UTF-8 body is base64-encoded, as indicated by `encoding`."""
    try:
        fields["body"] = fields["body"].decode()
    except UnicodeDecodeError:  # msgspec encodes bytes as base64
        fields["encoding"] = "base64"
    print_json(with_aliases(fields, _ALIASES))


def _tube_fields(stats: Stats) -> dict[str, Any]:
    """Return the statistics of a tube as JSON fields."""
    return with_aliases(asdict(stats), {"tube": "name", **_ALIASES})


def _print_body(body: bytes) -> None:
    """Print the body, replacing control characters only if the output is a terminal."""
    sys.stdout.flush()
    if sys.stdout.isatty():
        click.echo(printable_text(body.decode(errors="backslashreplace").removesuffix("\n")))
    else:
        sys.stdout.buffer.write(body)
        sys.stdout.flush()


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
        print_error("still waiting; use --wait to set a timeout")
        job = client.reserve(*tubes)
    if job is None:
        raise CommandRefused(f"no job is available in {', '.join(tubes or ('default',))}")
    client.detach()  # keep the reservation; if this fails, the job is not printed
    if as_json:
        _print_job({name: getattr(job, name) for name in _RESERVATION_FIELDS})
    else:
        attempts = f", failed attempts: {job.attempts}" if job.attempts else ""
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
    """Dead-letter a job reserved with `raftd reserve`, regardless of its remaining attempts.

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
@click.option("--job", "ids", type=ID, multiple=True, help="Id of a job to kick. Can be repeated.")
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
    buried, delayed = (stats.buried, stats.delayed) if stats is not None else (0, 0)
    if kick_all:
        count = buried or delayed
    kicked = 0
    with progress_bar("kick") as progress:
        while kicked < count and (
            moved := cluster.client.kick(tube, min(count - kicked, _JOBS_PER_KICK))
        ):
            kicked += moved
            progress(kicked, count)
            stats = cluster.client.stats(tube)
            if buried and (stats is None or not stats.buried):
                break  # no buried job is left, so another kick would affect delayed jobs
    click.echo(kicked)


# -- peek, tubes, stats -------------------------------------------------------------------------


@click.command(short_help="Show a job.")
@click.argument("id", type=ID, required=False)
@click.option("--tube", "-t", help="Tube whose next job is shown.")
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
            f"job {id} does not exist" if id is not None else f"tube {tube} has no {state} jobs"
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
    print_fields(_format_numbers(fields))
    click.echo()
    _print_body(body if body.endswith(b"\n") else body + b"\n")


def _format_numbers(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields with thousands separators in counts, and with rounded times."""
    formats = {int: ",", float: "g"}
    return {
        name: value if name in ("id", "token") else format(value, formats.get(type(value), ""))
        for name, value in fields.items()
    }


@click.command(short_help="List the tubes.")
@json_rows("lines")
@cluster_options()
def tubes(form: JsonFormat | None, cluster: Cluster) -> None:
    """List the tubes with the number of jobs in each state."""
    if form is not None:
        print_rows(map(_tube_fields, cluster.client.tubes()), form)
        return
    headings = ("tube", "ready", "reserved", "delayed", "buried", "waiting", "pause left")
    rows = map(_tube_row, cluster.client.tubes())
    print_table(build_table(headings, rows, right=headings[1:], has_rule=True))


def _tube_row(stats: Stats) -> list[str]:
    counts = (stats.ready, stats.reserved, stats.delayed, stats.buried, stats.waiting)
    pause = f"{stats.pause_left:.0f} s" if stats.pause_left else ""
    return [stats.tube, *(f"{count:,}" for count in counts), pause]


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
        print_fields(_format_numbers(fields))


#: The commands that this module adds to `raftd`.
COMMANDS = (reserve, delete, release, bury, dead_letter, kick, peek, tubes, stats)
