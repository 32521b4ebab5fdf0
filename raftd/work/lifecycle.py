"""The states of a worker's attempts, from the arrival of a job until its outcome is logged.

A runner reports an attempt when its function ends, and the control thread when the event loop hangs
or the worker stops. Both go through `Lifecycle`, which lets only one of them succeed.
"""

import threading
from collections.abc import Callable
from enum import IntEnum, auto
from functools import partial

from raftd.client import Client, Job, internal
from raftd.client.brokers.death_log import DeathLog, Failure
from raftd.common.errors import RaftdError
from raftd.work.control import ControlLoop
from raftd.work.heartbeat import Heartbeat
from raftd.work.integrations import tracker
from raftd.work.options import WorkOptions, log
from raftd.work.outcome import Attempt
from raftd.work.reserving.source import JobSource
from raftd.work.runners.log_writer import LogRunner
from raftd.work.stuck_calls import RESTART_ADVICE, CallRunner, format_stack

#: Number of outcomes waiting to be logged at which the worker takes no further jobs.
_MAX_UNLOGGED = 1_000


class Phase(IntEnum):
    """The state of an attempt."""

    #: The job has a slot, but its function has not begun, because the event loop is busy.
    WAITING = auto()
    RUNNING = auto()
    #: The function must end within the stop timeout, after a time limit or a cancellation.
    STOPPING = auto()
    #: The function has resisted its interruption. The job stays reserved until the process ends.
    STUCK = auto()
    #: The function has ended or will not begin. The outcome awaits its commit.
    REPORTING = auto()


#: The states from which each state is entered. A runner and the control thread can compete for an
#: attempt, so only the thread that moves it to REPORTING sends an outcome.
_TRANSITIONS = {
    Phase.RUNNING: (Phase.WAITING,),
    Phase.STOPPING: (Phase.RUNNING,),
    Phase.STUCK: (Phase.RUNNING, Phase.STOPPING),
    Phase.REPORTING: (Phase.WAITING, Phase.RUNNING, Phase.STOPPING, Phase.STUCK),
}


