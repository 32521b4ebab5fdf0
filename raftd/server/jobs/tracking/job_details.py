"""Headers, traits, time limits, failures, link keys, progress and cancellations, by job id."""

from typing import Annotated

from msgspec import Struct

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import Headers, LinkKeys, Put
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers.side_tables import OptionTable, SideTable, SideTables
from raftd.server.jobs.tracking.departures import Departure, Endings

#: A failed attempt: its log time, the name of its worker (or ""), and its error.
FailedAttempt = tuple[int, str, str]

#: Memory for a failed attempt in addition to its text, in bytes.
_FAILURE_BYTES = 220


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
        return self.measure_headers() + self.measure_failures()

    def measure_headers(self) -> int:
        return sizes.HEADER * len(self.headers) + sizes.header_bytes(self.headers)

    def measure_failures(self) -> int:
        size_bytes = sizes.text_bytes(self.traceback)
        for _, worker, error in self.failures:
            size_bytes += _FAILURE_BYTES + sizes.text_bytes(worker) + sizes.text_bytes(error)
        return size_bytes


NO_DETAILS = JobDetails()


class DetailsTable(OptionTable[JobDetails]):
    """The details of the jobs that have headers, a time limit or failed attempts."""

    def to_row(self, put: Put) -> JobDetails | None:
        if put.headers or put.time_limit_ms:
            return JobDetails(put.headers, put.time_limit_ms)
        return None

    def measure(self, row: JobDetails) -> tuple[int, int]:
        put_bytes = sizes.DETAILS + row.measure_headers()
        size_bytes = put_bytes + row.measure_failures()
        return size_bytes, put_bytes if row.headers or row.time_limit_ms else 0

    def count_text_bytes(self, row: JobDetails) -> int:
        return sizes.header_bytes(row.headers)


class TraitsTable(OptionTable[bytes]):
    """The traits of the jobs of typed tasks (`Put.traits`).

    Unlike other options, they differ between the jobs of a put, which are then placed singly.
    """

    def to_row(self, put: Put) -> bytes | None:
        return put.traits[0] or None if len(put.traits) == 1 else None

    def measure(self, row: bytes) -> tuple[int, int]:
        return sizes.TRAITS + len(row), sizes.TRAITS + len(row)

    def count_text_bytes(self, row: bytes) -> int:
        return len(row)


class AncestorsTable(SideTable[bytes]):
    """The ancestors of each child, as a lineage (`lineages.py`)."""

    def measure(self, row: bytes) -> tuple[int, int]:
        size_bytes = sizes.ANCESTORS + sizes.of_lineage(row)
        return size_bytes, size_bytes


class LinkKeysTable(OptionTable[LinkKeys]):
    """The link keys of jobs (`Put.link_keys`), for reporting a result that may never come.

    A job can stop in the middle of any transition, so its result links are stored at the end of the
    entry (`capacity/framework_results.py`).
    """

    def __init__(self, tables: SideTables) -> None:
        super().__init__(tables)
        #: The link keys under which to store a result link, by job id. Empty between entries.
        self.due: dict[int, LinkKeys] = {}

    def to_row(self, put: Put) -> LinkKeys | None:
        return put.link_keys

    def measure(self, row: LinkKeys) -> tuple[int, int]:
        size_bytes = (
            sizes.LINK_KEYS + sizes.LINK_KEY * len(row.all_keys) + self.count_text_bytes(row)
        )
        return size_bytes, size_bytes

    def count_text_bytes(self, row: LinkKeys) -> int:
        return len(row.tube) + sum(map(sizes.text_bytes, row.all_keys))

    def job_stopped(self, id: int) -> None:
        """Record that a job was buried, has died, or is being removed unfinished."""
        if (row := self.get(id)) is not None:
            self.due[id] = row


class AttemptState(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The current attempt of a reserved job. Times are log time.

    `limit_ms` is the end of the time limit, or 0 if none has started. After it, the worker has
    `stop_ms` to stop its handler and to report the failure.
    `progress` is None until the worker reports it. `worker_name` is set only for an HTTP worker,
    whose session ends before its attempt does.
    """

    since = 8

    started_ms: int
    limit_ms: int = 0
    progress: float | None = None
    progress_text: str = ""
    worker_name: Annotated[str, Since(11)] = ""
    stop_ms: Annotated[int, Since(13)] = 0

    @property
    def end_ms(self) -> int:
        """The time at which the cluster ends an attempt that has a time limit."""
        return self.limit_ms + self.stop_ms


class Tracking:
    """Replicated state of the tracking of all jobs."""

    def __init__(self, tables: SideTables) -> None:
        self.details = DetailsTable(tables)
        self.traits = TraitsTable(tables)
        self.ancestors = AncestorsTable(tables, is_paged=True, weight=0)
        self.link_keys = LinkKeysTable(tables)
        #: A reserved job has an entry once it needs any field of `AttemptState`.
        self.attempts: SideTable[AttemptState] = SideTable(
            tables, sizes.ATTEMPT, has_own_removal=True, weight=0
        )
        #: Ids of the reserved jobs that have been cancelled.
        self.cancelled: set[int] = set()
        #: Ids of the reserved jobs whose successors were rejected for space or quota.
        self.without_room: set[int] = set()
        self.endings = Endings()
        #: The number of jobs that have left the queue since feature level 10.
        self.departures = dict.fromkeys(Departure, 0)
        #: The entry in which the last erasure has ended, or 0.
        self.erased_index = 0

    def find_details(self, id: int) -> JobDetails:
        return self.details.get(id) or NO_DETAILS
