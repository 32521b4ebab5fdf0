"""Output of jobs and of the statistics of tubes."""

import math
import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import click
from msgspec.structs import asdict

from raftd.cli.support.output import print_fields, printable_text, rename_fields
from raftd.cli.support.times import UNITS_S, format_log_time, format_time
from raftd.common.limits import ENDLESS_PAUSE_MS, MIN_ENDLESS_PAUSE_MS
from raftd.common.reporting import format_command, format_exact_seconds
from raftd.protocol.schema.checkpoint_names import DEADLINE
from raftd.protocol.schema.tube_purposes import find_purpose
lazy from raftd.client import Children, JobInfo, Stats

#: The names in JSON, which are those of the HTTP API, for the attributes of the Python client.
_JSON_NAMES = {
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
    "size": "size_bytes",
    "time_limit": "time_limit_s",
    "ttl": "ttl_s",
    "running_for": "running_for_s",
}
#: The end of a sentence that starts with "job 7", by outcome.
OUTCOME_TEXTS = {
    "done": "is done",
    "dead": "is dead",
    "cancelled": "was cancelled",
    "expired": "has expired",
    "removed": "was removed",
}
#: The part of a result that a report shows. `raftd wait` prints all of it.
_MAX_RESULT_BYTES = 1_024
_EVENTS = "created", "started", "finished"
_DEAD_REASONS = {
    "attempts": "too many failed attempts",
    "expired": "its time to live expired",
    "overflow": "its tube was full",
    "rejected": "rejected by its worker",
}
#: The end of a sentence that starts with "the job waits for", by `JobInfo.waits_for`.
_WAIT_REASONS = {
    "group": "other jobs of its group",
    "children": "its children",
    "predecessor": "the reserved job that it replaces",
}


def job_fields(job: JobInfo) -> dict[str, object]:
    """Return a job as JSON fields."""
    attempts = [rename_fields(asdict(attempt), _JSON_NAMES) for attempt in job.failed_attempts]
    fields = asdict(job) | {"failed_attempts": attempts}
    del fields["result"]  # no command that prints these fields requests it
    del fields["traits"]  # only the workers of typed tasks read them
    for event in _EVENTS:
        del fields[f"{event}_time"]
        fields[f"{event}_at"] = getattr(job, f"{event}_at")
    return to_json_fields(fields)


def to_json_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert a job's attributes to JSON fields. `encoding` indicates a body in base64."""
    try:
        fields["body"] = fields["body"].decode()
    except UnicodeDecodeError:  # msgspec encodes bytes as base64
        fields["encoding"] = "base64"
    if fields.get("children") is not None:
        fields["children"] = asdict(fields["children"])
    return rename_fields(fields, _JSON_NAMES)


def print_attributes(job: JobInfo) -> None:
    """Print a line for each attribute that applies to the job, except its body and failures."""
    if job.state == "finished":
        _print_record(job)
        return
    fields = asdict(job)
    for name in ("body", "traceback", "failed_attempts", "progress_text", "traits"):
        del fields[name]
    for name in ("outcome", "is_body_cut", "result", *(f"{event}_time" for event in _EVENTS)):
        del fields[name]
    for name in ("death", "origin", "death_attempts", "dead_for"):
        del fields[name]
    if job.death:
        fields |= {
            "state": "dead" if job.state == "buried" else f"dead, and {job.state} in this tube",
            "dead_reason": _DEAD_REASONS.get(job.death, job.death),
            "source_tube": job.origin or None,
            "attempts_at_death": job.death_attempts,
            "dead_for": job.dead_for,
            "buried_for": None,
        }
    fields |= {
        "headers": format_headers(job.headers) or None,
        "time_limit": job.time_limit or None,
        "worker": job.worker or None,
        "cancelled": "yes" if job.cancelled else None,
        "is_damaged": "yes" if job.is_damaged else None,
        "unique": job.unique or None,
        "group": job.group or None,
        "parent": job.parent or None,
        "children": job.children and format_children(job.children),
        "waits_for": describe_wait(job),
        "checkpoints": job.checkpoints or None,
        "awaits": ", ".join(filter(None, (job.awaits, *job.other_awaits))) or None,
        "other_awaits": None,
    }
    if job.awaits and job.left * 1000 >= MIN_ENDLESS_PAUSE_MS:
        fields |= {"delay": None, "left": None}
    elif start := describe_start(job):
        time = format_time(datetime.now(UTC) + timedelta(seconds=job.left))
        fields = rename_fields(fields | {"left": f"{time} ({start})"}, {"left": "runs_at"})
    if job.progress is not None:
        fields["progress"] = f"{format_progress(job.progress)} {job.progress_text}"
    print_fields(
        format_numbers({name: value for name, value in fields.items() if value is not None})
    )


