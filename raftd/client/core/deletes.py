"""Batching of background deletes (`wait=False`).

Deletes without a result become one operation. The others only share a write, and the node applies
them as a run. Both are much faster than separate requests. However, if a job crashes the process,
the unsent deletes are lost, and the cluster records the failed attempt for the wrong job. A client
therefore sends its first deletes separately, so that a repeated crash is attributed correctly.
"""

from raftd.client.core.pending_requests import Done, find_expired_reservations
from raftd.common.limits import MAX_CREDIT, MAX_JOBS_PER_OPERATION, SMALL_RESULT_BYTES
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r

#: Number of deletes before batching begins. This equals the maximum prefetch count.
SEPARATE_DELETES = MAX_CREDIT
#: Deletes are batched only while at least this many operations are in flight.
_MIN_IN_FLIGHT_FOR_BATCHING = 4


def can_batch(delete: operations.Delete) -> bool:
    """Return whether a delete has no large or unsent result, read signals or reported error."""
    if delete.reports and any(one.error or one.traceback for one in delete.reports.values()):
        return False
    return len(delete.result) <= SMALL_RESULT_BYTES and not (delete.unsent or delete.read_signals)


class DeleteBatch:
    """Pending deletes that will be sent together."""

    def __init__(self) -> None:
        self.count = 0
        self._callbacks: dict[operations.JobAndToken, Done] = {}
        self._with_results: list[tuple[operations.Delete, Done]] = []
        self._reports: dict[int, operations.AttemptReport] = {}
        self._total = 0
        #: Whether all deletes without a result state that their jobs have read no signal.
        self._reports_signals = True

    def add(self, delete: operations.Delete, done: Done) -> bool:
        """Add the delete of one job. Return False if it must be sent on its own."""
        self._total += 1
        if not can_batch(delete) or (delete.result and not self.has_started):
            return False
        if delete.result:
            self._with_results.append((delete, done))
        else:
            self._callbacks[delete.jobs[0]] = done
            self._reports_signals &= delete.read_signals is not None
            if delete.reports:
                self._reports |= delete.reports
        self.count += 1
        return True

    @property
    def has_started(self) -> bool:
        """Whether the first deletes, which are sent separately, are over."""
        return self._total > SEPARATE_DELETES

    def is_due(self, in_flight: int) -> bool:
        """Return whether to send the batch, given the number of operations in flight."""
        return (
            in_flight < _MIN_IN_FLIGHT_FOR_BATCHING
            or self._total <= SEPARATE_DELETES
            or self.count >= MAX_JOBS_PER_OPERATION
        )

    def take(self) -> list[tuple[operations.Delete, Done]]:
        """Empty the batch. Return its operations, with the callbacks for their replies."""
        deletes, self._with_results, self.count = self._with_results, [], 0
        return [*deletes, self._merge()] if self._callbacks else deletes

    def _merge(self) -> tuple[operations.Delete, Done]:
        """Return the deletes without results as one, and a callback that splits its reply."""
        callbacks, self._callbacks = self._callbacks, {}
        reports, self._reports = self._reports, {}
        read: operations.ReadSignals | None = {} if self._reports_signals else None
        self._reports_signals = True

        def reply_received(reply: object) -> None:
            missed = set(find_expired_reservations(callbacks, reply))
            for (id, token), done in callbacks.items():
                done(r.UnchangedJobs([id] if (id, token) in missed else []) if missed else reply)

        return operations.Delete(list(callbacks), b"", reports or None, "", read), reply_received
