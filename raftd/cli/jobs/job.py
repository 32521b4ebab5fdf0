"""`raftd job` and `raftd jobs`: the details of one job, and the jobs that match a search."""

import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any, Literal, get_args

import click

from raftd.cli.jobs.job_report import JobReport, fetch_report, print_report
from raftd.cli.support.argument_types import ID, is_specified
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.directory_options import find_directory, open_file_system
from raftd.cli.support.job_options import header_option
from raftd.cli.support.job_output import (
    describe_start,
    format_datetime,
    format_duration,
    format_progress,
    job_fields,
)
from raftd.cli.support.job_selection import erase_found, is_known
from raftd.cli.support.output import JsonFormat, json_rows, progress_bar, stream_rows
from raftd.cli.support.tables import print_table
from raftd.common.errors import CommandRefused, ConfigError, RaftdError, describe_linux_requirement
from raftd.common.limits import MAX_REPLAY_JOBS
from raftd.common.reporting import format_command
from raftd.protocol.schema.search import SearchOutcome, SearchState
lazy from raftd.client import Client, JobInfo

#: Default number of rows in the table of jobs.
_TABLE_ROWS = 100
#: Number of characters of a body or an error in that table.
_EXCERPT_LENGTH = 40


@click.command(short_help="Show the failures and the events of a job.")
@click.argument("id", type=ID)
@click.option("--node", "-n", metavar="ID", help="Id of the node whose log is read.")
@click.option(
    "--data", "-d", type=click.Path(), help="Parent of the data directory whose log is read."
)
@json_rows("lines")
@cluster_options()
def job(
    id: int, node: str | None, data: str | None, form: JsonFormat | None, cluster: ClusterClient
) -> None:
    """Show the state, steps, failed attempts, last traceback and events of job ID.

    The recent events, such as put, reserved or deleted, are listed with their log index and time
    (UTC), even if the job has ended. If its tube has the policy `history`, an ended job is shown
    with its times, body and result. JSON output has only the events; for the other data, use
    `raftd peek --json`, or `raftd jobs --json`.

    With --data or --node, or with --config on a node's machine, the events are read from the log of
    a running or stopped node instead. Without options, the log in `raftd-data` is read if the
    cluster is unreachable or does not know the job.

    Exit with status 1 if nothing is known about the job.
    """
    if node is not None or data is not None:
        if is_specified("url"):
            raise click.UsageError("--url cannot be combined with --node or --data")
        report = _read_report(id, cluster.config, node, data)
    elif cluster.config is not None and _has_local_directory(cluster.config):
        report = _read_report(id, cluster.config)
    else:
        try:
            report = fetch_report(cluster, id)
        except RaftdError:
            if is_specified("url") or cluster.config or not _has_local_directory(None):
                raise
            report = _read_report(id, None)
    print_report(report, form)


def _has_local_directory(config: str | None) -> bool:
    """Return whether a data directory is selected without --node, and is readable."""
    try:
        return sys.platform != "win32" and os.access(find_directory(config, None, None), os.R_OK)
    except ConfigError, OSError:
        return False


def _read_report(
    id: int, config: str | None, node: str | None = None, data: str | None = None
) -> JobReport:
    if sys.platform == "win32":
        raise CommandRefused(describe_linux_requirement("reading a node's log"))
    from raftd.cli.offline.job_events import read_report

    return read_report(open_file_system(), find_directory(config, node, data), id)


