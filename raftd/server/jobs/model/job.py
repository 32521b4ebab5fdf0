"""A job: its states, its fields and its body.

The operations that change a job's state are listed in `handlers/operation_table.py`.

                     put with delay            put
                          │                     │
                          ▼    delay expires    ▼      reserve          delete
       ┌──────────────▶ delayed ───────────▶ ready ───────────▶ reserved ──────▶ removed
       │                  │ kick ───────────▶ ▲ ▲  ▲               │ │ │
       │                  │                   │ │  └ ttr expires, ─┘ │ │
       │                  └ delete ▶ removed  │ │    release, close  │ │
       └───────────────── release with delay ─┼─┼────────────────────┘ │
                                       kick   │ └ delete ▶ removed     │
                                     buried ──┘◀──────── bury ─────────┘
"""

from collections.abc import Callable
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from raftd.server.jobs.containers.result_sets import ResultSet
from raftd.server.jobs.model.tube import Tube

URGENT_PRI = 1024
#: (node id, session number)
SessionKey = tuple[int, int]


class JobState(IntEnum):
    READY = 0
    DELAYED = 1
    RESERVED = 2
    BURIED = 3


_RESERVED = JobState.RESERVED  # avoids a slow enum lookup
#: Upper bound on the number of jobs buried in one millisecond of log time. Entries appended
#: together share a timestamp, but this many bury commands would take up megabytes.
BURIALS_PER_MS = 100_000
#: Added to `Job.due_ms` of a delayed job while it waits for other jobs.
WAITING_MS = 1 << 60
#: Marks a job that becomes a retry if another attempt ends unfinished (`workflows/turns.py`).
UNFINISHED_ONCE = -1


class StoredBody(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The location and checksum of a body in one of this node's body files."""

    since = 8

    file: int
    offset: int
    size_bytes: int
    crc: int

    def __len__(self) -> int:
        return self.size_bytes


class Activity(Struct, gc=False):
    """The fields of a job that are 0 until it is delayed or reserved.

    `delay_ms` is the last delay, and `holder` is the session of the last reservation.
    `retry_since_ms` is the log time at which the last attempt of a retry ended, or
    `UNFINISHED_ONCE`.
    """

    delay_ms: int = 0
    holder: SessionKey = (0, 0)
    reserves: int = 0
    timeouts: int = 0
    releases: int = 0
    buries: int = 0
    kicks: int = 0
    retry_since_ms: int = 0


#: Shared by all jobs without activity, and never modified (`Queue.edit_activity`).
NO_ACTIVITY = Activity()


class Job(Struct, gc=False, order=True):
    """A job. Jobs sort by priority and id.

    `deadline_ms` is the log time at which the time to run of a reserved job expires. `token`
    identifies the last reservation. Replies contain `body` as it is, and the client's node replaces
    a `StoredBody` with its content.

    An additional field would cost 16 bytes for each job of a backlog. `due_ms` and `burial_key`,
    which apply in other states, are therefore stored in the field `deadline_ms`.
    """

    pri: int
    id: int
    tube: Tube
    ttr_ms: int
    body: bytes | StoredBody
    created_ms: int
    activity: Activity
    state: JobState = JobState.READY
    deadline_ms: int = 0
    token: int = 0

    @property
    def due_ms(self) -> int:
        """Log time at which the delay of a delayed job expires, plus `WAITING_MS` if it waits."""
        return self.deadline_ms

    @due_ms.setter
    def due_ms(self, due_ms: int) -> None:
        self.deadline_ms = due_ms

    @property
    def burial_key(self) -> int:
        """The key by which a buried job is sorted in burial order.

        Since feature level 6, it also encodes the burial time: each millisecond of log time has
        `BURIALS_PER_MS` keys.
        """
        return self.deadline_ms

    @burial_key.setter
    def burial_key(self, key: int) -> None:
        self.deadline_ms = key

    @property
    def started_attempts(self) -> int:
        """Number of reservations not ended by a release or bury, including the current one."""
        activity = self.activity
        return activity.reserves - activity.releases - activity.buries

    @property
    def failures(self) -> int:
        """Number of failed attempts."""
        return self.started_attempts - (self.state is _RESERVED)

    @property
    def is_retry(self) -> bool:
        """Whether the job shares its time with the other jobs (`workflows/turns.py`)."""
        return self.activity.retry_since_ms > 0

    @property
    def burial_position(self) -> int:
        """The job's position in burial order, or 0 if the position has no timestamp."""
        key = self.burial_key
        return key if key >= max(1, self.created_ms) * BURIALS_PER_MS else 0

    @property
    def buried_ms(self) -> int:
        """Log time at which the job was buried, or 0 if that was before feature level 6."""
        return self.burial_position // BURIALS_PER_MS

    @property
    def is_waiting(self) -> bool:
        """Whether the job is delayed until other jobs have ended (`jobs/workflows/`)."""
        return self.deadline_ms >= WAITING_MS and self.state is JobState.DELAYED

    def time_left_ms(self, now_ms: int) -> int:
        """Return the remaining delay or time to run, or 0."""
        return max(0, self.deadline_ms % WAITING_MS - now_ms) if self.has_deadline else 0

    @property
    def has_deadline(self) -> bool:
        """Whether a delay or a time to run is in progress."""
        return self.state is JobState.DELAYED or self.state is JobState.RESERVED


class Keeping(NamedTuple):
    """The terms on which a result record is kept.

    `owner` is the user who stored it, or None if it was pinned below feature level 10. `set_name`
    is "" unless it is a member of a result set. Unless `is_final`, its readers expect a later
    result record.
    """

    owner: str | None
    set_name: str = ""
    is_final: bool = True


class ResultRecord(Job, gc=False):
    """A result record that a framework has stored (`capacity/framework_results.py`).

    `key` is its unique key in UTF-8. `keeper` is its result set, or else an object that many result
    records share.
    """

    key: bytes = b""
    keeper: Keeping | ResultSet = Keeping(None)

    @property
    def keeping(self) -> Keeping:
        """The terms on which the record is kept. A member belongs to its result set's owner."""
        keeper = self.keeper
        return (
            keeper if isinstance(keeper, Keeping) else Keeping(keeper.owner, keeper.key[1], False)
        )

    def is_readable(self, now_ms: int) -> bool:
        """Return whether the record has neither expired nor been dropped with its result set."""
        keeper = self.keeper
        return now_ms < self.deadline_ms and (isinstance(keeper, Keeping) or not keeper.is_dropped)

    @property
    def expires_ms(self) -> int:
        """Log time at which the result record expires."""
        return self.deadline_ms

    @property
    def is_waiting(self) -> bool:
        """Always true, so that a result record can be neither kicked nor reserved."""
        return True


#: Replaces a number with an equal, recently used object. Each decoded number otherwise takes 32
#: bytes.
share_number: Callable[[int], int] = lru_cache(256)(int)
