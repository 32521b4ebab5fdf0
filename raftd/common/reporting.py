"""The progress of a long task, and ids and untrusted text in messages."""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import groupby

#: Called with the amount of completed work and the total, which is None if it is unknown.
Progress = Callable[[int, int | None], None]


def describe_jobs(ids: Collection[int]) -> str:
    """Return text such as "job 4" or "jobs 4, 7-20"."""
    ranges = []
    for _, group in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]):
        first, *rest = (id for _, id in group)
        ranges.append(f"{first}-{rest[-1]}" if rest else str(first))
    return f"{'job' if len(ids) == 1 else 'jobs'} {', '.join(ranges)}"


def printable(text: str) -> str:
    """Replace control characters so that the text is safe to print on a terminal."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)
