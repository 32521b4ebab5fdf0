"""The measurement of jobs: their counts, waiting and running times, errors and outcomes.

Every node applies every job event, so each node observes the whole cluster. `jobs_reserved` and
`jobs_completed` run for each job, and therefore do as little as possible.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from itertools import islice

from raftd.common.limits import MAX_FAILED_ATTEMPT_LENGTH
from raftd.protocol.schema.operations import AttemptReport
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.server.jobs.capacity.largest_holders import describe_set
from raftd.server.jobs.containers.result_sets import ResultSet
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState, SessionKey
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import NO_NODE, ClientSession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.sessions.waits import find_running_since_ms
from raftd.server.jobs.state import MeasurementListener, SkipCause
from raftd.server.jobs.tracking import lineages
from raftd.server.jobs.tracking.departures import Departure
from raftd.server.jobs.tracking.error_kinds import find_last_error
from raftd.server.node.monitoring.erasures import Erasure
from raftd.server.node.monitoring.figures import BOUNDS_MS
from raftd.server.node.monitoring.job_counts import (
    HEAD_BYTES,
    MAX_ENDED_JOBS,
    EndedJob,
    Outcome,
    Outcomes,
    TubeChanges,
    find_task,
)
from raftd.server.node.monitoring.losses import RecentLosses
from raftd.server.node.monitoring.recent_errors import RecentErrors

#: The maximum number of reservations, and of jobs that have become ready again, whose times are
#: remembered (4 MB each). The durations of further jobs are not measured.
_MAX_STARTS = 50_000
_MAX_READY_TIMES = 25_000
#: The maximum number of jobs that are known to be the retries of frameworks (up to 5 MB), and of
#: jobs whose first attempt is known (up to 2 MB).
MAX_RETRIES = 10_000
#: The maximum number of dropped result sets that wait to be logged.
MAX_DROPPED_SETS = 20
#: The maximum number of ended sessions whose names are kept, and of schedules with a known skip.
_MAX_NAMES = 5_000

#: The bucket of each duration below `_SHORT_MS`, because a binary search is slower.
_SHORT_MS = 2_000
_BUCKETS = [bisect_left(BOUNDS_MS, time_ms) for time_ms in range(_SHORT_MS)]

#: A subscription that uses all its concurrency: its `Wait.unfinished`, and the tokens of its last
#: job in progress and of the next prefetched jobs.
_Line = tuple[dict[int, bool], list[int]]
_FAILURES = frozenset(
    {JobEventKind.FAILED, JobEventKind.BURIED, JobEventKind.TIMED_OUT, JobEventKind.REQUEUED}
)
#: The outcome of each event that removes a job. `jobs_completed` handles completed jobs, and a
#: replaced job lives on in its replacement.
_REMOVALS = {
    departure.event: departure.outcome
    for departure in Departure
    if departure.outcome
    and departure is not Departure.COMPLETED
    and departure.event is not JobEventKind.REPLACED
}


class JobObserver(MeasurementListener):
    """The receiver of job events. It records them in `outcomes.pending`, `errors` and `losses`."""

    def __init__(self, machine: StateMachine) -> None:
        self.outcomes = Outcomes()
        self.errors = RecentErrors()
        self.losses = RecentLosses()
        #: The description of each dropped result set, and the resource that it has lacked.
        self.dropped_sets: deque[tuple[str, str]] = deque(maxlen=MAX_DROPPED_SETS)
        #: For the job of a framework's retry: the number of earlier attempts, and the last error
        #: in UTF-8.
        self.retries: OrderedDict[int, tuple[int, bytes]] = OrderedDict()
        #: The log time of the first attempt of each job that was retried, latest retry last. It
        #: passes to the job of a framework's retry. Entries of completed jobs remain until they
        #: are displaced, because `jobs_completed` has no time to remove them.
        self.first_attempts: OrderedDict[int, int] = OrderedDict()
        #: The cause of the last skipped occurrence of each schedule.
        self.skip_causes: OrderedDict[str, SkipCause] = OrderedDict()
        #: The names of the sessions that have ended, by number, for the events of their jobs.
        self._former_names: OrderedDict[int, str] = OrderedDict()
        #: Limits for the pending records of ended jobs. They are lower if there are many tubes.
        self.max_ended_jobs, self.head_bytes = MAX_ENDED_JOBS, HEAD_BYTES
        #: Called with the id of a job and the name of a step that has stored a value.
        self.on_step: Callable[[int, str], None] = super().step_stored
        #: The erasures that the next sample applies to the tubes, and the entry of the last one.
        self.erasures: list[Erasure] = []
        self.erased_index = 0
        self.follow(machine)

    def step_stored(self, id: int, name: str) -> None:
        self.on_step(id, name)

    def follow(self, machine: StateMachine) -> None:
        """Observe `machine`, whose earlier events are unknown."""
        self._machine = machine
        #: The start of each attempt by token. It is the negated time of the reservation while the
        #: job is prefetched.
        self._starts: dict[int, int] = {}
        #: The times at which jobs became ready, by id, unless the put of a job determines the time.
        self._ready_times: OrderedDict[int, int] = OrderedDict()
        #: The token and the duration of the last attempt that ended without success.
        self._last_run: tuple[int, int | None] = (0, None)
        if machine.tracking.erased_index > self.erased_index:
            self._add_erasure(Erasure(machine.tracking.erased_index, machine.now_ms))

    def jobs_erased(self, selects: Callable[[int, str, bytes], bool]) -> None:
        self._add_erasure(Erasure(self._machine.applied_index, self._machine.now_ms, selects))

    def _add_erasure(self, erasure: Erasure) -> None:
        self.erased_index = max(self.erased_index, erasure.entry)
        self.erasures.append(erasure)
        self.errors.erase(erasure)

    def find_ready_ms(self, job: Job) -> int:
        """Return the log time since which a job is ready, or an earlier time if that is unknown."""
        return self._ready_times.get(job.id, job.created_ms + job.activity.delay_ms)

    def find_started_ms(self, job: Job) -> int | None:
        """Return the log time at which a reserved job started, or None while it is prefetched."""
        reserved_ms = find_running_since_ms(self._machine, job)
        return reserved_ms and max(reserved_ms, self._starts.get(job.token, 0))

    def jobs_reserved(self, jobs: Sequence[Job]) -> None:
        """Record the reservation of a run, whose jobs are either all started or all prefetched."""
        now_ms, starts, job = self._machine.now_ms, self._starts, jobs[0]
        changes = self.outcomes.pending[job.tube.name]
        changes.taken += len(jobs)
        is_prefetched = job.activity.holder[0] == NO_NODE and self._is_prefetched(job)
        for job in jobs:
            if self._ready_times and job.id in self._ready_times:
                changes.waits.append(bisect_left(BOUNDS_MS, now_ms - self._ready_times.pop(job.id)))
            elif job.activity.reserves == 1:
                ms = now_ms - job.created_ms - job.activity.delay_ms
                changes.waits.append(
                    _BUCKETS[ms] if 0 <= ms < _SHORT_MS else bisect_left(BOUNDS_MS, ms)
                )
            if len(starts) < _MAX_STARTS:
                starts[job.token] = -now_ms if is_prefetched else now_ms

    def jobs_completed(self, jobs: Sequence[Job], reports: dict[int, AttemptReport] | None) -> None:
        now_ms, job = self._machine.now_ms, jobs[0]
        changes = self.outcomes.pending[job.tube.name]
        changes.gone += len(jobs)
        lines = job.activity.holder[0] == NO_NODE and self._find_lines(job, len(jobs))
        for job in jobs:
            if (ms := self._starts.pop(job.token, None)) is not None:
                ms = now_ms - ms if ms > 0 else now_ms + ms
            if lines:
                self._start_next(job, lines)
            if reports and job.id in reports:
                self.retries.pop(job.id, None)
                self.attempt_reported(job.tube.name, job.id, reports[job.id])
                continue
            changes.completed += 1
            if ms is not None:
                changes.runs.append(_BUCKETS[ms] if ms < _SHORT_MS else bisect_left(BOUNDS_MS, ms))
            body, activity, done = job.body, job.activity, changes.done
            head = body[: self.head_bytes] if type(body) is bytes else ""
            done.append((job.id, now_ms, ms, activity.reserves - activity.releases, head))
            if len(done) > self.max_ended_jobs:
                del done[0]

    def job_changed(self, kind: JobEventKind, job: Job) -> None:
        """Record an event other than a put, a reservation or the deletion of a reserved job."""
        name, now_ms = job.tube.name, self._machine.now_ms
        if kind is JobEventKind.TOUCHED or name.startswith(RESULT_TUBE_PREFIX):
            return
        changes = self.outcomes.pending[name]  # any event can change the number of ready jobs
        self._ready_times.pop(job.id, None)
        if kind in _FAILURES:
            self._attempt_failed(kind, job, changes)
        elif kind is JobEventKind.RELEASED:
            run_ms = self._end_attempt(job)
            if job.activity.reserves == 1 or job.id in self.first_attempts:
                self._note_first_attempt(job.id, now_ms - (run_ms or 0))
            journal = self._machine.workflows.journals.get(job.id)
            if journal is not None and journal.token == job.token:  # it has reached its next wait
                changes.completed += 1
                if run_ms is not None:
                    changes.runs.append(bisect_left(BOUNDS_MS, run_ms))
        elif kind is JobEventKind.RESTORED:
            changes.put += 1
        if kind in _REMOVALS:
            changes.gone += 1
            self._job_ended(job, _REMOVALS[kind], changes)
            if kind in (JobEventKind.EXPIRED, JobEventKind.DROPPED) and self._is_loss(job):
                self.losses.add(name, kind is JobEventKind.EXPIRED, now_ms)
        elif kind is JobEventKind.DEAD:
            record = self._machine.policy_record(job)
            if record.dead_reason in ("expired", "overflow"):
                self.losses.add(record.origin, record.dead_reason == "expired", now_ms)
            changes = self.outcomes.pending[record.origin]
            changes.died += 1
            self._job_ended(job, "dead", changes)
        elif job.state is JobState.BURIED:
            changes.died += 1
            self._job_ended(job, "buried", changes)
        elif job.state is JobState.READY and not _is_first_delay(kind, job):
            self._ready_times[job.id] = now_ms
            if len(self._ready_times) > _MAX_READY_TIMES:
                self._ready_times.popitem(last=False)

    def set_dropped(self, dropped: ResultSet, resource: str) -> None:
        tube, name = describe_set(self._machine, dropped)
        self.dropped_sets.append((f"the results of the set {name!r} in tube {tube!r}", resource))

    def session_ended(self, session: ClientSession) -> None:
        self._former_names[session.number] = session.name
        if len(self._former_names) > _MAX_NAMES:
            self._former_names.popitem(last=False)

    def find_name(self, key: SessionKey | None) -> str:
        """Return the name of a current or recent client, or "" if it has none."""
        if key is None or key[0] != NO_NODE:
            return ""
        session = self._machine.clients.sessions.get(key[1])
        return self._former_names.get(key[1], "") if session is None else session.name

    def occurrence_skipped(self, schedule: str, cause: SkipCause) -> None:
        self.skip_causes[schedule] = cause
        if len(self.skip_causes) > _MAX_NAMES:
            self.skip_causes.popitem(last=False)

    def job_moved(self, source: Tube, target: Tube) -> None:
        self.outcomes.pending[source.name].moved_out += 1
        self.outcomes.pending[target.name].moved_in += 1

    def attempt_reported(self, tube: str, id: int, report: AttemptReport) -> None:
        machine, changes, outcome = self._machine, self.outcomes.pending[tube], report.outcome
        if outcome == "started":
            return
        first_ms = self.first_attempts.pop(id, machine.now_ms - (report.run_ms or 0))
        error = report.error[:MAX_FAILED_ATTEMPT_LENGTH]
        fields = machine.now_ms, report.run_ms, report.attempts, report.task
        lineage = lineages.of_job(machine, job) if error and (job := machine.jobs.get(id)) else b""
        if outcome == "done":
            self._append(changes.done, (id, *fields))
        else:
            self._append(changes.ended, EndedJob(id, outcome, *fields, error, lineage))
        if outcome == "cancelled":
            return
        if report.run_ms is not None:
            changes.runs.append(bisect_left(BOUNDS_MS, report.run_ms))
        if outcome == "done":
            changes.completed += 1
            return
        if outcome == "failed" or error:  # a task that polls requests retries without an error
            changes.failed += 1
            texts = report.task, report.error, report.traceback
            self.errors.add(tube, id, *texts, machine.now_ms, is_deleted=True, lineage=lineage)
        retry = machine.jobs.get(report.retry)
        if retry is not None and retry.tube.name == tube:
            self.retries[retry.id] = report.attempts, error.encode()[:MAX_FAILED_ATTEMPT_LENGTH]
            if len(self.retries) > MAX_RETRIES:
                self.retries.popitem(last=False)
            self._note_first_attempt(retry.id, first_ms)

    def _note_first_attempt(self, id: int, started_ms: int) -> None:
        """Record the start of an attempt of a job, unless an earlier one is known."""
        self.first_attempts[id] = min(started_ms, self.first_attempts.pop(id, started_ms))
        if len(self.first_attempts) > MAX_RETRIES:
            self.first_attempts.popitem(last=False)

    def _is_loss(self, job: Job) -> bool:
        """Return whether a discarded job was meant to run. A dead letter has already ended."""
        ending = self._machine.tracking.endings.find(job.id)
        return not job.tube.is_temporary and (ending is None or ending[1] != "dead")

    def _attempt_failed(self, kind: JobEventKind, job: Job, changes: TubeChanges) -> None:
        machine, was_prefetched = self._machine, self._starts.get(job.token, 0) < 0
        error, traceback = find_last_error(machine, job, machine.now_ms)
        run_ms = self._end_attempt(job, starts_next=kind is not JobEventKind.TIMED_OUT)
        if kind is JobEventKind.TIMED_OUT:
            changes.timed_out += 1
            if was_prefetched and not error:
                return
        changes.failed += 1
        self._last_run = job.token, run_ms
        if machine.attempts(job) <= 1 or job.id in self.first_attempts:
            self._note_first_attempt(job.id, machine.now_ms - (run_ms or 0))
        if run_ms is not None:
            changes.runs.append(bisect_left(BOUNDS_MS, run_ms))
        texts, lineage = (_read_task(job), error, traceback), lineages.of_job(machine, job)
        self.errors.add(job.tube.name, job.id, *texts, machine.now_ms, lineage=lineage)

    def _job_ended(self, job: Job, outcome: Outcome, changes: TubeChanges) -> None:
        token, run_ms = self._last_run
        earlier, _ = self.retries.pop(job.id, (0, b""))
        self.first_attempts.pop(job.id, None)
        ended = EndedJob(
            *(job.id, outcome, self._machine.now_ms, run_ms if token == job.token else None),
            *(earlier + job.activity.reserves - job.activity.releases, _read_task(job)),
            error=find_last_error(self._machine, job)[0][:MAX_FAILED_ATTEMPT_LENGTH],
        )
        ended.lineage = lineages.of_job(self._machine, job) if ended.error else b""
        self._append(changes.ended, ended)

    def _append[Record](self, jobs: list[Record], job: Record) -> None:
        jobs.append(job)
        del jobs[: -self.max_ended_jobs]

    def _end_attempt(self, job: Job, starts_next: bool = True) -> int | None:
        """Return the duration of an unfinished attempt, or None if its start is unknown."""
        started_ms = self._starts.pop(job.token, None)
        if starts_next:
            self._start_next(job, self._find_lines(job, 0))
        return None if started_ms is None else self._machine.now_ms - abs(started_ms)

    def _start_next(self, job: Job, lines: Sequence[_Line]) -> None:
        """Assume that a worker starts its next prefetched job in `lines` when it ends `job`."""
        token = 0
        for unfinished, tokens in lines:
            if job.token in unfinished:
                index = bisect_left(tokens, job.token)
                del tokens[index : index + 1]
            if tokens and not token:
                token = tokens[0]
        if self._starts.get(token, 0) < 0:
            self._starts[token] = self._machine.now_ms

    def _find_lines(self, job: Job, count: int) -> list[_Line]:
        """Return the full subscriptions of the job's worker, with `count` prefetched jobs each."""
        node, number = job.activity.holder
        lines = []
        if node == NO_NODE and (session := self._machine.clients.sessions.get(number)):
            for wait in session.waits.values():
                limit, unfinished = wait.concurrency, wait.unfinished
                if 0 < limit <= len(unfinished) and job.tube in wait.all_tubes:
                    lines.append((unfinished, list(islice(unfinished, limit - 1, limit + count))))
        return lines

    def _is_prefetched(self, job: Job) -> bool:
        """Return whether other jobs use all the concurrency of a subscription of its client."""
        session = self._machine.clients.sessions.get(job.activity.holder[1])
        for wait in session.waits.values() if session is not None else ():
            if 0 < wait.concurrency <= len(wait.unfinished) and job.tube in wait.all_tubes:
                return True
        return False


def _read_task(job: Job) -> str:
    return find_task(job.body[:HEAD_BYTES]) if isinstance(job.body, bytes) else ""


def _is_first_delay(kind: JobEventKind, job: Job) -> bool:
    """Return whether the delay with which the job was put has expired."""
    due_ms = job.created_ms + job.activity.delay_ms
    return kind is JobEventKind.DELAY_EXPIRED and not job.token and job.due_ms == due_ms
