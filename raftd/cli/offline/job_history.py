"""`raftd job`: the history of a job, from the log of one node.

The entries are applied to a new state machine, which reports the events of the job. Replay starts
from the first entry if the log still contains it, otherwise from the newest snapshot. For entries
before the snapshot, only the commands are available, not their results.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from raftd.cli.backups.replay import apply_entries, discard_bodies, load_snapshot
from raftd.cli.offline.log_dump import decode_commands, describe, find_jobs, format_time
from raftd.jobs.machine import StateMachine
from raftd.jobs.model import NO_NODE, Job, JobEventKind, JobState, SessionKey
from raftd.storage.filesystem import FileSystem
from raftd.storage.inspect import read_consistently, read_log


class HistoryEvent(NamedTuple):
    """A job event in log entry `entry`. `time` is log time in UTC."""

    entry: int
    time: str
    description: str


def as_fields(event: HistoryEvent) -> dict[str, object]:
    """Return an event as JSON fields."""
    return {"entry": event.entry, "time": event.time, "what": event.description}


class _Recorder:
    """Records the events of the job `id` in `machine`."""

    def __init__(self, machine: StateMachine, id: int) -> None:
        self.events: list[HistoryEvent] = []
        self._machine = machine
        self._id = id
        machine.on_job_event = self._job_changed

    def record_snapshot(self) -> None:
        """Record the state of the job in the snapshot that was loaded, if the job exists."""
        job = self._machine.jobs.get(self._id)
        if job is not None:
            self._add(
                f"in the snapshot: {_describe_state(job)}, put at {format_time(job.created_ms)}, "
                f"{len(job.body)} bytes"
            )

    def _job_changed(self, kind: JobEventKind, job: Job, client: SessionKey | None) -> None:
        if job.id == self._id:
            self._add(_describe(kind, job, client))

    def _add(self, description: str) -> None:
        machine = self._machine
        self.events.append(
            HistoryEvent(machine.applied_index, format_time(machine.now_ms), description)
        )


def _describe_client(key: SessionKey) -> str:
    if key[0] == NO_NODE:
        return f"client session {key[1]}"
    return f"client {key[1]} of node {key[0]}"


def _describe_state(job: Job) -> str:
    if job.state is JobState.RESERVED:
        client = _describe_client(job.holder)
        return f"reserved by {client} until {format_time(job.deadline_ms)}, token {job.token}"
    if job.state is JobState.DELAYED:
        return f"delayed until {format_time(job.deadline_ms)} in {job.tube.name!r}"
    return f"{job.state.name.lower()} in {job.tube.name!r}"


def _describe(kind: JobEventKind, job: Job, client: SessionKey | None) -> str:
    by = f" by {_describe_client(client)}" if client is not None else ""
    state = _describe_state(job)
    match kind:
        case JobEventKind.PUT | JobEventKind.RESTORED:
            back = " back" if kind is JobEventKind.RESTORED else ""
            attributes = (
                f"{len(job.body)} bytes, priority {job.pri}, {job.ttr_ms / 1000:g} s to run"
            )
            return f"put{back}{by}: {attributes}; {state}"
        case JobEventKind.DELETED:
            return f"deleted{by}"
        case JobEventKind.RESERVED:
            return state
        case JobEventKind.TOUCHED:
            return f"touched{by}: {state}"
        case JobEventKind.FAILED:
            return f"failed{by}; {state}"
        case JobEventKind.RELEASED:
            return f"released{by}, priority {job.pri}; {state}"
        case JobEventKind.BURIED | JobEventKind.KICKED | JobEventKind.MOVED:
            return f"{kind}{by}; {state}"
        case JobEventKind.TIMED_OUT:
            return f"reservation expired; {state}"
        case JobEventKind.REQUEUED:
            return f"released because its client disconnected; {state}"
        case JobEventKind.DELAY_EXPIRED:
            return f"delay expired; {state}"
        case JobEventKind.DEAD:
            return f"declared dead; {state}"
        case JobEventKind.EXPIRED:
            return "removed: its time to live expired"
        case JobEventKind.CANCELLED:
            return "removed: it was cancelled"
        case JobEventKind.DROPPED:
            return "removed: it was the oldest job of a full tube"


def history(fs: FileSystem, directory: str, id: int) -> tuple[list[HistoryEvent], str]:
    """Return a job's events from a data directory, and a description of the log range searched.

    Raises CorruptionError.
    """
    return read_consistently(
        fs, directory, lambda: _history(fs, directory, id), lambda result: True
    )


def _history(fs: FileSystem, directory: str, id: int) -> tuple[list[HistoryEvent], str]:
    log = read_log(fs, directory)
    machine = StateMachine()
    recorder = _Recorder(machine, id)
    commands: list[HistoryEvent] = []
    entries = log.read_entries()
    coverage = "the log starts with the first entry of the cluster"
    if log.meta is not None and log.first_index > 1:
        load_snapshot(fs, directory, log.meta, machine, discard_bodies)
        recorder.record_snapshot()
        index = log.meta.index
        commands = [
            HistoryEvent(
                entry.index,
                format_time(entry.time_ms),
                f"command: {describe(command)}; its result is no longer in the log",
            )
            for entry in islice(entries, index + 1 - log.first_index)
            for command in decode_commands(entry)
            if id in find_jobs(command)
        ]
        coverage = f"events are available from entry {index}"
        if log.first_index <= index:
            coverage += f", and commands from entry {log.first_index}"
    apply_entries(machine, entries, discard_bodies)
    return commands + recorder.events, f"{coverage}; the newest entries may not be committed"
