"""Headers, time limits, failures, progress and cancellations, by job id."""

from __future__ import annotations

from msgspec import Struct

from raftd.jobs.capacity import sizes
from raftd.jobs.containers.text_size import header_bytes, text_bytes
from raftd.jobs.tracking.endings import Endings
from raftd.schema.operations import Headers

#: A failed attempt: its log time, the name of its worker (or ""), and its error.
FailedAttempt = tuple[int, str, str]

#: Memory for a header or a failed attempt in addition to its text, in bytes.
_ITEM_BYTES = 220


class JobDetails(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The data that a job keeps until it is removed. The jobs of one put share an instance.

    `time_limit_ms` is 0 if the tube's limit applies. `traceback` belongs to the last of
    `failures`, which are the most recent failed attempts.
    """

    since = 8

    headers: Headers = ()
    time_limit_ms: int = 0
    traceback: str = ""
    failures: tuple[FailedAttempt, ...] = ()

    @property
    def size_bytes(self) -> int:
        """The approximate memory for the texts."""
        size_bytes = _ITEM_BYTES * len(self.headers) + header_bytes(self.headers)
        for _, worker, error in self.failures:
            size_bytes += _ITEM_BYTES + text_bytes(worker) + text_bytes(error)
        return size_bytes + text_bytes(self.traceback)

    @property
    def put_bytes(self) -> int:
        """The approximate memory that the job's put has added for its details."""
        if not (self.headers or self.time_limit_ms):
            return 0
        return sizes.DETAILS + _ITEM_BYTES * len(self.headers) + header_bytes(self.headers)


NO_DETAILS = JobDetails()


class AttemptState(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The current attempt of a reserved job. Times are log time.

    `limit_ms` is the time at which the attempt fails, or 0 if no time limit has started.
    `progress` is None until the worker reports it.
    """

    since = 8

    started_ms: int
    limit_ms: int = 0
    progress: float | None = None
    progress_text: str = ""


class Tracking:
    """Replicated state of the tracking of all jobs."""

    def __init__(self) -> None:
        self.details: dict[int, JobDetails] = {}
        self.details_bytes = 0
        #: The memory of the headers and time limits, which puts have added.
        self.put_bytes = 0
        #: A reserved job has an entry once it is touched, has a time limit or reports progress.
        self.attempts: dict[int, AttemptState] = {}
        #: Ids of the reserved jobs that have been cancelled.
        self.cancelled: set[int] = set()
        self.endings = Endings()

    def find_details(self, id: int) -> JobDetails:
        return self.details.get(id, NO_DETAILS)

    def set_details(self, id: int, details: JobDetails) -> None:
        self.remove_details(id)
        self.details[id] = details
        self.details_bytes += details.size_bytes
        self.put_bytes += details.put_bytes

    def remove_details(self, id: int) -> None:
        details = self.details.pop(id, None)
        if details is not None:
            self.details_bytes -= details.size_bytes
            self.put_bytes -= details.put_bytes
