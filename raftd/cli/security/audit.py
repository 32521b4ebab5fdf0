"""`raftd audit`: the audit log of a cluster."""

from itertools import islice

import click
import msgspec

from raftd.cli.security.access_requests import read_audit_log
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.output import JsonFormat, json_rows, print_rows, rename_fields
from raftd.cli.support.tables import print_table
from raftd.cli.support.times import format_span


@click.command(short_help="Show the audit log.")
@click.option(
    "--limit", "-n", default=50, type=click.IntRange(1, 100_000), help="Maximum number of records."
)
@click.option(
    "--by", metavar="USER", help="Show only changes made by this user.  [default: all users]"
)
@cluster_options()
@json_rows("lines")
def audit(limit: int, by: str | None, cluster: ClusterClient, form: JsonFormat | None) -> None:
    """Show changes to users, grants, members, policies, schedules and tubes, newest first.

    For jobs that were deleted or cancelled in bulk, `jobs` is their number.

    The cluster keeps the last 10,000 user, grant and membership changes, and the last 10,000 other
    changes.
    """
    selected = (record for record in read_audit_log(cluster) if by in (None, record.user))
    records = list(islice(selected, limit))
    if form is not None:
        rows = map(msgspec.structs.asdict, records)
        print_rows((rename_fields(row, {"index": "entry"}) for row in rows), form)
        return
    cells = (
        (
            format_span(record.ago_ms) if record.ago_ms >= 1_000 else "now",
            record.user or "-",
            record.what,
            record.to,
            record.node,
            record.index,
            f"{record.jobs:,}" if record.jobs else "",
        )
        for record in records
    )
    print_table(("age", "user", "action", "target", "node", "entry", "jobs"), cells)
