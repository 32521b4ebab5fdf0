"""`raftd job`: the events of a job, from the log of one node.

The entries are applied to a new state machine, which reports the events of the job. Replay starts
from the first entry if the log still contains it, otherwise from the newest snapshot. For entries
before the snapshot, only the commands are available, not their results.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from raftd.cli.jobs.job_report import JobReport, ReportedEvent
from raftd.cli.offline.log_dump import decode_commands, describe, find_jobs
from raftd.cli.support.job_output import format_children, format_headers
from raftd.cli.support.times import format_log_time
from raftd.common.errors import CommandRefused
from raftd.common.reporting import format_exact_seconds
from raftd.server.backups.log_replay import apply_entries, discard_bodies, load_snapshot
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import WAITING_MS, Job, JobState, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind
from raftd.server.jobs.model.session import NO_NODE
from raftd.server.jobs.tracking.job_details import NO_DETAILS
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import read_consistently, read_log

_DESCRIPTIONS = {
    JobEventKind.PUT: "put{by}: {size} bytes, priority {pri}, {ttr} to run; {state}",
    JobEventKind.RESTORED: "put back{by}: {size} bytes, priority {pri}, {ttr} to run; {state}",
    JobEventKind.REPLACED: "replaced{by}: {size} bytes, priority {pri}; {state}",
    JobEventKind.DELETED: "deleted{by}",
    JobEventKind.RESERVED: "{state}",
    JobEventKind.TOUCHED: "touched{by}: {state}",
    JobEventKind.FAILED: "failed{by}; {state}",
    JobEventKind.RELEASED: "released{by}, priority {pri}; {state}",
    JobEventKind.BURIED: "buried{by}; {state}",
    JobEventKind.KICKED: "kicked{by}; {state}",
    JobEventKind.MOVED: "moved{by}; {state}",
    JobEventKind.TIMED_OUT: "reservation expired; {state}",
    JobEventKind.REQUEUED: "released because its client disconnected; {state}",
    JobEventKind.DELAY_EXPIRED: "delay expired; {state}",
    JobEventKind.DEAD: "declared dead; {state}",
    JobEventKind.EXPIRED: "removed: its time to live expired",
    JobEventKind.CANCELLED: "removed: it was cancelled",
    JobEventKind.CLEANUP: "cancelled, and runs again to clean up; {state}",
    JobEventKind.SUPERSEDED: "removed: its replacement runs instead",
    JobEventKind.DROPPED: "removed: it was the oldest job of a full tube",
}


class _Recorder:
    """Records the events of the job `id` in `machine`."""

    def __init__(self, machine: StateMachine, id: int) -> None:
        self.events: list[ReportedEvent] = []
        #: The job's headers and failures at its last event before its removal.
        self.details = NO_DETAILS
        self._machine = machine
        self._id = id
        self._was_waiting = False
        machine.on_job_event = self._jobs_changed

    def record_snapshot(self) -> None:
        """Record the state of the job in the snapshot that was loaded, if the job exists."""
        job = self._machine.jobs.get(self._id)
        if job is not None:
            self.details = self._machine.tracking.find_details(job.id)
            self._was_waiting = job.is_waiting
            summary = (
                f"in the snapshot: {_describe_state(self._machine, job)}, "
                f"put at {format_log_time(job.created_ms)}, {len(job.body)} bytes"
            )
            self._add("; ".join([summary, *self._describe_workflow()]))

    def _jobs_changed(
        self,
        kind: JobEventKind,
        jobs: Sequence[Job],
        client: SessionKey | None,
        bulk: BulkSessions = (),
    ) -> None:
        for index, job in enumerate(jobs):
            if job.id == self._id:
                self._job_changed(kind, job, bulk[index] if bulk else client)

    def _job_changed(self, kind: JobEventKind, job: Job, client: SessionKey | None) -> None:
        before = self.details
        self.details = details = self._machine.tracking.details.get(job.id) or before
        parts = [_describe(self._machine, kind, job, client)]
        if self._was_waiting and kind is JobEventKind.DELAY_EXPIRED:
            parts = ["wait ended", _describe_state(self._machine, job), *self._describe_workflow()]
        elif kind is JobEventKind.EXPIRED and job.due_ms >= WAITING_MS:
            parts = ["removed: it was not closed in time, or its tube expired"]
        self._was_waiting = job.is_waiting
        is_put = kind in (JobEventKind.PUT, JobEventKind.REPLACED)
        if is_put:
            parts += self._describe_workflow()
        if is_put and details.time_limit_ms:
            parts.append(f"time limit {format_exact_seconds(details.time_limit_ms / 1000)}")
        if is_put and details.headers:
            parts.append(f"headers {format_headers(dict(details.headers))}")
        if details.failures != before.failures:
            _, worker, error = details.failures[-1]
            parts.append(f"error {error!r}" + (f" in worker {worker!r}" if worker else ""))
        self._add("; ".join(parts))

    def _describe_workflow(self) -> Iterator[str]:
        """Yield the job's group, parent and children, if it has any."""
        workflows = self._machine.workflows
        if group := workflows.find_group_name(self._id):
            yield f"group {group!r}"
        if parent := workflows.parent_ids.get(self._id):
            yield f"child of job {parent}"
        if children := workflows.describe_children(self._id):
            yield (
                "open for children"
                if children.is_open
                else f"children: {format_children(children)}"
            )

    def _add(self, description: str) -> None:
        machine = self._machine
        self.events.append(
            ReportedEvent(machine.applied_index, format_log_time(machine.now_ms), description)
        )


