"""Output of commands: JSON, fields and progress bars."""

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Literal

import click
import msgspec
lazy from rich.console import Console

from raftd.cli.support.argument_types import Decorator, combine_options
from raftd.common.reporting import Progress, printable, printable_json

#: Output width for pipes and files, large enough to prevent line wrapping.
_PIPE_WIDTH = 10_000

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
    other: JsonFormat = "array" if default == "lines" else "lines"
    return combine_options(
        click.option("--json", "form", flag_value=default, help=_HELP[default]),
        click.option(f"--json-{other}", "form", flag_value=other, help=_HELP[other]),
    )


def print_json(value: object, is_indented: bool = False) -> None:
    """Print a value as JSON in UTF-8, with escape sequences for unprintable characters."""
    text = printable_json(value)
    click.echo((msgspec.json.format(text) if is_indented else text).encode())


def print_rows(rows: Iterable[object], form: JsonFormat, is_indented: bool = False) -> None:
    """Print several objects. With `is_indented`, an array is printed with line breaks."""
    if form == "array":
        print_json([*rows], is_indented)
        return
    for row in rows:
        print_json(row)


def stream_rows(rows: Iterable[object], form: JsonFormat) -> None:
    """Print objects without collecting them first. An array is closed even if `rows` raises."""
    if form != "array":
        print_rows(rows, form)
        return
    click.echo(b"[", nl=False)
    try:
        for position, row in enumerate(rows):
            click.echo(f"{',' if position else ''}{printable_json(row)}".encode(), nl=False)
    finally:
        click.echo(b"]")


def rename_fields[T](fields: Mapping[str, T], names: Mapping[str, str]) -> dict[str, T]:
    """Return a copy of `fields` in which each key of `names` is replaced with its value."""
    return {names.get(name, name): value for name, value in fields.items()}


def format_size(count: float) -> str:
    """Format a byte count with two or three digits and a unit."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 10 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def printable_text(text: str) -> str:
    """Replace control characters other than line feeds."""
    return text if text.isprintable() else "\n".join(map(printable, text.split("\n")))


def print_fields(fields: Mapping[str, object], min_width: int = 0) -> None:
    """Print a line for each field. The name column is at least `min_width` characters wide."""
    width = max(min_width, max(map(len, fields)) + 2)
    for name, value in fields.items():
        text = "" if value is None else printable(str(value))
        click.echo(f"{name.replace('_', ' '):{width}}{text}".rstrip())


def create_console() -> Console:
    """Return a Rich console for standard output."""
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = _PIPE_WIDTH
    return console


@contextmanager
def progress_bar(label: str, in_bytes: bool = False) -> Iterator[Progress]:
    """Context manager that shows a progress bar on standard error if it is a terminal."""
    from rich import progress

    console = Console(stderr=True)
    with progress.Progress(
        label,
        progress.BarColumn(),
        progress.DownloadColumn() if in_bytes else progress.MofNCompleteColumn(),
        progress.TimeRemainingColumn(),
        console=console,
        transient=True,
        redirect_stdout=sys.stdout.isatty(),
        disable=not console.is_terminal,
    ) as bar:
        task = bar.add_task(label, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)
