"""Batching of background deletes (`wait=False`).

Nodes process a batch much faster than separate operations. However, if a job crashes the process,
the unsent deletes are lost, and the cluster records the failed attempt for the wrong job. A client
therefore sends its first deletes separately, so that a repeated crash is attributed correctly.
"""

from __future__ import annotations

from raftd.client.core.pending_requests import Done, find_expired_reservations
from raftd.limits import MAX_CREDIT, MAX_JOBS_PER_OPERATION
from raftd.schema import operations
from raftd.schema import replies as r

#: Number of deletes before batching begins. This equals the maximum prefetch count.
SEPARATE_DELETES = MAX_CREDIT
#: Deletes are batched only while at least this many operations are in flight.
_MIN_IN_FLIGHT_FOR_BATCHING = 4


def can_batch(delete: operations.Delete) -> bool:
    """Return whether a delete has neither a result nor the report of an error."""
    reports = delete.reports.values() if delete.reports else ()
    return not (delete.result or (reports and any(one.error or one.traceback for one in reports)))


class DeleteBatch:
    """Pending deletes that will be sent as one operation."""

    def __init__(self) -> None:
        self.callbacks: dict[operations.JobAndToken, Done] = {}
        self._reports: dict[int, operations.AttemptReport] = {}
        self._total = 0

    def add(self, delete: operations.Delete, done: Done) -> None:
        """Add the delete of one job, for which `can_batch` is true."""
        self.callbacks[delete.jobs[0]] = done
        if delete.reports:
            self._reports |= delete.reports
        self._total += 1

    @property
    def has_started(self) -> bool:
        """Whether the first deletes, which are sent separately, are over."""
        return self._total > SEPARATE_DELETES

    def is_due(self, in_flight: int) -> bool:
        """Return whether to send the batch, given the number of operations in flight."""
        return (
            in_flight < _MIN_IN_FLIGHT_FOR_BATCHING
            or self._total <= SEPARATE_DELETES
            or len(self.callbacks) >= MAX_JOBS_PER_OPERATION
        )

    def take(self) -> tuple[operations.Delete, Done]:
        """Empty the batch. Return its operation, and a callback that splits the reply by job."""
        callbacks, self.callbacks = self.callbacks, {}
        reports, self._reports = self._reports, {}

        def reply_received(reply: object) -> None:
            missed = set(find_expired_reservations(callbacks, reply))
            for (id, token), done in callbacks.items():
                done(r.UnchangedJobs([id] if (id, token) in missed else []) if missed else reply)

        return operations.Delete(list(callbacks), reports=reports or None), reply_received
