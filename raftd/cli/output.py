"""JSON output: the `--json` options and field aliases."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

import click
import msgspec

from raftd.cli.common import Callback, Decorator

#: Option for commands that print a single object.
json_object = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")


#: Output format for multiple objects.
JsonFormat = Literal["lines", "array"]
_HELP: dict[JsonFormat, str] = {
    "lines": "Print one JSON object per line.",
    "array": "Print one JSON array.",
}


def json_rows(default: JsonFormat) -> Decorator:
    """Return a decorator that adds `--json`, and `--json-lines` or `--json-array`.

    `--json` selects the format `default`, and the second option selects the other format. The
    command receives the format as the argument `form`, which is None if neither is given.
    """

    def decorator(command: Callback) -> Callback:
        for form in sorted(_HELP, key=default.__eq__):  # `--help` shows the last one first
            name = "--json" if form == default else f"--json-{form}"
            command = click.option(name, "form", flag_value=form, help=_HELP[form])(command)
        return command

    return decorator


def print_json(value: object, is_indented: bool = False) -> None:
    text = msgspec.json.encode(value)
    click.echo(msgspec.json.format(text) if is_indented else text)


def print_rows(rows: Iterable[object], form: JsonFormat, is_indented: bool = False) -> None:
    """Print several objects. With `is_indented`, an array is printed with line breaks."""
    if form == "array":
        print_json([*rows], is_indented)
        return
    for row in rows:
        print_json(row)


def with_aliases(fields: Mapping[str, Any], aliases: Mapping[str, str]) -> dict[str, Any]:
    """Return the fields, with each aliased field repeated under its alias."""
    return {**fields, **{alias: fields[name] for name, alias in aliases.items() if name in fields}}
