"""`raftd job`: the report about a job, and how to request it from a cluster."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

import click

from raftd.cli.support.cluster_options import ClusterClient
from raftd.cli.support.job_output import OUTCOME_TEXTS, format_duration, print_attributes
from raftd.cli.support.output import JsonFormat, print_rows, printable_text
from raftd.cli.support.tables import print_table
from raftd.cli.support.times import format_log_time
from raftd.client.errors import NotFound, Refused, TimedOut
from raftd.common.reporting import printable
from raftd.protocol.wire.client import (
    CheckpointsFound,
    JobEvents,
    JobEventsRequest,
    JobFound,
    JobRequest,
)
from raftd.protocol.wire.client import JobInfo as WireJobInfo
from raftd.protocol.wire.timeline import TimelineRow, build_timeline, to_timeline_request
lazy from raftd.client import JobInfo

#: Descriptions of the kinds of events whose names do not explain them.
_EVENT_TEXTS = {
    "timed-out": "reservation expired",
    "delay-over": "delay or wait ended",
    "given-back": "released because its client disconnected",
    "dead": "declared dead",
    "dropped": "removed from a full tube",
    "superseded": "removed, because its replacement runs instead",
    "cleaning-up": "cancelled, to clean up",
    "put-back": "put back",
}


class ReportedEvent(NamedTuple):
    """A job event in log entry `entry`. `time` is log time in UTC."""

    entry: int
    time: str
    description: str


class JobReport(NamedTuple):
    """The state and the events of a job. `coverage` describes the range of available events.

    `job` is None if the job has ended without a record, or if the report comes from a log.
    `ending` describes the outcome of a job that has ended recently.
    """

    events: list[ReportedEvent]
    coverage: str
    traceback: str = ""
    job: JobInfo | None = None
    ending: str = ""
    timeline: Sequence[TimelineRow] = ()


def fetch_report(cluster: ClusterClient, id: int) -> JobReport:
    """Request a report from the cluster. Raises RaftdError, also if the job is unknown."""
    job, ending = cluster.client.get_job(id), ""
    if job is not None and job.state == "finished":
        ending = f"job {id} {OUTCOME_TEXTS[job.outcome]}"
    elif job is None:
        with suppress(Refused, TimedOut):  # the outcome is unknown
            ending = f"job {id} {OUTCOME_TEXTS[cluster.client.wait(id, 0).outcome]}"
    found = cluster.request(JobEventsRequest(1, id), JobEvents)
    if job is None and not ending and not found.events:
        raise NotFound(f"job {id} does not exist, and has no recent events")
    events = [
        ReportedEvent(
            event.entry,
            format_log_time(event.time_ms),
            f"{_EVENT_TEXTS.get(event.what, event.what)}, in {event.tube!r}",
        )
        for event in found.events
    ]
    is_complete = bool(events) and found.events[0].what == "put"
    coverage = "" if is_complete else "earlier events are no longer in the node's memory"
    if job is None:
        return JobReport(events, coverage, ending=ending)
    return JobReport(events, coverage, job.traceback, job, ending, _fetch_timeline(cluster, id))


def _fetch_timeline(cluster: ClusterClient, id: int) -> list[TimelineRow]:
    def find_job(id: int) -> WireJobInfo | None:
        return cluster.request(JobRequest(1, id, True), JobFound).job

    if (job := find_job(id)) is None:
        return []
    found = None
    if job.checkpoints:
        request = to_timeline_request(id, job.checkpoints)
        found = cluster.request(request, CheckpointsFound).checkpoints
    return build_timeline(job, found or [], find_job)


def _format_row(row: TimelineRow) -> tuple[str, ...]:
    name = row.name + f" #{row.number}" * (row.number > 1)
    kind = f"child {row.child}" if row.child else f"try {row.attempt}" if row.attempt else row.kind
    duration = "" if row.duration_s is None else _format_span(row.duration_s)
    return name, kind, row.state, f"+{_format_span(row.start_s)}", duration, row.value


def _format_span(seconds: float) -> str:
    return f"{seconds:.3f} s" if seconds < 10 else format_duration(seconds)


def print_report(report: JobReport, form: JsonFormat | None) -> None:
    """Print a report as text, or its events as JSON."""
    if form is not None:
        fields = ("entry", "time", "what")
        print_rows((dict(zip(fields, event, strict=True)) for event in report.events), form)
        return
    if report.ending:
        click.echo(f"{report.ending}\n")
    if report.job is not None:
        print_attributes(report.job)
        click.echo()
    if report.timeline:
        headings = "step", "kind", "state", "start", "duration", "value"
        print_table(headings, map(_format_row, report.timeline), right=("start", "duration"))
        for row in report.timeline:
            if row.remedy:
                click.echo(printable(f"{row.name} is {row.state}; to continue, run: {row.remedy}"))
        click.echo()
    if report.job is not None and report.job.failed_attempts:
        rows = (
            (f"{format_duration(attempt.age)} ago", attempt.worker, attempt.error)
            for attempt in report.job.failed_attempts
        )
        print_table(("failed", "worker", "error"), rows)
        click.echo()
    if report.traceback:
        click.echo(f"{printable_text(report.traceback.rstrip().expandtabs())}\n")
    # A long attempt is touched many times.
    for description, group in groupby(report.events, lambda event: event.description):
        *earlier, last = group
        times = f" ({len(earlier) + 1} times)" if earlier else ""
        click.echo(f"{last.entry:>9}  {last.time}  {printable(description)}{times}")
    if report.coverage:
        click.echo(f"({report.coverage})")
