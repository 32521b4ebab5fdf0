"""`raftd attention`: the tubes, schedules and nodes that need attention."""

import sys
from collections.abc import Iterable, Iterator

import click
from msgspec.structs import asdict

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import JsonFormat, json_rows, print_rows
from raftd.client.calls.rights import ReadRights
from raftd.common.errors import CommandRefused
from raftd.common.reporting import printable
from raftd.common.terminal.diagnostics import handle_errors, print_error
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import (
    AttentionFound,
    AttentionRequest,
    ConcernInfo,
    UsersFound,
    WhoAmIRequest,
)

#: The exit statuses of monitoring plugins.
_STATUSES = {"warning": 1, "critical": 2}


@click.command(short_help="Show what needs attention.")
@json_rows("lines")
@cluster_options()
def attention(form: JsonFormat | None, cluster: ClusterClient) -> None:
    """List the tubes, schedules and nodes that need attention, worst first, as the dashboard does.

    Exit with status 2 if a symptom is critical or the cluster is unavailable, 1 for a warning, and
    otherwise 0. If nothing needs attention, print nothing unless the output is a terminal, so that
    cron sends no mail.
    """
    with handle_errors(_STATUSES["critical"]):
        found = cluster.request(AttentionRequest(1), AttentionFound)
        while not found.has_leader and cluster.use_next_node():
            found = cluster.request(AttentionRequest(1), AttentionFound)
        if found.has_leader and not found.concerns:
            _check_can_see_concerns(cluster)
    if form is not None:
        print_rows(map(_to_fields, found.concerns), form)
    else:
        for line in describe_concerns(found.concerns):
            click.echo(line)
        if found.has_more:
            click.echo(f"Only the worst {len(found.concerns)} are listed.")
        if found.has_leader and not found.concerns and sys.stdout.isatty():
            click.echo(f"Nothing needs attention{cluster.describe_limit()}.")
    if not found.has_leader:
        print_error("the cluster has no leader, so the list may be outdated")
        raise SystemExit(_STATUSES["critical"])
    levels = (concern.symptoms[0].level for concern in found.concerns)
    raise SystemExit(max((_STATUSES.get(level, 0) for level in levels), default=0))


def _check_can_see_concerns(cluster: ClusterClient) -> None:
    """Raise CommandRefused if an empty list means nothing, because the user can read no tube."""
    for user in cluster.request(WhoAmIRequest(1), UsersFound).users:
        if not any(grant.right in (Right.READ, Right.OPERATE) for grant in user.grants):
            raise CommandRefused(ReadRights(user.name, granted=()).find_gap())


def describe_concerns(concerns: Iterable[ConcernInfo], is_brief: bool = False) -> Iterator[str]:
    """Yield a line for each concern. Unless `is_brief`, add its other symptoms and the advice."""
    for concern in concerns:
        worst, *others = (f"{item.text} {item.detail}".strip() for item in concern.symptoms)
        level = concern.symptoms[0].level.upper()
        yield printable(f"{level} {concern.subject} {concern.name}: {worst}")
        if not is_brief:
            advice = dict.fromkeys(item.advice for item in concern.symptoms if item.advice)
            yield from (printable(f"  {text}") for text in (*others, *advice))


def _to_fields(concern: ConcernInfo) -> dict[str, object]:
    symptoms = list(map(asdict, concern.symptoms))
    return asdict(concern) | {"level": concern.symptoms[0].level, "symptoms": symptoms}
