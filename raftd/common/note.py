"""Log messages from modules that perform no I/O."""

from typing import NamedTuple


class Note(NamedTuple):
    """A message for the log and for `/events`. Warnings require operator action."""

    text: str
    is_warning: bool = False
