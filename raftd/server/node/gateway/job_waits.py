"""Clients that wait for the end of a job, for a value of its steps, or for a framework's result.

A wait is not replicated. It starts with a linearizable read of the job's outcome. If the job has
not ended, this node checks it again after each of its events. A client that loses its connection
repeats the wait on another node, which finds the outcome in `jobs/tracking/departures.py`.
"""

from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from raftd.common.clock import DelayedCall, cancel_if_active
from raftd.common.limits import MAX_WAIT_MS, MAX_WAITS
from raftd.protocol.schema.replies import JobOutcome, TooMany
from raftd.protocol.wire.client import Awaited, AwaitedStep, Waited
from raftd.server.jobs.capacity import framework_results
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState, ResultRecord
from raftd.server.jobs.tracking.departures import DONE_ENDINGS, DoneEnding, Ending
from raftd.server.jobs.work_budget import LINE_UNITS, RESULT_BYTES_PER_UNIT
from raftd.server.jobs.workflows import step_values
from raftd.server.node.gateway.ordered_channel import Done, OrderedChannel
from raftd.server.node.state import NodeState

#: The cause of a missing result, by the ending of its job.
RESULT_LOSSES: dict[DoneEnding, str] = {
    "not-retained": "the result was not retained, because retain_s of the tube is 0",
    "result-expired": "the result has expired; retain_s of the tube sets how long results are kept",
    "result-evicted": "the result was evicted for lack of space; see `raftd docs limits`",
    "result-erased": "the result was erased",
    "too-large": "the result was too large; max_job_size also limits results",
    "unconvertible": "the result could not be converted; the worker's log has the reason",
    "retained": "the result is gone: it has expired, or was evicted at the memory limit",
}


def find_outcome(
    machine: StateMachine, id: Awaited, now_ms: int, readable: Container[str]
) -> Waited:
    """Return the outcome of a job. It is unknown unless the job's tube is in `readable`.

    A buried job counts as dead, because it does not run again unless an operator kicks it.
    """
    if isinstance(id, tuple):
        return _find_result_record(machine, *id, now_ms) if id[0] in readable else Waited("unknown")
    if isinstance(id, AwaitedStep):
        return _find_step(machine, id, now_ms, readable)
    if (job := machine.jobs.get(id)) is not None:
        record = machine.policy_record(job)
        if not record.dead_reason and job.state is JobState.BURIED:
            error = machine.clients.errors.get(id) or ""
            found = Waited("dead", job.tube.name, machine.attempts(job), None, error)
        elif not record.dead_reason:
            found = Waited("pending", job.tube.name, machine.attempts(job))
        elif job.tube.name not in readable:
            found = Waited("dead", record.origin, record.attempts)
        else:
            tube = record.origin if record.origin in readable else job.tube.name
            found = Waited(
                "dead", tube, record.attempts, None, machine.clients.errors.get(id) or ""
            )
    elif (finished := machine.policies.finished.find(id, now_ms)) is not None:
        found = Waited("done", finished.tube, finished.attempts, finished.result)
    else:
        found = Waited("unknown")
    # A dead letter that a worker has completed is still dead to the client that put it.
    if job is None and (ending := _find_ending(machine, id, now_ms)) is not None:
        tube, outcome = ending
        if outcome in DONE_ENDINGS:
            if found.outcome != "done":
                error = RESULT_LOSSES.get(cast(DoneEnding, outcome), "")
                found = Waited("done", tube, 0, b"" if outcome == "empty" else None, error)
        elif outcome != "evicted":
            found = Waited(cast(JobOutcome, outcome), tube)
    return found if found.tube in readable else Waited("unknown")


def _find_ending(machine: StateMachine, id: int, now_ms: int) -> tuple[str, Ending] | None:
    key = machine.policies.lasting.find(id, now_ms)
    lasting = (key.tube, key.ending) if key is not None and key.ending else None
    return machine.tracking.endings.find(id) or lasting


def _find_step(
    machine: StateMachine, step: AwaitedStep, now_ms: int, readable: Container[str]
) -> Waited:
    found = find_outcome(machine, step.job, now_ms, readable)
    if found.outcome != "pending":
        return Waited(found.outcome, found.tube)
    values = step_values.list_values(machine.workflows.journals.get(step.job), step.name)
    return Waited("done", found.tube) if len(values) > step.after else found


def _find_result_record(
    machine: StateMachine, tube: str, key: str, after: int, now_ms: int
) -> Waited:
    if (record := framework_results.find(machine, tube, key, now_ms)) is None:
        return Waited(
            "removed" if framework_results.was_evicted(machine, tube, key) else "pending", tube
        )
    if record.id == after:
        return Waited("pending", tube)
    return Waited("done", tube, result=record.body if isinstance(record.body, bytes) else None)


#: The id of a job, or the tube and the key of a result record.
_Subject = int | tuple[str, str]


@dataclass(slots=True, eq=False)
class _JobWait:
    channel: OrderedChannel
    job: Awaited
    get_readable: Callable[[], Container[str]]
    done: Done
    timer: DelayedCall | None = None

    @property
    def subject(self) -> _Subject:
        if isinstance(self.job, AwaitedStep):
            return self.job.job
        return self.job[:2] if isinstance(self.job, tuple) else self.job


