"""`raftd tube` and `raftd tubes`: policies, groups, dead letter replay and the list of tubes."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal

import click
import msgspec

from raftd.cli.support.argument_types import version_option
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import describe_tube, format_duration, format_pause, tube_fields
from raftd.cli.support.output import JsonFormat, json_rows, print_rows, progress_bar
from raftd.cli.support.tables import print_table
from raftd.client import internal
from raftd.client.calls.tubes import set_policies
from raftd.client.errors import Conflict, NotAuthorized
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.limits import MAX_GROUPS_LISTED, MAX_TUBES_PER_REQUEST
from raftd.common.terminal.number_options import SECONDS, Number
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import Policy, forms_cycle
from raftd.protocol.schema.tube_purposes import is_internal
from raftd.protocol.wire.client import FiguresFound, FiguresRequest
from raftd.protocol.wire.declarations import find_overrides
from raftd.protocol.wire.policy_document import (
    PolicyDocument,
    parse_document,
    to_document,
    to_policy,
)
from raftd.protocol.wire.tube_names import TUBE_NAME, is_tube_name
lazy from raftd.client import GroupStats, Stats, TubePolicy

#: Policies by tube. None removes a policy.
_Documents = dict[str, PolicyDocument | None]


@click.group()
def tube() -> None:
    """Manage tubes and their policies, and replay dead letters."""


@tube.command("set", short_help="Set a tube's policy.")
@click.argument("tube")
@click.argument("fields", nargs=-1, required=True, metavar="FIELD=VALUE...")
@click.option(
    "--update/--replace",
    default=True,
    help="Change only the specified fields, or reset all other fields.  [default: update]",
)
@version_option
@cluster_options()
def set_policy(
    tube: str, fields: tuple[str, ...], update: bool, version: int | None, cluster: ClusterClient
) -> None:
    """Change fields of the policy of TUBE. FIELD= without a value resets a field.

    If a task declares the policy, the change overrides it until the task changes the same field.
    After --replace, the next worker that starts restores the task's options.

    Example: raftd tube set mail max_attempts=5 'backoff=[1, 60]' dead_letter=mail.dead
    """
    from raftd.common.yamlfile import to_yaml

    policy = _parse_fields(fields)
    current = cluster.client.policy(tube)
    before = msgspec.to_builtins(current.policy) if current is not None else {}
    if update:
        if version is None:
            version = current.version if current is not None else 0
        if "ordered" in policy and not policy["ordered"]:
            policy.setdefault("on_dead", None)  # the user may never have set it
        policy = before | policy
    names = PolicyDocument.__struct_fields__
    policy = {
        name: value
        for name, value in policy.items()
        if value is not None or name not in names  # an unknown field is an error
    }
    versions = {} if version is None else {tube: version}
    internal.call(cluster.client, set_policies({tube: policy}, versions, is_override=update))
    new = _find_policy(cluster, tube)
    _print_policies([new])
    after = msgspec.to_builtins(new.policy)
    for name, value in before.items():
        if name not in after:
            click.echo(f"  # removed: {name}: {to_yaml(value)}")


def _parse_fields(fields: Iterable[str]) -> dict[str, object]:
    """Parse arguments of the form FIELD=VALUE. An empty value is None."""
    from raftd.common.yamlfile import convert_scalars, parse_yaml

    policy: dict[str, object] = {}
    for field in fields:
        name, equals, value = field.partition("=")
        if not equals:
            raise click.UsageError(f"invalid field {field!r}: expected FIELD=VALUE")
        if name in policy:
            raise click.UsageError(f"field {name!r} is specified twice")
        if name == "dead_letter" and value.lower() == "null":
            raise click.UsageError(
                f"field {name!r}: {value} is ambiguous: to unset the dead letter tube, "
                f"write {name}= without a value; to use a tube with this name, quote it: "
                f"'{name}=\"{value}\"'"
            )
        try:
            policy[name] = parse_yaml(value)
        except ValueError:
            raise click.UsageError(f"field {name!r}: {value!r} is not a valid YAML value") from None
    fitted: Any = convert_scalars(policy, PolicyDocument)
    return dict(fitted)


@tube.command("unset", short_help="Remove a tube's policy.")
@click.argument("tube")
@version_option
@cluster_options()
def unset_policy(tube: str, version: int | None, cluster: ClusterClient) -> None:
    """Remove the policy of TUBE. Exit with status 1 if the tube has no policy."""
    policy = _find_policy(cluster, tube)
    cluster.client.set_policy(tube, None, policy.version if version is None else version)


@tube.command("show", short_help="Show policies.")
@click.argument("tube", required=False)
@cluster_options()
def show_policies(tube: str | None, cluster: ClusterClient) -> None:
    """Show the policy of TUBE, or all policies, in the format read by `raftd tube apply`.

    Exit with status 1 if TUBE has no policy.
    """
    _print_policies(cluster.client.policies() if tube is None else [_find_policy(cluster, tube)])


@tube.command("apply", short_help="Apply policies from a file.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False))
@click.option(
    "--prune", is_flag=True, help="Remove the policies of readable tubes that are not in the file."
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show the changes without applying them. Exit with status 2 if there are any.",
)
@cluster_options()
def apply_policies(file: str, prune: bool, dry_run: bool, cluster: ClusterClient) -> None:
    """Set all policies in the YAML file FILE. If any policy is invalid, nothing is changed.

    The file maps each tube to the fields of its policy, or to null to remove the policy. The
    command fails if another client changes one of these policies at the same time.
    """
    documents = _read_policies(file)
    current = {policy.tube: policy for policy in cluster.client.policies()}
    # The list omits hidden tubes. Reading their policies by name raises NotAuthorized.
    unlisted = sorted(documents.keys() - current.keys()) if cluster.describe_limit() else []
    for name in unlisted:
        if dry_run or documents[name] is None:
            cluster.client.policy(name)
    if prune:
        documents |= dict.fromkeys(current.keys() - documents.keys())
    _check_cycles(documents, {name: policy.policy for name, policy in current.items()})
    changes: _Documents = {}
    differences = []
    for name, document in sorted(documents.items()):
        before = current[name].policy if name in current else None
        after = _as_stored(document) if document is not None else None
        if before != after:
            changes[name] = document
            differences.append(_format_difference(name, before, after))
    if changes and not dry_run:
        versions = {name: current[name].version if name in current else 0 for name in changes}
        try:
            cluster.client.set_policies(changes, versions)
        except Conflict:
            for name in unlisted:
                cluster.client.policy(name)
            raise
    click.echo("".join(differences), nl=False)
    if dry_run and changes:
        raise SystemExit(2)


def _as_stored(document: PolicyDocument) -> PolicyDocument:
    """Return the policy that the cluster would show after `document` was set."""
    return to_document(to_policy(document))


@tube.command("groups", short_help="Show the largest groups, and what blocks each.")
@click.argument("tube")
@click.option(
    "--limit",
    "-n",
    type=click.IntRange(1, MAX_GROUPS_LISTED),
    default=20,
    help="Maximum number of groups.",
)
@json_rows("lines")
@cluster_options()
def list_groups(tube: str, limit: int, form: JsonFormat | None, cluster: ClusterClient) -> None:
    """List the groups of TUBE that have the most jobs, and the job that blocks each group.

    To list the jobs of a group, use `raftd jobs TUBE --group NAME`.
    """
    groups = cluster.client.groups(tube, limit=limit)
    if form is not None:
        print_rows(map(msgspec.structs.asdict, groups), form)
    elif groups:
        headings = ("group", "jobs", "ready", "reserved", "blocked", "blocked by")
        print_table(headings, map(_group_row, groups), right=headings[1:-1])
    else:
        click.echo(f"tube {tube!r} has no groups", err=True)


def _group_row(group: GroupStats) -> list[str]:
    counts = (group.jobs, group.ready, group.reserved, group.blocked)
    states = {"reserved": "is reserved", "retry": "waits for a retry", "held": "is dead or buried"}
    blocker = "its reserved jobs" if group.blocked_by else ""
    if group.blocker:
        blocker = f"job {group.blocker}, which {states[group.blocked_by]}"
    return [group.name, *(f"{count:,}" for count in counts), blocker]


#: Reasons why a replay skips jobs, by action.
_SKIP_REASONS = {
    "move": "The destination tube is full, other jobs have their unique keys, the jobs are buried "
    "and require --to or --kick, or their failures have been handled and they require --to",
    "kick": "Other jobs have their unique keys, their failures have been handled, or they are dead "
    "letters, which are already ready",
    "delete": "The jobs no longer exist or are reserved by a worker",
}


@tube.command("replay", short_help="Replay or delete dead letters and buried jobs.")
@click.argument("tube")
@click.option(
    "--to", metavar="TUBE", help="Destination tube.  [default: the source tube of each job]"
)
@click.option("--kick", is_flag=True, help="Make buried jobs ready in TUBE instead of moving them.")
@click.option("--delete", is_flag=True, help="Delete the jobs instead of moving them.")
@click.option("--error", default="", help="Select jobs whose last error contains this text.")
@click.option(
    "--origin", default="", metavar="TUBE", help="Select dead letters with this source tube."
)
@click.option(
    "--older",
    type=Number(0),
    default=0.0,
    metavar="SECONDS",
    help="Minimum time in seconds since a job was dead-lettered or buried.",
)
@click.option(
    "--newer",
    type=Number(0, min_open=True),
    metavar="SECONDS",
    help="Maximum time in seconds since a job was dead-lettered or buried.",
)
@click.option("--dry-run", is_flag=True, help="Print the number of jobs without changing them.")
@cluster_options()
def replay(
    tube: str,
    to: str | None,
    kick: bool,
    delete: bool,
    error: str,
    origin: str,
    older: float,
    newer: float | None,
    dry_run: bool,
    cluster: ClusterClient,
) -> None:
    """Move dead letters from TUBE to their source tubes, and print the count.

    Buried jobs are also selected, but those without a source tube require --to, --kick or --delete.
    Jobs that are dead-lettered or buried while the command runs are not moved. You can interrupt
    the command and run it again.

    Exit with status 1 if jobs were skipped.
    """
    action: Literal["move", "kick", "delete"] = "kick" if kick else "delete" if delete else "move"
    if (to is not None) + kick + delete > 1:
        raise click.UsageError("--to, --kick and --delete cannot be combined")
    count, selection = cluster.client.count_dead(
        tube, error=error, source_tube=origin, older=older, newer=newer
    )
    if dry_run:
        click.echo(count)
        return
    done = skipped = 0
    after: int | None = 0
    with progress_bar("replay") as progress:
        while after is not None:
            step = cluster.client.replay_step(selection, action, to or "", after)
            done, skipped, after = done + step.done, skipped + step.skipped, step.after
            progress(done + skipped, count)
    click.echo(done)
    if skipped:
        raise RaftdError(f"jobs skipped: {skipped}. {_SKIP_REASONS[action]}")


@tube.command("clear", short_help="Delete a tube's jobs in a given state.")
@click.argument("tube")
@click.argument("state", type=click.Choice(["ready", "delayed", "buried"]))
@cluster_options()
def clear(tube: str, state: Literal["ready", "delayed", "buried"], cluster: ClusterClient) -> None:
    """Delete all jobs in TUBE that are in the given state, and print the count.

    Jobs that are put while the command runs may also be deleted. Reserved jobs are not affected.
    Ready jobs include those that their groups block, and delayed jobs include waiting parents.
    """
    click.echo(cluster.client.clear(tube, state))


@tube.command("declare", short_help="Keep a tube even when it is empty.")
@click.argument("tube")
@cluster_options()
def declare(tube: str, cluster: ClusterClient) -> None:
    """Declare TUBE, so that it exists even when it is empty and unused."""
    cluster.client.declare(tube)


@tube.command("undeclare", short_help="Remove the declaration of an empty tube.")
@click.argument("tube")
@cluster_options()
def undeclare(tube: str, cluster: ClusterClient) -> None:
    """Remove the declaration of TUBE. The tube must be empty."""
    cluster.client.undeclare(tube)


@tube.command("pause", short_help="Pause a tube.")
@click.argument("tube")
@click.argument("seconds", type=SECONDS, required=False)
@cluster_options()
def pause(tube: str, seconds: float | None, cluster: ClusterClient) -> None:
    """Prevent reservations from TUBE for SECONDS, or until `raftd tube resume`.

    Running jobs continue, and puts are accepted. A value of 0 resumes the tube.
    """
    cluster.client.pause(tube, seconds)


@tube.command("resume", short_help="Resume a paused tube.")
@click.argument("tube")
@cluster_options()
def resume(tube: str, cluster: ClusterClient) -> None:
    """End the pause of TUBE. Succeed also if it is not paused or does not exist."""
    with suppress(NotAuthorized):  # the user may lack the right to read
        if cluster.client.stats(tube) is None:  # its name may be misspelled
            click.echo(f"tube {tube!r} does not exist, so it is not paused", err=True)
    cluster.client.resume(tube)


def _find_policy(cluster: ClusterClient, tube: str) -> TubePolicy:
    policy = cluster.client.policy(tube)
    if policy is None:
        raise CommandRefused(f"tube {tube!r} has no policy")
    return policy


def _read_policies(file: str) -> _Documents:
    """Return the policies in `file`, keyed by tube name. Raises ConfigError or CommandRefused."""
    from raftd.common.yamlfile import convert_scalars, read_yaml

    tubes = read_yaml(file)
    if not isinstance(tubes, dict) or not tubes:
        raise CommandRefused(
            f"{file} contains no policies: expected a mapping of tube names to policies"
        )
    documents: _Documents = {}
    for name, fields in tubes.items():
        policy = convert_scalars(fields, PolicyDocument | None)
        if policy is not None and not is_tube_name(name):
            raise CommandRefused(f"{file}: invalid tube name {name!r}: must be {TUBE_NAME}")
        try:
            documents[name] = document = parse_document(policy) if policy is not None else None
            if document is not None:
                to_policy(document)
        except ValueError as error:
            raise CommandRefused(f"{file}: tube {name!r}: {error}") from None
    return documents


def _check_cycles(documents: _Documents, current: Mapping[str, PolicyDocument]) -> None:
    """Raise CommandRefused if the dead letter tubes would form a cycle."""

    def policy_after(name: str) -> Policy | None:
        document = documents[name] if name in documents else current.get(name)
        return to_policy(document) if document is not None else None

    for name in documents:
        if forms_cycle(name, policy_after):
            raise CommandRefused(
                f"invalid dead_letter for tube {name!r}: the chain of dead letter tubes "
                "would contain a cycle or exceed the maximum length"
            )


def _format_policy(document: PolicyDocument | None) -> list[str]:
    """Return a policy in YAML, with a line for each field."""
    from raftd.common.yamlfile import to_yaml

    if document is None:
        return []
    return [f"{name}: {to_yaml(value)}" for name, value in msgspec.to_builtins(document).items()]


def _print_policies(policies: Iterable[TubePolicy]) -> None:
    from raftd.common.yamlfile import to_yaml

    for policy in policies:
        lines = _format_policy(policy.policy)
        name = to_yaml(policy.tube)
        click.echo(f"{name}:{'' if lines else ' {}'}  # version {policy.version}")
        notes = {
            field: f"override; the task declares {_format_value(value)}"
            for field, value in find_overrides(policy).items()
        }
        for line in lines:
            note = notes.pop(line.partition(":")[0], "")
            click.echo(f"  {line}  # {note}" if note else f"  {line}")
        for field, note in notes.items():
            click.echo(f"  # no {field}: {note}")


def _format_value(value: object) -> str:
    from raftd.common.yamlfile import to_yaml

    return "none" if value is None else to_yaml(msgspec.to_builtins(value))


def _format_difference(
    name: str, before: PolicyDocument | None, after: PolicyDocument | None
) -> str:
    """Return the changed fields of a policy, marked with - and +."""
    old, new = _format_policy(before), _format_policy(after)
    removed = [f"  -{line}\n" for line in old if line not in new]
    added = [f"  +{line}\n" for line in new if line not in old]
    return "".join([f"{name}:\n", *removed, *added])


@click.command(short_help="List the tubes.")
@click.option(
    "--all", "-a", "lists_all", is_flag=True, help="Include the internal tubes of frameworks."
)
@json_rows("lines")
@cluster_options()
def tubes(lists_all: bool, form: JsonFormat | None, cluster: ClusterClient) -> None:
    """List the tubes with the number of jobs in each state.

    If a tube has groups, a further column counts the jobs that their groups block. These jobs do
    not count as ready. The column `oldest` is the wait of the oldest ready or blocked job.

    A dead job does not count as buried. In a dead letter tube, it also counts as ready, because a
    worker can reserve it.

    The table omits the tubes in which frameworks keep results, bindings, remote control commands
    and events. JSON output always includes them.

    The columns `failed`, `wait` and `run` cover the last five minutes: the share of failed
    attempts, and the median and 95th percentile of the time from ready to reserved and from start
    to end. JSON output has them in `recent`.
    """
    every = list(cluster.client.tubes())
    found = [row for row in every if lists_all or form is not None or not is_internal(row.tube)]
    recent, waited_ms = _request_figures(cluster, [stats.tube for stats in found])
    if form is not None:
        print_rows((tube_fields(row) | {"recent": recent.get(row.tube)} for row in found), form)
        return
    blocked = ["blocked"] if any(stats.groups for stats in found) else []
    counts = ["ready", *blocked, "reserved", "delayed", "buried", "dead", "waiting"]
    headings = ["tube", *counts, "failed", "wait", "run", "oldest", "pause left"]
    rows = (
        _tube_row(stats, counts, recent.get(stats.tube, Figures()), waited_ms.get(stats.tube))
        for stats in found
    )
    print_table(headings, rows, right=headings[1:], has_rule=True)
    if hidden := len(every) - len(found):
        click.echo(f"internal tubes of frameworks: {hidden:,} (list them with --all)", err=True)


def _request_figures(
    cluster: ClusterClient, names: list[str]
) -> tuple[dict[str, Figures], dict[str, int]]:
    """Return the recent figures of the tubes, and the waits of their oldest jobs."""
    recent: dict[str, Figures] = {}
    waited_ms: dict[str, int] = {}
    for start in range(0, len(names), MAX_TUBES_PER_REQUEST):
        request = FiguresRequest(1, names[start : start + MAX_TUBES_PER_REQUEST])
        found = cluster.request(request, FiguresFound)
        recent |= found.tubes
        waited_ms |= found.waited_ms
    return recent, waited_ms


def _tube_row(
    stats: Stats, counts: list[str], figures: Figures, waited_ms: int | None
) -> list[str]:
    fields = describe_tube(stats)
    return [
        stats.tube,
        *(f"{fields[name]:,}" for name in counts),
        "" if figures.failed_share is None else f"{figures.failed_share:.1%}",
        _format_percentiles(figures.wait_p50_s, figures.wait_p95_s),
        _format_percentiles(figures.run_p50_s, figures.run_p95_s),
        "" if waited_ms is None else _format_time(waited_ms / 1000),
        format_pause(stats.pause_left),
    ]


def _format_percentiles(median_s: float | None, high_s: float | None) -> str:
    """Return text such as "12ms/1.5s". It has no spaces, so that it is never wrapped."""
    times_s = [seconds for seconds in (median_s, high_s) if seconds is not None]
    return "/".join(map(_format_time, times_s))


def _format_time(seconds: float) -> str:
    if seconds < 1:
        return f"{seconds * 1000:.0f}ms"
    return f"{seconds:.1f}s" if seconds < 10 else format_duration(seconds).replace(" ", "")
