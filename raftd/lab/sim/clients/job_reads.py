"""Waits and searches on the connection of a simulated session client.

They can read all tubes. Each answer is recorded as a read, which `sim/checks/recorded_calls.py`
compares with the model (I46, I47).
"""

from collections.abc import Callable
from typing import Any

import msgspec

from raftd.common.limits import MAX_FOUND_JOBS
from raftd.lab.sim.checks import Checks
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.lab.sim.checks.waits import EVERY_TUBE
from raftd.lab.sim.environment.process import Process
from raftd.protocol.wire import client as w
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.tracking import search as searches


class JobReads:
    """The channel for the reads of one connection. Answered reads are appended to `calls`."""

    def __init__(
        self,
        process: Process,
        checks: Checks,
        calls: list[RecordedCall],
        on_lost: Callable[[], None],
    ) -> None:
        self._process = process
        self._checks = checks
        self._calls = calls
        self._channel = process.node.open_session(on_lost)
        #: The log time of the latest read. It can be later than that of the latest entry.
        self._clock_ms = 0
        self._watch_clock()

    def _watch_clock(self) -> None:
        read = self._channel.read

        def timed_read(query: Callable[..., Any], done: Callable[[Any, int], None]) -> None:
            def timed_query(machine: StateMachine, now_ms: int, *session: int) -> Any:
                self._clock_ms = max(self._clock_ms, now_ms)
                return query(machine, now_ms, *session)

            read(timed_query, done)

        # Patch the instance, so that production code needs no hooks for the simulator.
        self._channel.read = timed_read  # type: ignore[assignment, method-assign]

    def wait(self, request: w.WaitRequest, send: Callable[[w.Answer], None]) -> None:
        node, sent_at = self._process.node, self._now_us()

        def done(found: Any, index: int) -> None:
            if request.value is None:
                command = ["wait", request.job, found.result]
                self._record(command, sent_at, index, [found.outcome, found.tube])
            else:
                command = ["wait-value", *request.value, request.after, found.outcome, found.result]
                self._record(command, sent_at, index, found.outcome)
            send(w.Answer(request.id, index, found))

        awaited = request.awaited
        node.job_waits.wait(self._channel, awaited, request.timeout_ms, lambda: EVERY_TUBE, done)

    def find(self, request: w.FindRequest, send: Callable[[w.Answer], None]) -> None:
        search, sent_at = request.search, self._now_us()

        def query(machine: StateMachine, *_: int) -> tuple[list[int], int]:
            max_jobs = min(request.limit, MAX_FOUND_JOBS)
            page = searches.select_jobs(machine, search, EVERY_TUBE, request.after, max_jobs)
            ids = [
                job.id
                for job in page.jobs
                if isinstance(job.body, bytes)
                or searches.body_contains(self._checks.find_body(job.body), search.body)
            ]
            return ids, machine.last_id if page.is_done else page.after

        def done(found: Any, index: int) -> None:
            ids, up_to = found
            self._record(
                ["find", msgspec.to_builtins(search), request.after, up_to], sent_at, index, ids
            )
            send(w.Answer(request.id, index, w.JobsFound([], up_to, is_done=True)))

        self._channel.read(query, done)

    def close(self) -> None:
        self._process.node.job_waits.cancel(self._channel)
        self._channel.close()

    def _now_us(self) -> int:
        return self._process.world.scheduler.now_us

    def _record(self, command: list[Any], sent_at: int, index: int, reply: object) -> None:
        call = RecordedCall(command, sent_at, replied_at=self._now_us(), index=index, reply=reply)
        call.clock_ms = self._clock_ms
        self._calls.append(call)
