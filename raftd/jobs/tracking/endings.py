"""The outcomes of the jobs that were removed most recently.

A client that waits for a job learns its outcome from this table, even if the job ended before the
request arrived, or while the client moved to another node.
"""

from __future__ import annotations

from typing import get_args

from raftd.schema.replies import JobOutcome

#: Number of endings after which the older generation is discarded. The table therefore has at least
#: this many of the latest endings, and uses up to 5 MB.
GENERATION_SIZE = 1 << 15

#: For each outcome, the tube of each job by id. Most endings thereby need no object of their own.
Generation = dict[JobOutcome, dict[int, str]]


def _new_generation() -> Generation:
    return {outcome: {} for outcome in get_args(JobOutcome)}


class Endings:
    """Two generations of endings. Discarding a generation is cheaper than evicting each ending."""

    def __init__(self) -> None:
        self.older = _new_generation()
        self.newer = _new_generation()
        self.newer_count = 0

    def add(self, id: int, tube: str, outcome: JobOutcome) -> None:
        if self.newer_count >= GENERATION_SIZE:
            self.older, self.newer, self.newer_count = self.newer, _new_generation(), 0
        self.newer[outcome][id] = tube
        self.newer_count += 1

    def forget(self, id: int) -> None:
        """Remove the ending of a job that has been restored."""
        for tubes in self.older.values():
            tubes.pop(id, None)
        for tubes in self.newer.values():
            self.newer_count -= tubes.pop(id, None) is not None

    def find(self, id: int) -> tuple[str, JobOutcome] | None:
        """Return the tube and outcome of a job, or None if it has not ended recently."""
        for generation in (self.newer, self.older):
            for outcome, tubes in generation.items():
                if id in tubes:
                    return tubes[id], outcome
        return None
