"""The commands that are not available on macOS or Windows."""

from __future__ import annotations

import sys

import click

from raftd.errors import CommandRefused, describe_linux_requirement

#: Commands that start nodes or write to data directories. `serve` has its own check.
_LINUX_COMMANDS = ("restore", "recover", "bench", "chaos", "demo")
#: Commands that need the file locks or signals of Unix.
_UNIX_COMMANDS = ("serve", "backup", "log", "sim")


def disable_unavailable_commands(main: click.Group) -> None:
    """Make the commands that cannot run on this system fail with a message. --help still works."""
    if sys.platform != "linux":
        _disable(main, "", _LINUX_COMMANDS + (_UNIX_COMMANDS if sys.platform == "win32" else ()))


def _disable(command: click.Command, path: str, names: tuple[str, ...]) -> None:
    def refuse(**arguments: object) -> None:
        if click.get_current_context().invoked_subcommand is None:
            raise CommandRefused(describe_linux_requirement(f"`raftd {path}`"))

    if path.partition(" ")[0] in names:
        command.callback = refuse
    for name, subcommand in getattr(command, "commands", {}).items():
        _disable(subcommand, f"{path} {name}".lstrip(), names)
