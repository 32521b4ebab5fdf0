"""Check the rule for silent workers (I63) against the entries, independently of the model."""

from collections.abc import Sequence

from raftd.common.limits import MAX_PATIENCE_MS
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema.commands import Batch, Detach, decode_payload
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth.permissions import has_right
from raftd.server.jobs.machine import Effects, StateMachine
from raftd.server.jobs.model.job import Job, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind
from raftd.server.jobs.model.session import ClientSession

#: A period has ended during an outage if the next entry is more than this much later.
_OUTAGE_MS = 1_000


def watch_silence(machine: StateMachine) -> None:
    """Check which sessions receive jobs, and for how long they keep them."""
    apply, on_job_event = machine.apply, machine.on_job_event
    interrupted: dict[int, ClientSession] = {}  # for the current entry

    def checked_event(
        kind: JobEventKind, jobs: Sequence[Job], session: SessionKey | None, bulk: BulkSessions = ()
    ) -> None:
        for job in jobs:
            check_job(kind, job)
        on_job_event(kind, jobs, session, bulk)

    def check_job(kind: JobEventKind, job: Job) -> None:
        if kind is JobEventKind.RESERVED and isinstance(
            holder := machine.holder(job), ClientSession
        ):
            require(not holder.is_silent, "I63", f"a silent worker received job {job.id}")
        elif kind is JobEventKind.TIMED_OUT and (worker := interrupted.get(job.id)) is not None:
            can_work = has_right(machine, worker, Right.WORK, job.tube)
            require(not can_work, "I63", f"job {job.id} timed out during an outage")

    def checked_apply(index: int, time_ms: int, data: bytes) -> Effects:
        interrupted.clear()
        if not machine.clients.sessions:
            return apply(index, time_ms, data)
        interrupted.update(_find_interrupted_jobs(machine, time_ms))
        deadlines = {session: session.until_ms for session in machine.clients.sessions.values()}
        gone = _find_gone_clients(machine, data)
        timeout_ms = machine.settings.session_timeout_ms
        effects = apply(index, time_ms, data)
        for session, until_ms in deadlines.items():
            name = f"session {session.number}"
            if session.is_closed and until_ms and not data:
                text = f"{name} expired at {time_ms}, but was due at {until_ms}"
                require(until_ms <= time_ms <= until_ms + _OUTAGE_MS, "I63", text)
            elif session.until_ms not in (0, until_ms) and session.reserved.count:
                patience_ms = 0 if gone.get(session) == session.epoch else session.patience_ms
                expected_ms = max(timeout_ms, min(patience_ms, MAX_PATIENCE_MS))
                period_ms = session.until_ms - time_ms
                text = f"{name} waits {period_ms} ms for its worker, not {expected_ms} ms"
                is_reconfigured = machine.settings.session_timeout_ms != timeout_ms
                require(period_ms == expected_ms or is_reconfigured, "I63", text)
        return effects

    machine.on_job_event = checked_event
    # Patch the instance, so that production code needs no hooks for the simulator.
    machine.apply = checked_apply  # type: ignore[method-assign]


def _find_interrupted_jobs(machine: StateMachine, time_ms: int) -> dict[int, ClientSession]:
    """Return the holders of the jobs whose time to run has ended during an outage, by job."""
    return {
        id: session
        for session in machine.clients.sessions.values()
        for _, id in session.reserved
        if machine.jobs[id].deadline_ms + _OUTAGE_MS < time_ms
    }


def _find_gone_clients(machine: StateMachine, data: bytes) -> dict[ClientSession, int]:
    """Return the sessions whose clients an entry reports as gone, with their current epochs."""
    batch = decode_payload(data) if data else None
    if not isinstance(batch, Batch) or (gateway := machine.gateways.get(batch.node)) is None:
        return {}
    if (batch.incarnation, batch.seq) != (gateway.incarnation, gateway.seq + 1):
        return {}
    return {
        session: session.epoch
        for command in batch.commands
        if isinstance(command, Detach) and command.is_client_gone
        if (session := gateway.attached.get(command.session)) is not None
    }
