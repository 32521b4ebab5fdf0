"""`raftd demo`: show that no job is lost when leaders fail."""

import click

from raftd.cli.support.output import create_console


@click.command(short_help="Demonstrate that no job is lost when leaders fail.")
def demo() -> None:
    """Start three nodes, put and process jobs, kill the leader twice, and count lost jobs.

    The demo runs for about 30 seconds.

    Exit with status 0 if every acknowledged job was processed exactly once.
    """
    from raftd.cli.testing.demo_runner import Demo

    is_ok = Demo(create_console()).run()
    raise SystemExit(0 if is_ok else 1)