def describe_wait(job: JobInfo) -> str | None:
    """Return text such as "its children", or None unless the job waits for other jobs."""
    if job.children is not None and job.children.is_open:
        return f"`{format_command('parent', 'close', job.id)}`, and then its children"
    return _WAIT_REASONS.get(job.waits_for)


def describe_start(job: JobInfo) -> str:
    """Return text such as "in 26 d" if the job becomes ready when its delay ends, or else ""."""
    is_endless = bool(job.awaits) and job.left * 1000 >= MIN_ENDLESS_PAUSE_MS
    if job.state != "delayed" or job.waits_for or is_endless or find_purpose(job.tube) != "jobs":
        return ""
    can_wake = bool(job.awaits) and (job.other_awaits or not job.awaits.startswith(DEADLINE))
    return f"in {format_duration(job.left)}{' at the latest' if can_wake else ''}"


def _print_record(job: JobInfo) -> None:
    """Print the record of a finished job."""
    times = {"put": job.created_at, "started": job.started_at, "finished": job.finished_at}
    fields = {
        "id": job.id,
        "tube": job.tube,
        "outcome": job.outcome,
        **{name: time and format_datetime(time) for name, time in times.items()},
        "failures": str(job.attempts),
        "error": job.error,
        "worker": job.worker,
        "headers": format_headers(job.headers),
        "unique": job.unique,
        "group": job.group,
        "body": job.body.decode(errors="backslashreplace") + "…" * job.is_body_cut,
        "result": (job.result or b"")[:_MAX_RESULT_BYTES].decode(errors="backslashreplace"),
    }
    print_fields({name: value for name, value in fields.items() if value})


def format_datetime(time: datetime) -> str:
    return format_log_time(round(time.timestamp() * 1000))


def format_children(children: Children) -> str:
    """Return text such as "3 of 5 ended (2 done, 1 dead); 1 buried"."""
    counts = {outcome: getattr(children, outcome) for outcome in OUTCOME_TEXTS}
    outcomes = ", ".join(f"{count:,} {outcome}" for outcome, count in counts.items() if count)
    return (
        f"{children.total - children.pending:,} of {children.total:,} ended"
        + (f" ({outcomes})" if outcomes else "")
        + (f"; {children.buried:,} buried, to be kicked or deleted" if children.buried else "")
    )


def format_headers(headers: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={value}" for name, value in headers.items())


def format_progress(fraction: float) -> str:
    """Format a fraction as a percentage, which is 100% only at the end."""
    return f"{min(fraction, 0.99) if fraction < 1 else 1:.0%}"


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that it contains at least twice."""
    unit = next((unit for unit in "dhm" if seconds >= 2 * UNITS_S[unit]), "s")
    return f"{seconds // UNITS_S[unit]:.0f} {'min' if unit == 'm' else unit}"


def format_exact_duration(seconds: float) -> str:
    """Return text such as "26 d 20 h 5 s". Less than two minutes are shown in seconds."""
    if seconds < 2 * UNITS_S["m"]:
        return format_exact_seconds(seconds)
    parts, rest = [], round(seconds)
    for unit in "dhms":
        count, rest = divmod(rest, UNITS_S[unit])
        if count:
            parts.append(f"{count:,} {'min' if unit == 'm' else unit}")
    return " ".join(parts)


def format_pause(seconds: float) -> str:
    """Format the remaining time of a tube's pause."""
    return "until resumed" if math.isinf(seconds) else f"{seconds:.0f} s" if seconds else ""


def describe_tube(stats: Stats) -> dict[str, Any]:
    """Return the statistics of a tube for people, to whom a dead job is not also buried."""
    fields = asdict(stats)
    fields["buried"] -= fields.pop("dead_buried")
    return fields


def tube_fields(stats: Stats) -> dict[str, Any]:
    """Return the statistics of a tube as JSON fields."""
    is_endless = math.isinf(stats.pause_left)
    # JSON has no infinity, and scripts compare `pause_left_s` with 0.
    pause = {"pause_left": ENDLESS_PAUSE_MS / 1000} if is_endless else {}
    fields = asdict(stats) | pause | {"is_pause_endless": is_endless}
    return rename_fields(fields, {"tube": "name", **_JSON_NAMES})


def print_body(body: bytes) -> None:
    """Print the body, replacing control characters only if the output is a terminal."""
    sys.stdout.flush()
    if sys.stdout.isatty():
        click.echo(printable_text(body.decode(errors="backslashreplace").removesuffix("\n")))
    else:
        sys.stdout.buffer.write(body)
        sys.stdout.flush()


def format_numbers(fields: Mapping[str, object]) -> dict[str, object]:
    """Return the fields with thousands separators in counts. Each float is a duration."""
    formatted = dict(fields)
    for name, value in fields.items():
        if type(value) is float:
            formatted[name] = format_exact_duration(value)
        elif type(value) is int and name not in ("id", "token", "parent"):
            formatted[name] = f"{value:,}"
    return formatted
