"""The options that the commands for a reserved job share."""

from __future__ import annotations

import click

from raftd.cli.support.values import ID, PRIORITY

token_option = click.option(
    "--token", type=ID, required=True, help="Token printed by `raftd reserve` for the job."
)
priority_option = click.option(
    "--priority", type=PRIORITY, help="New priority; 0 is the most urgent."
)
error_option = click.option("--error", default="", help="Error message to store with the job.")
