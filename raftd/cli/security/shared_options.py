"""The options and arguments that several commands for users share."""

from __future__ import annotations

import click

from raftd.cli.support.values import Callback
from raftd.schema.users import Right


def _parse_tubes(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    if value is None and ctx.params.get("right") != "operate":
        raise click.MissingParameter(ctx=ctx, param=param, message="for all tubes, use '*'")
    return value or "*"


def grant_arguments(command: Callback) -> Callback:
    """Add the arguments that identify a grant."""
    user = click.argument("user")
    right = click.argument("right", type=click.Choice([right.value for right in Right]))
    tubes = click.argument("tubes", required=False, callback=_parse_tubes, metavar="TUBES")
    return user(right(tubes(command)))


out_option = click.option(
    "--out",
    type=click.Path(dir_okay=False),
    help="New file to write the token to, readable only by you.  [default: print the token]",
)


force_option = click.option(
    "--force",
    is_flag=True,
    help="Continue even if this leaves no operator who can log in.",
)
