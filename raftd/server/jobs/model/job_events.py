"""The kinds of job events, and the interface of their listeners."""

from collections.abc import Sequence
from enum import StrEnum
from typing import Protocol

from raftd.server.jobs.model.job import Job, SessionKey

#: For each job of a bulk put, the session that has put it, or None for a schedule.
BulkSessions = Sequence[SessionKey | None]


class JobEventKind(StrEnum):
    """Type of a job event."""

    PUT = "put"
    RESERVED = "reserved"
    DELETED = "deleted"
    RELEASED = "released"
    BURIED = "buried"
    KICKED = "kicked"
    TOUCHED = "touched"
    TIMED_OUT = "timed-out"  # time to run expired
    DELAY_EXPIRED = "delay-over"
    REQUEUED = "given-back"  # the worker's session ended
    FAILED = "failed"  # reported by the worker
    DEAD = "dead"  # dead-lettered, or buried as a dead job
    EXPIRED = "expired"  # removed when its time to live or its tube expired
    MOVED = "moved"  # a dead letter or buried job was moved to another tube
    DROPPED = "dropped"  # removed from a full tube
    CANCELLED = "cancelled"  # removed because it was cancelled
    CLEANUP = "cleaning-up"  # cancelled after its steps had begun, and queued again
    REPLACED = "replaced"  # by a put with the same unique key
    SUPERSEDED = "superseded"  # removed instead of a retry, because it has a replacement
    RESTORED = "put-back"  # restored: the reply to the delete could not be sent


class JobListener(Protocol):
    """Called with each event, its jobs after the event, and the session that caused it (None for
    timers).

    Several jobs are a run (`sessions/runs.py`) or a bulk put. They have the same tube and state,
    and each has an event of its own. The jobs of a bulk put have consecutive ids, and `bulk` has
    their sessions.
    """

    def __call__(
        self,
        kind: JobEventKind,
        jobs: Sequence[Job],
        session: SessionKey | None,
        bulk: BulkSessions = (),
        /,
    ) -> None: ...
