"""Table width in command output."""

from __future__ import annotations

from rich.console import Console

_MIN_COLUMNS = 120


def ensure_width(console: Console) -> Console:
    """Make the console wide enough for all columns of a table, and return it.

    On narrow terminals, long lines are wrapped. Pipes and files have no width limit.
    """
    if console.width < _MIN_COLUMNS:
        console.width = _MIN_COLUMNS
    return console
