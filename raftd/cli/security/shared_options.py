"""The options and arguments that several commands for users share."""

import os

import click

from raftd.cli.support.argument_types import combine_options
from raftd.protocol.schema.users import ALL_TUBES, Right

_RIGHTS = click.Choice([right.value for right in Right])


def _parse_rights(ctx: click.Context, param: click.Parameter, value: str) -> list[Right]:
    return [Right(_RIGHTS.convert(name.strip(), param, ctx)) for name in value.split(",")]


def _parse_tubes(ctx: click.Context, param: click.Parameter, value: tuple[str, ...]) -> list[str]:
    if not value and ctx.params.get("right") != [Right.OPERATE]:
        raise click.MissingParameter(ctx=ctx, param=param, message="for all tubes, use '*'")
    if len(value) > 1 and value[0] in _RIGHTS.choices:
        raise click.BadParameter(f"{value[0]!r} is a right: separate rights with commas")
    if len(value) > 1 and all(map(os.path.lexists, value)):
        raise click.BadParameter(
            "these are the names of files: quote a pattern, so that the shell does not expand it, "
            "or name one tube at a time"
        )
    return list(value) or [ALL_TUBES]


#: The arguments that identify grants. `right` and `tubes` are lists.
grant_arguments = combine_options(
    click.argument("user"),
    click.argument("right", callback=_parse_rights, metavar="RIGHT[,RIGHT]..."),
    click.argument("tubes", nargs=-1, callback=_parse_tubes, metavar="TUBES..."),
)
out_option = click.option(
    "--out",
    type=click.Path(dir_okay=False),
    help="New file to write the token to, readable only by you.  [default: print the token]",
)
force_option = click.option(
    "--force", is_flag=True, help="Continue even if this leaves no operator who can log in."
)