class JobWaits:
    """The waits of this node's clients."""

    def __init__(self, node: NodeState) -> None:
        #: The waits that have completed their read. The inner dicts are ordered sets.
        self.by_job: dict[_Subject, dict[_JobWait, None]] = {}
        self._by_channel: dict[OrderedChannel, dict[_JobWait, None]] = {}
        self._node = node
        self._next_event = 0  # position of the first job event that has not been checked
        self._next_entry = 0  # the first entry whose events have not been checked
        #: The awaited jobs that have stored a step since the last poll. This is an ordered set.
        self._stepped: dict[int, None] = {}
        node.job_events.observer.on_step = self._step_stored

    def wait(
        self,
        channel: OrderedChannel,
        job: Awaited,
        timeout_ms: int,
        get_readable: Callable[[], Container[str]],
        done: Done,
    ) -> None:
        """Call `done` with a `Waited` when the job ends or the timeout expires.

        The timeout starts after the read, and is at most `MAX_WAIT_MS`. `done` receives `TooMany`
        if the channel has `MAX_WAITS` already. Call `cancel` when the channel closes.
        """
        waits = self._by_channel.setdefault(channel, {})
        if len(waits) >= MAX_WAITS:
            done(TooMany(), 0)
            return
        wait = _JobWait(channel, job, get_readable, done)
        waits[wait] = None
        channel.read(
            lambda machine, now_ms, *_: find_outcome(machine, job, now_ms, get_readable()),
            lambda found, index: self._outcome_read(wait, timeout_ms, found, index),
        )

    def has_waits(self, channel: OrderedChannel) -> bool:
        return bool(self._by_channel.get(channel))

    def cancel(self, channel: OrderedChannel) -> None:
        """Discard the waits of a channel without answering them."""
        for wait in list(self._by_channel.get(channel, ())):
            self._unregister(wait)
        self._by_channel.pop(channel, None)

    def poll(self) -> None:
        """Answer the waits for the jobs that have ended since the previous call."""
        events = self._node.job_events
        if self._next_entry < events.first_complete_entry:  # a snapshot has skipped events
            ids = list(self.by_job)
        else:
            ids = [*self._find_changed(), *self._stepped]
        self._stepped.clear()
        self._skip_events()
        for id in dict.fromkeys(ids):
            for wait in list(self.by_job.get(id, ())):
                self._check(wait)

    def _step_stored(self, id: int, name: str) -> None:
        waits = self.by_job.get(id, ())
        if any(isinstance(wait.job, AwaitedStep) and wait.job.name == name for wait in waits):
            self._stepped[id] = None

    def _find_changed(self) -> Iterator[_Subject]:
        events, jobs = self._node.job_events, self._node.machine.jobs
        for id in events.job_ids(self._next_event, events.end):
            if id in self.by_job:
                yield id
            job = jobs.get(id)
            if (
                type(job) is ResultRecord
                and (key := (job.tube.name, job.key.decode())) in self.by_job
            ):
                yield key

    def _skip_events(self) -> None:
        self._next_event = self._node.job_events.end
        self._next_entry = self._node.machine.applied_index + 1

    def _outcome_read(self, wait: _JobWait, timeout_ms: int, found: Any, index: int) -> None:
        if wait not in self._by_channel.get(wait.channel, ()):
            return
        if found.outcome != "pending" or timeout_ms <= 0:
            self._queue_answer(wait, found, index)
            return
        if not self.by_job:
            self._skip_events()
        self.by_job.setdefault(wait.subject, {})[wait] = None
        delay_s = min(timeout_ms, MAX_WAIT_MS) / 1000
        check = partial(self._check, wait, is_final=True)
        wait.timer = self._node.environment.clock.callLater(delay_s, self._node.run_guarded, check)
        self._check(wait)  # the result of the read can have been held back

    def _check(self, wait: _JobWait, is_final: bool = False) -> None:
        machine = self._node.machine
        found = find_outcome(machine, wait.job, machine.now_ms, wait.get_readable())
        if is_final or found.outcome != "pending":
            self._unregister(wait)
            self._queue_answer(wait, found, machine.applied_index)

    def _queue_answer(self, wait: _JobWait, found: Waited, index: int) -> None:
        """Answer within the budget for replies, and only while the client reads its replies."""
        units = LINE_UNITS + len(found.result or b"") // RESULT_BYTES_PER_UNIT
        wait.channel.local(lambda: found, lambda *_: self._answer(wait, found, index), units)

    def _unregister(self, wait: _JobWait) -> None:
        """Stop checking the job of `wait`."""
        cancel_if_active(wait.timer)
        wait.timer = None
        waits = self.by_job.get(wait.subject, {})
        waits.pop(wait, None)
        if not waits:
            self.by_job.pop(wait.subject, None)

    def _answer(self, wait: _JobWait, found: Waited, index: int) -> None:
        waits = self._by_channel.get(wait.channel, {})
        if wait in waits:
            del waits[wait]
            if not waits:
                del self._by_channel[wait.channel]
            wait.done(found, index)
