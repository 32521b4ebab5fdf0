"""`raftd stats`: the statistics of one tube, or the totals of all tubes."""

import math

import click
from msgspec.structs import asdict

from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import describe_tube, format_numbers, format_pause, tube_fields
from raftd.cli.support.output import json_object, print_fields, print_json
from raftd.common.errors import CommandRefused


@click.command(short_help="Show tube statistics.")
@click.argument("tube", required=False)
@json_object
@cluster_options()
def stats(tube: str | None, as_json: bool, cluster: ClusterClient) -> None:
    """Show statistics for TUBE, or totals for all tubes that you can read.

    Exit with status 1 if the tube does not exist. For node statistics, see `raftd status`.
    """
    if tube is not None:
        tube_stats = cluster.client.stats(tube)
        if tube_stats is None:
            raise CommandRefused(f"tube {tube!r} does not exist")
        fields = tube_fields(tube_stats) if as_json else describe_tube(tube_stats)
        if not as_json and math.isinf(tube_stats.pause_left):
            fields["pause_left"] = format_pause(tube_stats.pause_left)
    else:
        fields = {"tubes": 0}
        for tube_stats in cluster.client.tubes():
            fields["tubes"] += 1
            for name, value in (asdict if as_json else describe_tube)(tube_stats).items():
                if name not in ("tube", "pause_left", "policy_version"):
                    fields[name] = fields.get(name, 0) + value
    if as_json:
        print_json(fields)
    else:
        print_fields(format_numbers(fields))