@click.command(short_help="Find jobs, and replay, cancel, delete or erase them.")
@click.argument("tube")
@click.option(
    "--state",
    type=click.Choice([state or "any" for state in get_args(SearchState)]),
    help="State of the jobs. `dead` includes the dead letters that came from TUBE, and `failed` "
    "also includes buried jobs.",
)
@click.option(
    "--outcome",
    type=click.Choice([outcome for outcome in get_args(SearchOutcome) if outcome]),
    help="Outcome of finished jobs to list from the history of TUBE, in order of completion.",
)
@click.option("--newest-first", is_flag=True, help="List the newest jobs first.")
@click.option("--body", default="", help="Select jobs whose body contains this text, in any case.")
@click.option(
    "--error", default="", help="Select jobs whose last error contains this text, in any case."
)
@click.option(
    "--error-kind", default="", metavar="ID", help="Select jobs by a kind from `raftd errors`."
)
@header_option("Select jobs whose header NAME is exactly VALUE.")
@click.option(
    "--origin", default="", metavar="TUBE", help="Select dead letters with this source tube."
)
@click.option("--group", default="", metavar="NAME", help="Select the jobs of this group.")
@click.option(
    "--parent",
    type=ID,
    metavar="ID",
    callback=lambda context, option, id: id or 0,
    help="Select the children of this job that have not ended, or its dead children if the state "
    "is dead.",
)
@click.option(
    "--limit",
    "-n",
    type=ID,
    help=f"Maximum number of jobs.  [default: {_TABLE_ROWS} in the table, otherwise no limit]",
)
@click.option(
    "--replay",
    is_flag=True,
    help="Retry the matching jobs that are dead or buried, also in the dead letter tube.",
)
@click.option(
    "--to",
    metavar="TUBE",
    help="Destination tube for --replay.  [default: the source tube of each job]",
)
@click.option("--cancel", is_flag=True, help="Cancel the matching jobs.")
@click.option("--delete", is_flag=True, help="Delete the matching jobs that are not reserved.")
@click.option(
    "--erase",
    is_flag=True,
    help="Remove the matching jobs in every state, with their dead letters, descendants, records, "
    "results, keys and errors. Running jobs are cancelled first.",
)
@click.option(
    "--all", "select_all", is_flag=True, help="Allow --cancel or --delete without a condition."
)
@click.option("--dry-run", is_flag=True, help="Print the number of jobs without changing them.")
@json_rows("lines")
@cluster_options()
def jobs(
    tube: str,
    state: SearchState | Literal["any"] | None,
    limit: int | None,
    replay: bool,
    to: str | None,
    cancel: bool,
    delete: bool,
    erase: bool,
    select_all: bool,
    dry_run: bool,
    form: JsonFormat | None,
    cluster: ClusterClient,
    **conditions: Any,
) -> None:
    """List the jobs in TUBE that meet all conditions, oldest first.

    TUBE can be a pattern such as 'shop.*'. With --replay, --cancel, --delete or --erase, change
    these jobs instead, and print the count. Exit with status 1 if jobs were skipped, or if TUBE is
    unknown. You can interrupt the command and run it again.

    Example: raftd jobs mail --state dead --error timeout --header tenant=17 --replay
    """
    if replay + cancel + delete + erase + (form is not None) > 1:
        raise click.UsageError(
            "--replay, --cancel, --delete, --erase and --json cannot be combined"
        )
    # An unset shell variable must not widen the selection.
    for name, value in conditions.items():
        if value == "" and is_specified(name):
            raise click.UsageError(f"--{name.replace('_', '-')} must not be empty")
    if not all((conditions["headers"] or {}).values()):
        raise click.UsageError("a search needs the value of each --header")
    conditions["outcome"] = conditions["outcome"] or ""
    if conditions["outcome"] and (replay or cancel or delete):
        raise click.UsageError(
            "--outcome lists finished jobs, which cannot be changed, only erased"
        )
    if to is not None and not replay:
        raise click.UsageError("--to requires --replay")
    has_scope = bool(state or conditions["outcome"])
    state = None if state == "any" else state
    has_condition = state or any(conditions[name] for name in conditions.keys() - {"newest_first"})
    if (cancel or delete) and not (has_condition or select_all or dry_run):
        raise click.UsageError("specify a condition, or --all to select every job in the tube")
    if erase:
        if not has_condition or limit is not None:
            raise click.UsageError("--erase needs a condition, and cannot be combined with --limit")
        others = conditions.keys() - {"headers", "newest_first"}
        if not state and not any(conditions[name] for name in others):
            count = cluster.client.erase(tube, headers=conditions["headers"], dry_run=dry_run)
        elif has_scope:
            count = erase_found(cluster.client, tube, state, conditions, dry_run)
        else:
            raise click.UsageError(
                "only --header finds all that finished jobs have left; to erase just what a search "
                "finds, add `--state any` for the queue, or `--outcome any` for the history"
            )
        _print_count(cluster.client, tube, count)
        return
    actions = {"replay": replay, "cancel": cancel, "delete": delete, "dry_run": dry_run}
    process_jobs(cluster.client, tube, state, conditions, form, limit, to, **actions)


def process_jobs(
    client: Client,
    tube: str,
    state: SearchState | None,
    conditions: dict[str, Any],
    form: JsonFormat | None,
    limit: int | None = None,
    to: str | None = None,
    *,
    replay: bool,
    delete: bool,
    cancel: bool = False,
    dry_run: bool = False,
) -> None:
    """Change or list the matching jobs. The arguments are the options of `raftd jobs`."""
    found = client.find(tube, state=state or ("dead" if replay else ""), **conditions)
    if replay and state is None:
        buried = client.find(tube, state="buried", **conditions)
        found = chain(found, (job for job in buried if not job.death))
    elif replay:
        found = (job for job in found if job.death or job.state == "buried")
    elif delete:
        found = (job for job in found if job.state != "reserved")
    selected = islice(found, limit)
    if dry_run:
        _print_count(client, tube, sum(1 for _ in selected))
    elif replay:
        _change(
            selected,
            partial(_print_count, client, tube),
            partial(client.replay_jobs, to=to or ""),
            "The destination tube is full, other jobs have their unique keys, they are reserved, "
            "or their failures have been handled (to run such jobs anyway, name their tube with "
            "--to)",
        )
    elif cancel or delete:
        change = client.cancel_many if cancel else client.delete_many
        _change(
            selected,
            partial(_print_count, client, tube),
            lambda batch: change([job.id for job in batch]),
            "The jobs have ended" if cancel else "The jobs have ended or are now reserved",
        )
    elif form is not None:
        stream_rows(map(job_fields, selected), form)
    elif not _print_jobs(found, limit or _TABLE_ROWS, "*" in tube):
        click.echo(_explain_no_match(client, tube, state, conditions.get("outcome", "")), err=True)