def _describe_client(key: SessionKey) -> str:
    if key[0] == NO_NODE:
        return f"client session {key[1]}"
    return f"client {key[1]} of node {key[0]}"


def _describe_state(machine: StateMachine, job: Job) -> str:
    if job.state is JobState.RESERVED:
        client = _describe_client(job.activity.holder)
        return f"reserved by {client} until {format_log_time(job.deadline_ms)}, token {job.token}"
    if job.is_waiting:
        return f"waiting for other jobs in {job.tube.name!r}"
    if job.state is JobState.DELAYED:
        return f"delayed until {format_log_time(job.due_ms)} in {job.tube.name!r}"
    if job.state is JobState.BURIED and machine.policy_record(job).dead_reason:
        return f"dead in {job.tube.name!r}"
    return f"{job.state.name.lower()} in {job.tube.name!r}"


def _describe(
    machine: StateMachine, kind: JobEventKind, job: Job, client: SessionKey | None
) -> str:
    return _DESCRIPTIONS[kind].format(
        by=f" by {_describe_client(client)}" if client is not None else "",
        state=_describe_state(machine, job),
        size=len(job.body),
        pri=job.pri,
        ttr=format_exact_seconds(job.ttr_ms / 1000),
    )


def read_report(fs: FileSystem, directory: str, id: int) -> JobReport:
    """Return a job's events and last traceback from a data directory.

    Raises CorruptionError, or CommandRefused if there are no events.
    """
    report = read_consistently(
        fs, directory, lambda: _replay(fs, directory, id), lambda result: True
    )
    if not report.events:
        raise CommandRefused(f"the log has no events for job {id}: {report.coverage}")
    return report


def _replay(fs: FileSystem, directory: str, id: int) -> JobReport:
    log = read_log(fs, directory)
    machine = StateMachine()
    recorder = _Recorder(machine, id)
    commands: list[ReportedEvent] = []
    entries = log.read_entries()
    coverage = "the log starts with the first entry of the cluster"
    if log.meta is not None and log.first_index > 1:
        load_snapshot(fs, directory, log.meta, machine, discard_bodies)
        recorder.record_snapshot()
        index = log.meta.index
        commands = [
            ReportedEvent(
                entry.index,
                format_log_time(entry.time_ms),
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
    coverage += "; the newest entries may not be committed"
    return JobReport(commands + recorder.events, coverage, recorder.details.traceback)
