"""`raftd chaos`: test real nodes under random faults."""

import click

from raftd.cli.support.output import create_console
from raftd.common.terminal.number_options import Number


@click.command(short_help="Test real nodes under random faults.")
@click.option("--minutes", "-m", default=1.0, type=Number(0.05, 1_440), help="Duration in minutes.")
def chaos(minutes: float) -> None:
    """Kill, pause, partition and slow down three nodes on this machine while clients use them.

    Afterwards, check every reply against the committed log.

    Exit with status 1 if a job was lost, duplicated or out of order, or if there were too few
    replies to be conclusive.
    """
    from raftd.lab.chaos.run import run

    is_ok = run(minutes, create_console())
    raise SystemExit(0 if is_ok else 1)