class Lifecycle:
    """The open attempts of a process. Runners and the control thread share this object."""

    def __init__(
        self,
        client: Client,
        options: WorkOptions,
        heartbeat: Heartbeat,
        control: ControlLoop,
        log_writer: LogRunner,
    ) -> None:
        self.options = options
        self.control = control
        self.source = JobSource(client, options, heartbeat)
        #: Whether a function cannot be stopped, or blocks the event loop or a whole thread pool.
        self.needs_restart = False
        #: Exceptions that have ended a runner. The control thread raises the first.
        self.errors: list[BaseException] = []
        self._heartbeat = heartbeat
        self._log_writer = log_writer
        self._deaths = DeathLog(client, log, control.post, self._job_died)
        for failure in heartbeat.earlier_failures:
            control.post(self._deaths.add, failure)
        self._lock = threading.RLock()
        self._phases: dict[Attempt, Phase] = {}
        self._is_stopping = False

    def __len__(self) -> int:
        return len(self._phases)

    @property
    def is_drained(self) -> bool:
        """Whether no further job will arrive, and all attempts are logged."""
        return self.source.is_drained and not self._phases

    def find(self, *phases: Phase) -> list[Attempt]:
        return [attempt for attempt, phase in self._phases.copy().items() if phase in phases]

    def count_unstuck(self) -> int:
        """Count the attempts for which a stopping worker waits."""
        return sum(phase is not Phase.STUCK for phase in self._phases.copy().values())

    def find_tasks(self) -> list[Attempt]:
        """Return the attempts whose `async def` functions are running."""
        return [item for item in self.find(Phase.RUNNING, Phase.STOPPING) if item.thread is None]

    def move(self, attempt: Attempt, phase: Phase) -> bool:
        """Change the state of an attempt. Return False if it has no such transition."""
        with self._lock:
            if is_allowed := self._phases.get(attempt) in _TRANSITIONS[phase]:
                self._phases[attempt] = phase
        return is_allowed

    def take(self, wait: bool = True) -> Attempt | None:
        """Return an attempt for the next job of the source, or None. Raises RaftdError."""
        job = self.source.take(wait)
        return None if job is None else self.open(job)

    def open(self, job: Job) -> Attempt:
        """Return an attempt for a job that has a slot."""
        attempt = Attempt(job, self.options.tubes, on_limit=self._heartbeat.record_call)
        attempt.reservation.has_slot = True
        self._heartbeat.record_call(attempt)
        self._phases[attempt] = Phase.WAITING
        return attempt

    def begin(self, attempt: Attempt) -> bool:
        """Return whether the runner may call the function. Otherwise, the job is released."""
        with self._lock:
            if not (self._is_stopping or attempt.job.expired):
                return self.move(attempt, Phase.RUNNING)
        self.release(attempt)
        return False

    def end(
        self, attempt: Attempt, has_returned: bool = True, on_slot: Callable[[], None] | None = None
    ) -> bool:
        """Report an attempt whose function has ended or hangs. Return False if this is too late.

        If the next job can start at once, `on_slot` receives the slot, and must use or free it.
        """
        if has_moved := self.move(attempt, Phase.REPORTING):
            attempt.conclude(self.options.retry_delay_s, has_returned)
            if self.options.log_tracebacks and attempt.outcome.name == "failed":
                attempt.logged_error = attempt.error
            self._report(attempt, on_slot)
        return has_moved

    def release(self, attempt: Attempt) -> None:
        """Return a job to its tube without a failed attempt."""
        if self.move(attempt, Phase.REPORTING):
            attempt.give_up()
            self._report(attempt)

    def abandon(self, attempt: Attempt, runner: CallRunner) -> None:
        """Replace the process to end a function, if that is still running in `runner`."""
        attempt.state.is_late = True
        if self.move(attempt, Phase.STUCK):
            detail = f"the function has not ended after {attempt.stop_reason}"
            log.warning("%s\n%s", attempt.describe("stuck", detail), format_stack(runner))
            if attempt.job.cancelled:  # the next process must not log it as dead
                self._heartbeat.remove_call(attempt)
            self._heartbeat.retire()  # the replacement can use the other slots meanwhile
            self.request_restart("a function cannot be stopped")

    def request_restart(self, reason: str) -> None:
        if not self.needs_restart:
            self.needs_restart = True
            log.error("%s; %s", reason, RESTART_ADVICE)

    def stop(self) -> None:
        """Take no further jobs, and release the jobs whose functions have not begun."""
        with self._lock:
            self._is_stopping = True
        self.source.stop()
        for attempt in self.find(Phase.WAITING):
            self.release(attempt)
        for attempt in self.find(Phase.RUNNING):
            attempt.state.is_stopping = True

    def _report(self, attempt: Attempt, on_slot: Callable[[], None] | None = None) -> None:
        """Send the outcome, and free the slot. The next job does not wait for the commit.

        A logged exception keeps the function's variables alive, so the next job waits for the log.
        """
        waits_for_log = attempt.logged_error is not None
        attempt.forget_call()
        self._heartbeat.remove_call(attempt)
        attempt.reservation.has_slot = False
        self.source.check_memory()
        self._send(attempt)
        self.source.return_credit(attempt)
        if waits_for_log:
            return
        if self.control.events.qsize() + len(self._log_writer) < _MAX_UNLOGGED:
            (on_slot or self.source.free_slot)()
        else:
            self.control.post(self._log_writer.post, self.source.free_slot)

    def _send(self, attempt: Attempt) -> None:
        if attempt.job.timed_out:
            self._fail_overdue(attempt)
            return
        on_reply = partial(self.control.post, self._outcome_reported, attempt)
        if (is_held := attempt.job.is_held) and not attempt.room_wait:
            attempt.reservation.repeats_delete = True
            attempt.job.on_finished(on_reply)  # it also receives the replies to repeated deletes
        try:
            attempt.report(wait=False)
            if not is_held:  # the function has finished the job
                on_reply(None)
        except RaftdError as problem:
            on_reply(problem)

    def _outcome_reported(self, attempt: Attempt, problem: RaftdError | None) -> None:
        if problem is not None and attempt.needs_room(problem):
            self.control.call_later(attempt.delete_rejected(problem), self._send, attempt)
        elif attempt.drop_result(problem):
            attempt.job.delete(wait=False)
        elif attempt.job.timed_out:
            self._fail_overdue(attempt)
        else:
            self._finish(attempt, problem)

    def _fail_overdue(self, attempt: Attempt) -> None:
        on_reply = partial(self.control.post, self._timeout_reported, attempt)
        internal.fail_overdue(attempt.job, attempt.traceback, on_reply)

    def _timeout_reported(self, attempt: Attempt, reply: object) -> None:
        self._finish(attempt, None)  # if the report is lost, the cluster fails the attempt itself

    def _finish(self, attempt: Attempt, problem: RaftdError | None) -> None:
        """Log an attempt, and forget it."""
        if self._phases.pop(attempt, None):
            has_slot = attempt.logged_error is not None
            log_outcome = partial(attempt.log_outcome, problem)
            if attempt.context.run(log_outcome) if attempt.context else log_outcome():
                self._deaths.attempt_ended(attempt.reservation, attempt.is_tracked)
            if has_slot:
                self._log_writer.post(self.source.free_slot)
            self.source.job_ended(attempt)
            if (reservation := attempt.reservation).repeats_delete:
                reservation.on_finished = None  # a reference cycle would keep the body in memory

    def _job_died(self, failure: Failure) -> None:
        if tracker.current is not None and not failure.is_tracked:
            self._log_writer.post(tracker.current.job_died, failure)  # it can block, like a handler

    def log_unfinished(self, has_session_ended: bool) -> None:
        """Log the open attempts at the exit. The end of the session releases the reserved jobs."""
        for attempt, phase in self._phases.copy().items():
            if phase is not Phase.REPORTING and attempt.stop_reason:
                attempt.warn(f"ends with its process after {attempt.stop_reason}")
                continue
            if phase is not Phase.REPORTING:
                attempt.give_up()
            if attempt.is_given_up or attempt.room_wait:
                attempt.log_interruption(is_released=has_session_ended)
            else:
                event = f"not reported to the cluster as {attempt.outcome.name}"
                attempt.warn(f"{event}, so the job may run again", attempt.outcome.error)
