"""The erasures that a node has yet to apply to the errors in its observations."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftd.server.node.monitoring.job_counts import EndedJob


class Erasure(NamedTuple):
    """The erasure that has ended in the log's `entry`, at log time `at_ms`.

    `selects` receives the id, the tube and the lineage of a job. A node that has received a
    snapshot instead of that entry does not know the conditions, and forgets all earlier errors.
    """

    entry: int
    at_ms: int
    selects: Callable[[int, str, bytes], bool] = lambda id, tube, lineage: True

    def covers(self, at_ms: int, id: int, tube: str, lineage: bytes) -> bool:
        return at_ms <= self.at_ms and self.selects(id, tube, lineage)


def erase_errors(jobs: Iterable[EndedJob], tube: str, erasures: list[Erasure]) -> None:
    """Remove the errors of the erased jobs."""
    for job in jobs:
        if job.error and any(
            each.covers(job.at_ms, job.id, tube, job.lineage) for each in erasures
        ):
            job.error, job.lineage = "", b""
