"""`raftd audit`: the audit log of a cluster."""

from __future__ import annotations

import click
import msgspec

from raftd.cli.support.cluster_options import ClusterClient, admin_options
from raftd.cli.support.output import (
    JsonFormat,
    build_table,
    json_rows,
    print_rows,
    print_table,
    with_aliases,
)
from raftd.cli.support.times import format_span
from raftd.wire.client import AuditFound, AuditRecord, AuditRequest


@click.command(short_help="Show the audit log.")
@click.option(
    "--limit", "-n", default=50, type=click.IntRange(1, 100_000), help="Maximum number of records."
)
@click.option(
    "--by", metavar="USER", help="Show only changes made by this user.  [default: all users]"
)
@admin_options()
@json_rows("lines")
def audit(limit: int, by: str | None, cluster: ClusterClient, form: JsonFormat | None) -> None:
    """Show changes to users, grants, members, policies, schedules and tubes, newest first.

    The cluster keeps the last 10,000 user, grant and membership changes, and the last 10,000 other
    changes.
    """
    records = _request_records(cluster, limit, by)
    if form is not None:
        rows = map(msgspec.structs.asdict, records)
        print_rows((with_aliases(row, {"index": "entry"}) for row in rows), form)
        return
    cells = (
        (
            format_span(record.ago_ms) if record.ago_ms >= 1_000 else "now",
            record.user or "-",
            record.what,
            record.to,
            record.node,
            record.index,
        )
        for record in records
    )
    print_table(build_table(("age", "user", "action", "target", "node", "entry"), cells, gap=2))


def _request_records(cluster: ClusterClient, limit: int, by: str | None) -> list[AuditRecord]:
    records: list[AuditRecord] = []
    before, has_more = 0, True
    while has_more and len(records) < limit:
        page = cluster.request(AuditRequest(1, before, 1_000), AuditFound)
        records += [record for record in page.records if by in (None, record.user)]
        has_more = page.has_more
        before = page.records[-1].number if page.records else 0
    return records[:limit]
