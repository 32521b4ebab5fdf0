"""`raftd serve`: run a node in the foreground."""

import os
import signal

import click

from raftd.server.daemon.options import DESCRIPTION, OPTIONS


@click.command(
    short_help="Start a node.",
    help=f"{DESCRIPTION}\n\nThe node logs to standard error. It exits with status 0 when it is "
    "stopped or removed from the cluster, 1 if it cannot start, and 70 after a fatal error.",
    params=[
        click.Option(
            [f"--{name}", f"-{letter}"] if letter else [f"--{name}"],
            metavar=metavar,
            is_flag=True if metavar is None else None,
            help=help,
        )
        for name, metavar, help, letter in OPTIONS
    ],
)
def serve(**arguments: object) -> None:
    # The first process of a container ignores a signal that has no handler, so a node that
    # receives SIGTERM while it starts would keep running.
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    from raftd.server.tap import Options, run

    options = Options()
    options.update({name.replace("_", "-"): value for name, value in arguments.items()})
    options.postOptions()
    run(options)
