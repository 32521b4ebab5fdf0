"""`raftd schedule`: schedules, which put jobs automatically (docs/applications/schedules.md)."""

from datetime import UTC, datetime
from typing import Any

import click
import msgspec

from raftd.cli.support.argument_types import INPUT, PRIORITY, read_input, version_option
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_options import header_option, time_limit_option
from raftd.cli.support.job_output import format_headers
from raftd.cli.support.output import (
    JsonFormat,
    json_object,
    json_rows,
    print_fields,
    print_json,
    print_rows,
)
from raftd.cli.support.tables import print_table
from raftd.cli.support.times import format_time, parse_time
from raftd.client.errors import NotFound
from raftd.common.reporting import format_exact_seconds
from raftd.common.terminal.number_options import Number
from raftd.protocol.wire.schedule_document import ScheduleDocument
lazy from raftd.client import ScheduleInfo


@click.group()
def schedule() -> None:
    """Manage scheduled jobs."""


@schedule.command("add", short_help="Create or replace a schedule.")
@click.argument("name")
@click.argument("tube")
@click.argument("body", required=False, default="")
@click.option(
    "--cron",
    metavar="'M H D M W'",
    help="Cron expression: an optional second, then minute, hour, day, month and weekday; or a "
    "name such as @daily.",
)
@click.option(
    "--zone",
    help="Time zone of --cron or --at, such as Europe/Berlin.  [default: UTC for --cron, local "
    "time for --at]",
)
@click.option(
    "--every",
    "every_s",
    type=Number(0.1),
    metavar="SECONDS",
    help="Interval in seconds between jobs, instead of --cron.",
)
@click.option(
    "--at",
    metavar="TIME",
    help="Time at which to put a single job, instead of --cron. A time without an offset is in "
    "--zone.",
)
@click.option("--file", type=INPUT, help="File containing the body; - is standard input.")
@click.option(
    "--ttr",
    "ttr_s",
    type=Number(1),
    help="Time to run: seconds until a reservation expires.  [default: the tube's default, or 60]",
)
@click.option(
    "--priority",
    type=PRIORITY,
    help="Priority; 0 is the most urgent.  [default: the tube's default, or 65536]",
)
@time_limit_option
@header_option()
@click.option(
    "--catch-up",
    type=click.Choice(["none", "one"]),
    help="Number of jobs to put after one or more missed occurrences.  [default: one]",
)
@click.option(
    "--overlap",
    type=click.Choice(["allow", "skip"]),
    help="Whether to put a job while the previous job is ready, delayed or reserved.  "
    "[default: allow]",
)
@version_option
@cluster_options()
def add(
    name: str,
    body: str,
    file: str | None,
    at: str | None,
    version: int | None,
    cluster: ClusterClient,
    **fields: Any,
) -> None:
    """Create or replace the schedule NAME, which puts BODY into TUBE.

    Example: raftd schedule add report reports daily --cron '30 6 * * 1-5' --zone Europe/Berlin
    """
    if file is not None and body:
        raise click.UsageError("BODY and --file cannot be combined")
    fields["time_limit_s"] = fields.pop("time_limit")
    if at is not None:
        fields["at"] = parse_time(at, fields.pop("zone"))
    fields |= {"body": body} if file is None else {"base64": read_input(file)}
    cluster.client.set_schedule(
        name, {field: value for field, value in fields.items() if value is not None}, version
    )
    if at is not None and fields["at"] < datetime.now(UTC):
        text = "is in the past, so the job is put now, unless this schedule has already run"
        click.echo(f"{format_time(fields['at'])} {text}", err=True)


@schedule.command("list", short_help="List the schedules.")
@json_rows("lines")
@cluster_options()
def list_schedules(form: JsonFormat | None, cluster: ClusterClient) -> None:
    """List the schedules, sorted by name."""
    if form is not None:
        print_rows(cluster.client.schedules(), form)
        return
    headings = ("schedule", "tube", "when", "next", "put", "skipped")
    rows = (
        (
            info.name,
            info.schedule.tube,
            _describe_times(info.schedule),
            "paused" if info.is_paused else format_time(info.next),
            f"{info.put:,}",
            f"{info.skipped:,}",
        )
        for info in cluster.client.schedules()
    )
    print_table(headings, rows, right=("put", "skipped"), has_rule=True)


@schedule.command("show", short_help="Show a schedule.")
@click.argument("name")
@json_object
@cluster_options()
def show(name: str, as_json: bool, cluster: ClusterClient) -> None:
    """Show the schedule NAME. Exit with status 1 if it does not exist."""
    info = _find_schedule(cluster, name)
    if as_json:
        print_json(info)
        return
    fields = msgspec.to_builtins(info)
    del fields["body_omitted"]  # only listings omit the body
    if info.schedule.headers:
        fields["schedule"]["headers"] = format_headers(info.schedule.headers)
    print_fields(fields.pop("schedule") | fields, min_width=12)


@schedule.command("pause", short_help="Pause a schedule.")
@click.argument("name")
@cluster_options()
def pause(name: str, cluster: ClusterClient) -> None:
    """Pause the schedule NAME. No jobs are created until you resume it."""
    cluster.client.pause_schedule(name)


@schedule.command("resume", short_help="Resume a paused schedule.")
@click.argument("name")
@cluster_options()
def resume(name: str, cluster: ClusterClient) -> None:
    """Resume the schedule NAME from its next scheduled time."""
    cluster.client.resume_schedule(name)


@schedule.command("run", short_help="Run a schedule immediately.")
@click.argument("name")
@cluster_options()
def run(name: str, cluster: ClusterClient) -> None:
    """Run the schedule NAME immediately, and print the job id."""
    click.echo(cluster.client.run_schedule(name))


@schedule.command("remove", short_help="Remove a schedule.")
@click.argument("name")
@version_option
@cluster_options()
def remove(name: str, version: int | None, cluster: ClusterClient) -> None:
    """Remove the schedule NAME. Existing jobs are not affected.

    Exit with status 1 if the schedule does not exist. A one-time schedule of yours that has run no
    longer exists, but is forgotten, so that you can add it again.
    """
    try:
        info = _find_schedule(cluster, name)
    except NotFound:
        if not version:
            cluster.client.set_schedule(name, None, 0)
        raise
    cluster.client.set_schedule(name, None, info.version if version is None else version)


def _find_schedule(cluster: ClusterClient, name: str) -> ScheduleInfo:
    info = cluster.client.schedule(name)
    if info is None:
        raise NotFound(f"schedule {name!r} does not exist")
    return info


def _describe_times(schedule: ScheduleDocument) -> str:
    if schedule.cron is not None:
        return f"{schedule.cron} {schedule.zone}"
    if schedule.every_s is not None:
        return f"every {format_exact_seconds(schedule.every_s)}"
    return f"once at {format_time(schedule.at)}"
