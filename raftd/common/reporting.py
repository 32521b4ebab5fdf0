"""The progress of a long task, and ids, durations, commands and untrusted text in messages."""

import json
import re
import shlex
from collections.abc import Callable, Collection
from itertools import groupby

import msgspec

#: Called with the amount of completed work and the total, which is None if it is unknown.
Progress = Callable[[int, int | None], None]

#: Characters that msgspec does not escape, and that may not be printable.
_BEYOND_PRINTABLE_ASCII = re.compile(r"[^\x00-\x7e]")


def describe_jobs(ids: Collection[int]) -> str:
    """Return text such as "job 4" or "jobs 4, 7-20"."""
    ranges = []
    for _, group in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]):
        first, *rest = (id for _, id in group)
        ranges.append(f"{first}-{rest[-1]}" if rest else str(first))
    return f"{'job' if len(ids) == 1 else 'jobs'} {', '.join(ranges)}"


def format_command(*arguments: object) -> str:
    """Return a `raftd` command that a user can paste into a POSIX shell.

    Use this for every command that contains a value, because names can contain `;`, `$` and `(`.

    >>> print(format_command("tube", "clear", "results;shop", "ready"))
    raftd tube clear 'results;shop' ready
    """
    return shlex.join(["raftd", *map(str, arguments)])


def format_exact_seconds(seconds: float) -> str:
    """Format a duration to the millisecond. The format `g` would use an exponent from 12 days on.

    >>> format_exact_seconds(2_592_000), format_exact_seconds(0.25)
    ('2592000 s', '0.25 s')
    """
    return f"{seconds:.3f}".rstrip("0").rstrip(".") + " s"


def printable(text: str) -> str:
    """Replace control characters so that the text is safe to print on a terminal."""
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else "?" for letter in text)


def printable_json(value: object) -> str:
    """Return a value as JSON, with escape sequences for unprintable characters."""
    text = msgspec.json.encode(value).decode()
    return text if text.isprintable() else _BEYOND_PRINTABLE_ASCII.sub(_escape_in_json, text)


def _escape_in_json(match: re.Match[str]) -> str:
    return match[0] if match[0].isprintable() else json.dumps(match[0]).strip('"')
