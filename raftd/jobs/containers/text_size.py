"""The size of strings that clients choose."""

from collections.abc import Iterable


def text_bytes(text: str) -> int:
    """Return an upper bound on the memory for the characters of `text`.

    Python uses up to four bytes for every character of a string that is not ASCII.
    """
    return len(text) if text.isascii() else 4 * len(text)


def header_bytes(headers: Iterable[tuple[str, str]]) -> int:
    """Return an upper bound on the size of all names and values, in memory and in UTF-8."""
    return text_bytes("".join(map("".join, headers))) if headers else 0