def _explain_no_match(client: Client, tube: str, state: SearchState | None, outcome: str) -> str:
    from raftd.client import internal
    from raftd.client.calls.rights import read_rights

    if "*" in tube:
        if not is_known(client, tube):
            return f"no jobs match: no tube {_describe_name(tube)}"
        return f"no jobs match{internal.call(client, read_rights()).describe_limit()}"
    if outcome:
        if (current := client.policy(tube)) is not None and current.policy.history:
            hint = "; `--state dead` lists the dead jobs that can still be replayed"
            return f"no finished jobs match{hint if outcome in ('dead', 'any') else ''}"
        command = format_command("tube", "set", tube, "history=true", "retain_s=86400")
        return f"no jobs match: tube {tube!r} keeps no history; to start one, run `{command}`"
    # The dead letter tube can be hidden.
    if state in ("dead", "failed") and (
        limit := internal.call(client, read_rights()).describe_limit()
    ):
        return f"no jobs match{limit}"
    if client.stats(tube) is None:
        return f"no jobs match: tube {tube!r} is empty or does not exist"
    found = client.policy(tube)
    if state is None and found is not None and found.policy.dead_letter:
        return (
            f"no jobs match; --state dead searches the dead letters in {found.policy.dead_letter!r}"
        )
    return "no jobs match"


def _print_count(client: Client, tube: str, count: int) -> None:
    """Print the result of an action. Raises CommandRefused if the name must be a mistake."""
    if not count and not is_known(client, tube):
        raise CommandRefused(f"no tube, dead letter or record {_describe_name(tube)}")
    click.echo(count)


def _describe_name(tube: str) -> str:
    return f"matches {tube!r}" if "*" in tube else f"has the name {tube!r}; see `raftd tubes`"


def _change(
    selected: Iterator[JobInfo],
    report: Callable[[int], None],
    change: Callable[[list[JobInfo]], int],
    skip_reason: str,
) -> None:
    """Call `change` with batches of jobs, and report the number of jobs that it has changed."""
    count = done = 0
    with progress_bar("jobs") as progress:
        while batch := list(islice(selected, MAX_REPLAY_JOBS)):
            count, done = count + len(batch), done + change(batch)
            progress(count, None)
    report(done)
    if done < count:
        raise RaftdError(f"jobs skipped: {count - done}. {skip_reason}")


def _print_jobs(found: Iterator[JobInfo], max_rows: int, has_tubes: bool) -> bool:
    """Print a table of jobs. Return False if it would be empty."""
    listed = list(islice(found, max_rows))
    if not listed:
        return False
    headings = ["id", "state", "age", "failures", "body", "error"]
    rows = [_job_row(job) for job in listed]
    if listed[0].state == "finished":
        headings[1:3] = "outcome", "finished"
        for job, row in zip(listed, rows, strict=True):
            row[1:3] = job.outcome, format_datetime(job.finished_at) if job.finished_at else ""
    if has_tubes:
        headings.insert(1, "tube")
        for job, row in zip(listed, rows, strict=True):
            row.insert(1, job.origin or job.tube)
    if any(job.group for job in listed):
        headings.insert(2 + has_tubes, "group")
        for job, row in zip(listed, rows, strict=True):
            row.insert(2 + has_tubes, _excerpt(job.group))
    print_table(headings, rows, right=("id", "age", "failures"))
    if next(found, None) is not None:
        click.echo("more jobs match: use --limit to list them", err=True)
    return True


def _job_row(job: JobInfo) -> list[str]:
    state = "dead" if job.death and job.state == "buried" else job.state
    if job.cancelled:
        state += ", cancelled"
    elif job.progress is not None:
        state += f", {format_progress(job.progress)}"
    elif job.death:
        state = f"dead in {job.tube}"
    elif job.awaits:
        state = f"awaits {_excerpt(job.awaits)}"
    elif job.waits_for:
        state = "blocked" if job.waits_for == "group" else f"waits for {job.waits_for}"
    elif when := describe_start(job):
        state += f", runs {when}"
    start = job.body[: 4 * (_EXCERPT_LENGTH + 1)]  # a character has up to four bytes
    return [
        str(job.id),
        state,
        format_duration(job.age),
        f"{job.attempts or job.death_attempts:,}",
        "(damaged)" if job.is_damaged else _excerpt(start.decode(errors="backslashreplace")),
        _excerpt(job.error),
    ]


def _excerpt(text: str) -> str:
    """Return the start of a text as a single line."""
    return " ".join(text[:_EXCERPT_LENGTH].split()) + ("…" if len(text) > _EXCERPT_LENGTH else "")
