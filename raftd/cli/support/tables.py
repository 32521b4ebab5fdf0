"""Tables of text. Rich's own tables take too long to lay out for a listing of 1,000 rows."""

from collections.abc import Iterable, Sequence
from functools import cache
from itertools import zip_longest

import click
lazy from rich.cells import cell_len
lazy from rich.text import Text

from raftd.cli.support.output import create_console, printable_text
lazy from raftd.common.terminal.console_width import ensure_width

#: The margin on each side of a table with a rule.
_MARGIN = "  "


def print_table(
    headings: Iterable[str],
    rows: Iterable[Iterable[object]],
    right: Sequence[str] = (),
    has_rule: bool = False,
    gap: int = 2,
) -> None:
    """Print a table. With `has_rule`, it has margins, wider gaps and a line below the headings."""
    console, margin = ensure_width(create_console()), _MARGIN * has_rule
    width = console.width - 2 * len(margin)
    heading, *lines = format_table(headings, rows, right, width, gap + has_rule, margin)
    if has_rule:
        click.echo()
        lines = [" " + "─" * max(map(_measure, [heading, *lines])), *lines, ""]
    console.out(heading, style="bold")
    if lines:
        click.echo("\n".join(lines))


def format_table(
    headings: Iterable[str],
    rows: Iterable[Iterable[object]],
    right: Sequence[str],
    width: int,
    gap: int = 1,
    indent: str = "",
) -> list[str]:
    """Return the text of the headings and of each row. Long cells are wrapped, never truncated.

    `right` contains the headings of the right-aligned columns, and `gap` is the number of spaces
    between columns. `width` excludes the `indent`.
    """
    cells = [[printable_text(str(cell)) for cell in row] for row in (headings, *rows)]
    widths = [min(width, max(map(_measure, column))) for column in zip(*cells, strict=True)]
    spare = width - gap * (len(widths) - 1)
    if sum(widths) > spare and sum(map(_measure_words, zip(*cells, strict=True))) > spare:
        gap = 1  # narrow gaps are easier to read than broken names and numbers
    # A column keeps room for one wide character.
    while sum(widths) + gap * (len(widths) - 1) > width and max(widths) > 2:
        widths[widths.index(max(widths))] -= 1
    justifiers = [str.rjust if heading in right else str.ljust for heading in cells[0]]

    def format_line(texts: Sequence[str]) -> str:
        padded = [
            justify(text, width + len(text) - _measure(text))
            for justify, text, width in zip(justifiers, texts, widths, strict=True)
        ]
        return (indent + (" " * gap).join(padded)).rstrip()

    wrapped = (map(_wrap, row, widths, strict=True) for row in cells)
    return ["\n".join(map(format_line, zip_longest(*row, fillvalue=""))) for row in wrapped]


def _measure(text: str) -> int:
    """Return the number of terminal columns that the longest line of a text takes."""
    if text.isascii() and "\n" not in text:
        return len(text)
    return max(map(cell_len, text.split("\n")))


def _measure_words(texts: Iterable[str]) -> int:
    """Return the width of the longest word."""
    return max(map(_measure, " ".join(texts).split()), default=0)


def _wrap(text: str, width: int) -> list[str]:
    if _measure(text) <= width:
        return text.split("\n")
    return [
        line.plain.rstrip() for line in Text(text).wrap(_find_console(), width, overflow="fold")
    ]


#: Rich needs a console to wrap a text, but uses none of its settings.
_find_console = cache(create_console)
