"""Batching of background deletes (`wait=False`).

The deletes with a result become one operation, and so do those without. This is much faster than
separate requests. However, if a job crashes the process, the unsent deletes are lost, and the
cluster records the failed attempt for the wrong job. A client therefore sends its first deletes
separately, so that a repeated crash is attributed correctly.
"""

from raftd.client.core.pending_requests import Done, find_expired_reservations
from raftd.common.limits import MAX_CREDIT, MAX_JOBS_PER_OPERATION, SMALL_RESULT_BYTES
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import RESULTS_LEVEL

#: Number of deletes before batching begins. This equals the maximum prefetch count.
SEPARATE_DELETES = MAX_CREDIT
#: Deletes are batched only while at least this many operations are in flight.
_MIN_IN_FLIGHT_FOR_BATCHING = 4
#: A batch is sent when its results have this many bytes.
_MAX_RESULT_BYTES = 256 << 10

type _Pending = tuple[operations.Delete, Done]


def can_batch(delete: operations.Delete) -> bool:
    """Return whether a delete has no large or unsent result, read signals or reported error."""
    if delete.reports and any(one.error or one.traceback for one in delete.reports.values()):
        return False
    return len(delete.result) <= SMALL_RESULT_BYTES and not (delete.unsent or delete.read_signals)


class DeleteBatch:
    """Pending deletes that will be sent together."""

    def __init__(self) -> None:
        self.count = 0
        self._with_results: list[_Pending] = []
        self._others: list[_Pending] = []
        self._result_bytes = 0
        self._total = 0

    def add(self, delete: operations.Delete, done: Done, level: int) -> bool:
        """Add the delete of one job. Return False if it must be sent on its own."""
        self._total += 1
        if not can_batch(delete):
            return False
        if delete.result:
            if not self.has_started or level < RESULTS_LEVEL:
                return False
            self._with_results.append((delete, done))
            self._result_bytes += len(delete.result)
        else:
            self._others.append((delete, done))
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
            or self._result_bytes >= _MAX_RESULT_BYTES
        )

    def take(self) -> list[_Pending]:
        """Empty the batch. Return its operations, with the callbacks for their replies."""
        parts = self._with_results, self._others
        self._with_results, self._others = [], []
        self.count = self._result_bytes = 0
        return [part[0] if len(part) == 1 else _merge(part) for part in parts if part]


def _merge(deletes: list[_Pending]) -> _Pending:
    """Return several deletes as one, and a callback that splits its reply."""
    jobs, results = [], []
    reports: dict[int, operations.AttemptReport] = {}
    read: operations.ReadSignals | None = {}  # if all state that their jobs have read no signal
    for delete, _ in deletes:
        jobs += delete.jobs
        if delete.result:
            results.append(delete.result)
        if delete.reports:
            reports |= delete.reports
        if delete.read_signals is None:
            read = None

    def reply_received(reply: object) -> None:
        missed = set(find_expired_reservations(jobs, reply))
        for job, (_, done) in zip(jobs, deletes, strict=True):
            done(r.UnchangedJobs([job[0]] if job in missed else []) if missed else reply)

    return operations.Delete(jobs, b"", reports or None, "", read, tuple(results)), reply_received
