"""Recent job events on this node, for `/events` and the page of a job.

An event is identified by its log entry and its number within the entry, which are the same on all
nodes and after a restart. The buffer is bounded; `first_complete_entry` is the first entry whose
events are all available.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import WAITING_MS, Job, JobState, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind
from raftd.server.jobs.state import MeasurementListener, ignore_job_event
from raftd.server.node.monitoring.job_observer import JobObserver

#: Number of job events that each node keeps (about 18 MB with single puts).
RECENT_EVENTS = 65_536

EventId = tuple[int, int]
_MAX_NUMBER = 999_999_999  # greater than the number of any event in an entry, and valid in an id
_RESERVED, _DELETED = JobState.RESERVED, JobEventKind.DELETED
_PUT, _RESERVED_EVENT = JobEventKind.PUT, JobEventKind.RESERVED


class JobEvent(NamedTuple):
    """A job event.

    `time_ms` is log time. `session` is the session that caused the event, or None for a timer.
    `token` is the last reservation token, or 0. `until_ms` is when the time to run or delay
    expires, or 0.
    """

    entry: int
    number: int
    time_ms: int
    kind: JobEventKind
    job: int
    tube: str
    session: SessionKey | None
    token: int
    until_ms: int

    @property
    def event_id(self) -> EventId:
        return self.entry, self.number


class _EventRange(NamedTuple):
    """The sessions of a bulk put's events, of which the first has the position `start`."""

    start: int
    sessions: BulkSessions


class _Entry(msgspec.Struct, gc=False):
    """A log entry with events. `number` is the number of such an event, minus its position."""

    index: int
    number: int
    time_ms: int


class _Row(msgspec.Struct, gc=False):
    """A stored event. Unlike a tuple, a row is untracked (`runtime/garbage_collector.py`).

    `job` is relative to the position, so the events of a bulk put share one row. The last three
    fields are those of the job.
    """

    entry: _Entry
    kind: JobEventKind
    job: int
    tube: str
    source: Any  # the session, None or an `_EventRange`
    state: JobState
    token: int
    deadline_ms: int

    @property
    def until_ms(self) -> int:
        has_deadline = self.state in (_RESERVED, JobState.DELAYED) and self.kind is not _DELETED
        return self.deadline_ms if has_deadline and self.deadline_ms < WAITING_MS else 0


_UNUSED_ROW = _Row(_Entry(0, 0, 0), _DELETED, 0, "", None, _RESERVED, 0, 0)


