"""The progress of a long task, and lists of ids in its messages."""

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
