"""Table width in command output."""

from rich.console import Console

_MIN_COLUMNS = 120


def ensure_width(console: Console) -> Console:
    """Widen the console to at least `_MIN_COLUMNS` characters, and return it.

    A narrow terminal then wraps long table rows instead of showing truncated columns.
    """
    if console.width < _MIN_COLUMNS:
        console.width = _MIN_COLUMNS
    return console