class JobEventBuffer:
    """A ring buffer of job events.

    An event's position is its sequence number since startup, starting at 0. The buffer is optimized
    for adding events, not for searching.
    """

    def __init__(self, machine: StateMachine, max_events: int = RECENT_EVENTS) -> None:
        # The additional row is the last event that is no longer available.
        self._ring = [_UNUSED_ROW] * (max_events + 1)
        #: Position of the next event.
        self.end = 0
        #: One-shot callback for the next event. It must re-register to be called again.
        self.on_next_event: Callable[[], None] | None = None
        self.observer = JobObserver(machine)
        self._machine = machine
        self.follow(machine)

    def follow(self, machine: StateMachine) -> None:
        """Discard all stored events and start recording events from `machine`.

        `machine` may be ahead of the previous state machine, so the events in between are unknown.
        """
        self._machine.on_job_event, self._machine.observer = ignore_job_event, MeasurementListener()
        self._machine = machine
        machine.on_job_event, machine.observer = self._add, self.observer
        self.observer.follow(machine)
        self._begin = self.end
        self._last_unrecorded: EventId = (machine.applied_index, _MAX_NUMBER)
        self._entry = _UNUSED_ROW.entry  # of the last event

    def _add(
        self,
        kind: JobEventKind,
        jobs: Sequence[Job],
        session: SessionKey | None,
        bulk: BulkSessions = (),
    ) -> None:
        entry, ring, end, job = self._entry, self._ring, self.end, jobs[0]
        if entry.index != self._machine.applied_index:
            entry = self._entry = _Entry(self._machine.applied_index, 1 - end, self._machine.now_ms)
        tube, state = job.tube.name, job.state
        if kind is _PUT:
            if not tube.startswith(RESULT_TUBE_PREFIX):
                self.observer.outcomes.pending[tube].put += len(jobs)
        elif kind is _RESERVED_EVENT:
            self.observer.jobs_reserved(jobs)
        elif kind is not _DELETED or state is not _RESERVED:  # see `JobObserver.jobs_completed`
            for job in jobs:
                self.observer.job_changed(kind, job)
        if bulk:
            source = _EventRange(end, bulk)
            self._fill(_Row(entry, kind, job.id - end, tube, source, state, 0, 0), len(bulk))
        else:
            for job in jobs:
                ring[end % len(ring)] = _Row(
                    entry, kind, job.id - end, tube, session, state, job.token, job.deadline_ms
                )
                end += 1
            self.end = end
        if self.on_next_event is not None:
            call, self.on_next_event = self.on_next_event, None
            call()

    def _fill(self, row: _Row, count: int) -> None:
        """Add `count` events that share a row."""
        ring, end = self._ring, self.end + count
        while self.end < end:  # the events can wrap around
            slot = self.end % len(ring)
            rows = [row] * min(end - self.end, len(ring) - slot)
            ring[slot : slot + len(rows)] = rows
            self.end += len(rows)

    def _read(self, position: int) -> JobEvent:
        row = self._ring[position % len(self._ring)]
        source = row.source
        return JobEvent(
            row.entry.index,
            row.entry.number + position,
            row.entry.time_ms,
            row.kind,
            row.job + position,
            row.tube,
            source.sessions[position - source.start] if type(source) is _EventRange else source,
            row.token,
            row.until_ms,
        )

    @property
    def _last_unavailable(self) -> EventId:
        """The (entry, number) of the latest event that is no longer available."""
        begin = self.begin
        return self._read(begin - 1).event_id if begin > self._begin else self._last_unrecorded

    @property
    def last_event_id(self) -> EventId:
        """The id after which the next event follows."""
        return self[self.end - 1].event_id if self.begin < self.end else self._last_unavailable

    @property
    def begin(self) -> int:
        """The position of the oldest available event."""
        return max(self._begin, self.end - len(self._ring) + 1)

    @property
    def first_complete_entry(self) -> int:
        """The first entry whose events are all available."""
        return self._last_unavailable[0] + 1

    def may_have_gap_after(self, event_id: EventId) -> bool:
        """Return whether events after `event_id` may have been overwritten or are unknown."""
        return event_id < self._last_unavailable

    def __getitem__(self, position: int) -> JobEvent:
        if not self.begin <= position < self.end:
            raise IndexError(position)
        return self._read(position)

    def after(self, event_id: EventId) -> int:
        """Return the position of the first available event after `event_id`."""
        return bisect_right(range(self.end), event_id, self.begin, key=lambda at: self[at].event_id)

    def job_ids(self, begin: int, end: int) -> Iterator[int]:
        """Yield the job id of each event whose position is in [`begin`, `end`)."""
        ring = self._ring
        return (ring[position % len(ring)].job + position for position in range(begin, end))

    def find_workers(self, tube: str, since_ms: int, max_events: int) -> set[SessionKey]:
        """Return the sessions that have reserved a job from `tube` since log time `since_ms`.

        Only the newest `max_events` events are scanned.
        """
        ring, workers = self._ring, set()
        for position in range(self.end - 1, max(self.begin, self.end - max_events) - 1, -1):
            row = ring[position % len(ring)]
            if row.entry.time_ms < since_ms:
                break
            if row.kind is JobEventKind.RESERVED and row.tube == tube:
                workers.add(row.source)
        return workers

    def find_job_events(self, id: int) -> Iterator[JobEvent]:
        """Yield a job's available events, newest first. This scans all events."""
        ring, size = self._ring, len(self._ring)
        for position in range(self.end - 1, self.begin - 1, -1):
            if ring[position % size].job + position == id:
                yield self._read(position)
