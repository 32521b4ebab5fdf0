"""Check that a worker has its stop time after a time limit (I77), independently of the model."""

from collections.abc import Sequence

from raftd.lab.sim.checks.records import require
from raftd.server.jobs.machine import Effects, StateMachine
from raftd.server.jobs.model.job import Job, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind


def watch_stop_times(machine: StateMachine) -> None:
    apply, on_job_event = machine.apply, machine.on_job_event
    #: The end of each stop time at the start of the current entry, by job.
    ends_ms: dict[int, int] = {}

    def checked_event(
        kind: JobEventKind, jobs: Sequence[Job], session: SessionKey | None, bulk: BulkSessions = ()
    ) -> None:
        for job in jobs if kind is not JobEventKind.TOUCHED else ():
            end_ms = ends_ms.pop(job.id, 0)
            if kind is JobEventKind.FAILED and session is None:  # only a time limit has this event
                text = f"job {job.id} was taken from a worker that may still be stopping it"
                require(machine.now_ms >= end_ms, "I77", text)
        on_job_event(kind, jobs, session, bulk)

    def checked_apply(index: int, time_ms: int, data: bytes) -> Effects:
        ends_ms.clear()
        for id, attempt in machine.tracking.attempts.items():
            if attempt.stop_ms:
                ends_ms[id] = attempt.limit_ms + attempt.stop_ms
        return apply(index, time_ms, data)

    machine.on_job_event = checked_event
    machine.apply = checked_apply  # type: ignore[method-assign]
