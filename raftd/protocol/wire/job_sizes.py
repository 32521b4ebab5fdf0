"""The size limits of the new jobs in one request, for the client protocol and HTTP."""

from collections.abc import Sequence
from typing import NamedTuple


class Oversize(NamedTuple):
    """The size limits that a request exceeds."""

    #: The position of the first job that is too large by itself, or None.
    job_index: int | None
    #: Whether the jobs are too large together.
    exceeds_total: bool


def find_oversize(
    sizes: Sequence[int], max_job_size: int, max_total_bytes: int, other_bytes: int = 0
) -> Oversize | None:
    """Return the limits that jobs with bodies of `sizes` bytes exceed, or None if they fit.

    `other_bytes` counts only toward the total, and the total does not limit a single job.
    """
    exceeds_total = len(sizes) > 1 and sum(sizes) + other_bytes > max_total_bytes
    if max(sizes, default=0) > max_job_size:
        job_index = next(index for index, size in enumerate(sizes) if size > max_job_size)
        return Oversize(job_index, exceeds_total)
    return Oversize(None, exceeds_total) if exceeds_total else None
