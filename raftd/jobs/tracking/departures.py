"""All the ways in which a job can leave the queue (docs/reference/rules.md: Departures).

`placement.remove` requires one of them, counts it, and records its outcome (I61). A job that dies
or is buried does not leave the queue.
"""

from __future__ import annotations

from enum import StrEnum

from raftd.jobs.model.job_events import JobEventKind
from raftd.schema.replies import JobOutcome


class Departure(StrEnum):
    """A way to leave the queue: its name in snapshots and metrics, its outcome, and its event.

    The outcome is None if another job takes the id, so that a wait continues with that job.
    """

    outcome: JobOutcome | None
    event: JobEventKind

    COMPLETED = "completed", "done", JobEventKind.DELETED
    DELETED = "deleted", "removed", JobEventKind.DELETED
    CANCELLED = "cancelled", "cancelled", JobEventKind.CANCELLED
    EXPIRED = "expired", "expired", JobEventKind.EXPIRED
    TUBE_EXPIRED = "tube-expired", "expired", JobEventKind.EXPIRED
    PARENT_EXPIRED = "parent-expired", "expired", JobEventKind.EXPIRED
    DROPPED = "dropped", "removed", JobEventKind.DROPPED
    REPLACED = "replaced", None, JobEventKind.REPLACED
    SUPERSEDED = "superseded", "removed", JobEventKind.SUPERSEDED
    DAMAGED = "damaged", "removed", JobEventKind.DROPPED
    VALUE_EXPIRED = "value-expired", "expired", JobEventKind.EXPIRED
    VALUE_EVICTED = "value-evicted", "removed", JobEventKind.DROPPED
    VALUE_OVERWRITTEN = "value-overwritten", "removed", JobEventKind.REPLACED

    def __new__(cls, name: str, outcome: JobOutcome | None, event: JobEventKind) -> Departure:
        member = str.__new__(cls, name)
        member._value_, member.outcome, member.event = name, outcome, event
        return member
